"""Tests of what `qd doctor` does on this machine."""

import asyncio
import socket
from typing import Any

import pytest

from agent.protocol.lists.nodes import ListedNode
from agent.system.home import Home
from discovery.versions import LEVEL
from tests.tui.deploy.bundle.test_python_check import BUILDS
from tui.cli.commands.setup.doctor import _check_hosts, local_checks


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
    (reported,) = [check for check in local_checks(home, []) if check["what"] == "mDNS"]
    assert bool(joined) is not bool(off)
    assert reported["ok"] and ("disabled by QD_NO_MDNS" in reported["text"]) is bool(off)


ROW = {"name": "web-1", "host": "web-1", "kind": "compute", "build": "aaa", "state": "alive"}
PASSED = {"ok": True, "reason": None, "at_ms": 0, "build": "aaa"}
WELL = {"python": {"version": "3.15.1", "path": "/p", "bundled": True}, "self_test": PASSED}


@pytest.mark.parametrize(
    ("row", "state", "ok", "text"),
    [
        ({}, WELL, True, "started a program"),
        ({}, {**WELL, "self_test": {**PASSED, "ok": False}}, False, "failed at 19"),
        ({}, {**WELL, "self_test": None}, None, "not run yet"),
        (
            {"state": "degraded", "reason": "read-only", "causes": [{"code": "other"}]},
            WELL,
            False,
            "read-only",
        ),
        ({"state": "degraded", "reason": "daemon web crash-looping"}, WELL, None, "daemon web crash-looping"),
        ({"state": "dead"}, None, False, "dead; `qd node web-1`"),
        ({"state": "dead", "planned": {"what": "maintenance"}}, None, None, "dead"),
    ],
)
def test_first_line_of_a_host_names_its_trouble(
    row: dict[str, object], state: Any, ok: bool | None, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tui.deploy.bundle.python_builds.list_builds", list)
    first = asyncio.run(_check_hosts([ListedNode.decode({**ROW, **row})], {"web-1": state}))[0]
    assert (first["node"], first["ok"]) == ("web-1", ok) and text in first["text"]


@pytest.mark.parametrize(("chosen", "warns"), [("", True), ("bundled", True), ("/srv/python.tar.gz", False)])
def test_newer_python_is_offered_only_if_deploy_would_bring_it(
    chosen: str, warns: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QD_DEPLOY_PYTHON", chosen)
    monkeypatch.setattr("tui.deploy.bundle.python_builds.list_builds", lambda: BUILDS)
    assert (
        "newer Python" in str(asyncio.run(_check_hosts([ListedNode.decode(ROW)], {"web-1": WELL})))
    ) is warns


@pytest.mark.parametrize(
    ("row", "warned"),
    [
        ({"level": LEVEL - 1}, ["web-1"]),
        ({"level": LEVEL}, []),
        ({"level": LEVEL - 1, "state": "dead"}, []),
        ({"level": LEVEL - 1, "workstation": True}, []),
    ],
)
def test_host_with_an_unfinished_upgrade_gets_a_warning(row: dict[str, object], warned: list[str]) -> None:
    checks = asyncio.run(_check_hosts([ListedNode.decode({**ROW, **row})], {}))
    assert [check["node"] for check in checks if "finish the upgrade" in check["text"]] == warned
