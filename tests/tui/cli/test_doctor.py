"""Tests of what `qd doctor` does on this machine."""

from __future__ import annotations

import asyncio
import socket
from types import SimpleNamespace
from typing import Any

import pytest

from agent.process.home import Home
from tui.cli.doctor import _of_hosts, local_checks


@pytest.mark.parametrize("off", ["1", ""])
def test_multicast_is_tried_only_where_mdns_is_on(
    home: Home, monkeypatch: pytest.MonkeyPatch, off: str
) -> None:
    joined: list[int] = []

    class Socket(socket.socket):
        def setsockopt(self, *given: object) -> None:  # type: ignore[override]
            joined.append(1)

    monkeypatch.setenv("QD_NO_MDNS", off)
    monkeypatch.setattr(socket, "socket", Socket)
    (told,) = [check for check in local_checks(home, []) if check["what"] == "mDNS"]
    assert bool(joined) is not bool(off)
    assert told["ok"] and ("switched off by QD_NO_MDNS" in told["text"]) is bool(off)


def test_each_host_has_a_line_for_its_self_test_also_without_a_result() -> None:
    result = {"ok": True, "reason": None, "at_ms": 0, "build": "aaa"}
    pages: dict[str, dict[str, Any]] = {
        "passed": {"self_test": result},
        "failed": {"self_test": {**result, "ok": False, "reason": "sh: exit 3"}},
        "by-hand": {"self_test": None},
        "older": {},
        "silent": {"self_test": None, "told_by": "passed"},
    }

    async def nodes(mesh: str) -> list[dict[str, Any]]:
        return [{"id": name, "name": name, "host": name, "kind": "compute", "build": "aaa"} for name in pages]

    async def node(name: str) -> dict[str, Any]:
        return {"node": {}, "told_by": name, **pages[name]}

    client: Any = SimpleNamespace(mesh="lab", nodes=nodes, node=node)
    checks = [check for check in asyncio.run(_of_hosts(client)) if check["what"] == "self-test"]
    assert {check["node"]: (check["ok"], check["text"][:12]) for check in checks} == {
        "passed": (True, "started a pr"),
        "failed": (False, "failed at 19"),
        "by-hand": (None, "has none yet"),
        "older": (None, "has none, as"),
        "silent": (None, "unknown, as "),
    }
