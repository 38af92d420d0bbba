"""Logins for services, processes, alerts and the search: services, alerts and the search need role observe, everything else
role operate, for people and for other meshes."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.alerts.alert_methods import AlertMethods
from agent.rpc.search_methods import SearchMethods
from agent.rpc.service_methods import ServiceMethods
from discovery.errors import Refused
from tests.agent.node.test_permissions import LOGINS

PEOPLE, OPERATING = {"home", "observer", "operator", "admin"}, {"home", "operator", "admin"}
NODES = {"member", "mesh that operates"}


@pytest.mark.parametrize(
    ("method", "may"),
    [
        ("services", PEOPLE),
        ("processes", OPERATING),
        ("own_services", NODES),
        ("own_processes", NODES),
        ("service_named", OPERATING | NODES),
        ("service_log", OPERATING | NODES),
        ("alerts", PEOPLE),
        ("watch", PEOPLE),
        ("own_alerts", NODES),
        ("test_alert", OPERATING | {"member"}),
        ("search", PEOPLE),
        ("own_search", NODES | {"mesh"}),
    ],
)
def test_method_called_by_each_login_allows_listed_ones(method: str, may: set[str]) -> None:
    nobody: Any = None
    methods: Any = {
        **ServiceMethods(nobody, nobody, nobody, nobody, nobody, nobody).methods(),
        **AlertMethods(nobody, nobody, nobody, nobody).methods(),
        **SearchMethods(nobody, nobody, nobody, nobody, nobody, nobody).methods(),
    }
    handler = methods[method]

    async def lets_in(kind: str, role: str | None) -> bool:
        link = SimpleNamespace(login=SimpleNamespace(kind=kind, role=role))
        try:
            answer = handler(link, {})
            await (anext(answer) if hasattr(answer, "__anext__") else answer)
        except Refused as why:
            return why.code not in ("login", "role")
        except Exception:
            return True  # there is no node behind it
        return True

    async def main() -> set[str]:
        return {who for who, kind, role in LOGINS if await lets_in(kind, role)}

    assert asyncio.run(main()) == may


@pytest.mark.parametrize(
    ("kind", "role", "code"),
    [("op", "observe", "role"), ("op", "operate", "role"), ("op", "admin", "unknown"), ("home", None, "unknown"),
     ("mesh", "operate", "role"), ("knock", None, "login")],
)  # fmt: skip
def test_output_of_failed_commands_is_for_admins(
    kind: str, role: str | None, code: str, tmp_path: Path
) -> None:
    me: Any = SimpleNamespace(name="web-1", place=SimpleNamespace(path=tmp_path))
    near: Any = SimpleNamespace(is_remote=lambda params: False)
    nobody: Any = None
    methods: Any = ServiceMethods(me, nobody, nobody, near, nobody, nobody).methods()
    link = SimpleNamespace(login=SimpleNamespace(kind=kind, role=role))

    async def main() -> None:
        await anext(methods["service_log"](link, {"name": "run:01MAM7R11Z77GB30KFB4BMS3XZ"}))

    with pytest.raises(Refused) as why:
        asyncio.run(main())
    assert why.value.code == code
