"""The output of failed commands is for admins, and a member reads only the cause of a failure."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.host.services.service import FoundService
from agent.mesh.access.guard import Guard
from agent.rpc.logs.service_methods import ServiceMethods
from discovery.errors import Refused


@pytest.mark.parametrize(
    ("kind", "role", "code"),
    [("op", "observe", "role"), ("op", "operate", "role"), ("op", "admin", "unknown"), ("home", None, "unknown"),
     ("mesh", "operate", "role")],
)  # fmt: skip
def test_output_of_failed_commands_is_for_admins(
    kind: str, role: str | None, code: str, tmp_path: Path
) -> None:
    me: Any = SimpleNamespace(name="web-1", folder=SimpleNamespace(path=tmp_path))
    near: Any = SimpleNamespace(is_remote=lambda params: False)
    nobody: Any = None
    methods: Any = Guard(1, "web-1").protect(ServiceMethods(me, nobody, near, nobody, nobody).methods())
    link = SimpleNamespace(login=SimpleNamespace(kind=kind, role=role))

    async def main() -> None:
        await anext(methods["service_log"](link, {"name": "run:01MAM7R11Z77GB30KFB4BMS3XZ"}))

    with pytest.raises(Refused) as why:
        asyncio.run(main())
    assert why.value.code == code


@pytest.mark.parametrize(
    ("kind", "name", "cause"),
    [("container", "broken", "error: no such table"), ("container", "working", ""), ("unit", "broken", "")],
)
def test_member_gets_one_log_line_and_only_of_a_failed_container(kind: Any, name: str, cause: str) -> None:
    async def read_log(service: FoundService, query: object) -> Any:
        for line in ("starting", "error: no such table"):
            yield {"at_ms": None, "line": line}

    services: Any = SimpleNamespace(
        find_log=AsyncMock(return_value=FoundService(kind, name)),
        failed_containers=AsyncMock(return_value=[SimpleNamespace(name="broken")]),
        read_log=read_log,
    )
    nobody: Any = None
    methods: Any = Guard(1, "web-1").protect(
        ServiceMethods(nobody, nobody, nobody, services, nobody).methods()
    )
    link = SimpleNamespace(login=SimpleNamespace(kind="member", role=None, node=2))
    assert asyncio.run(methods["log_cause"](link, {"name": name})) == {"line": cause}
