"""The output of failed commands is for admins."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.mesh.access.guard import Guard
from agent.rpc.service_methods import ServiceMethods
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
