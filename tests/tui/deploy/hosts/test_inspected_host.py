"""Tests what a deploy concludes from a host's facts and installation."""

import asyncio
from typing import Any

import pytest

from tests.tui.deploy.test_deploy import RECORD, inspected
from tui.deploy.bundle.platform import Platform
from tui.deploy.bundle.python_archive import HostPython
from tui.deploy.hosts.inspected_host import InspectedHost
from tui.deploy.hosts.service_choice import Request

USER_AGENT = {"installed": {"system": False, "user": True}}
STARTED = RECORD | {"row": {"id": "old"}}


@pytest.mark.parametrize(
    ("facts", "user_service", "obstacle", "notes"),
    [
        ({}, False, "ops1 can't use sudo there", []),
        ({"sudo_asks": True, "sudo_needs_tty": True}, False, "sudo asks for a password", []),
        ({"sudo_needs_tty": True}, False, "requiretty", []),
        (USER_AGENT, False, "", ["qd undeploy ops1@web"]),
        (USER_AGENT, True, "", []),
        (USER_AGENT | {"root": True, "linger": False}, False, "", []),
        ({"root": True}, False, "", []),
        ({"root": True}, True, "", ["the login is root"]),
        ({"sudo": True}, True, "", ["it was deployed as one"]),
        ({"manager": False, "linger": False}, True, "", ["no systemd user manager"]),
        ({"linger": False}, True, "", ["lingering is off"]),
    ],
)
def test_kind_of_service_is_explained(
    facts: Any, user_service: bool, obstacle: str, notes: list[str]
) -> None:
    host = inspected("web", facts)
    host.request = Request(user_service=user_service)
    assert obstacle in host.sudo_obstacle and bool(obstacle) == bool(host.sudo_obstacle)
    assert all(part in note for part, note in zip(notes, host.notes(), strict=True))
    assert host.ends_with_login == (notes == ["lingering is off"])


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, (False, "old", None)),
        ({"row": {"id": "live"}}, (False, "live", None)),
        ({"copy": True}, (False, None, "old")),
        ({"version": None}, (True, "old", None)),
        ({"blank": True}, (True, "old", None)),
        ({"record": RECORD, "copy": True}, (True, None, None)),
    ],
)
def test_identity_of_the_node(changes: Any, expected: Any) -> None:
    installed = {"record": STARTED, "version": "1-a", "blank": False, "copy": False} | changes
    host = inspected("web", {}, **installed)
    assert (host.is_new, host.node, host.original) == expected


@pytest.mark.parametrize(
    ("bundled", "intact_in", "is_reused"),
    [(True, "user", True), (True, "system", False), (False, "user", False)],
)
def test_only_an_intact_bundled_python_is_reused(bundled: bool, intact_in: str, is_reused: bool) -> None:
    python = HostPython("3.15.1", "/code/python/3.15.1-a/bin/python3", True)
    record = STARTED | {"python": {"number": python.number, "path": python.path, "bundled": bundled}}
    host = inspected("web", {"pythons": {"system": [], "user": [], intact_in: ["3.15.1-a"]}}, record=record)
    assert host.installed_bundled_python() == (python if is_reused else None)
    assert host.runs_on_system_python != bundled
    assert not inspected("web", {}, record=RECORD).runs_on_system_python
    assert host.platform((3, 15)) == Platform((3, 15), "x86_64", ("glibc", 2, 36))


def test_system_service_is_listed_once_and_only_for_a_user() -> None:
    facts = {"deployed": {"system": RECORD, "user": None}}
    others = [
        {"user": user, "deployed": deployed, "node": None, "mesh": None}
        for user, deployed in [("root", True), ("root", False), ("eve", True)]
    ]
    user = inspected("web", facts, others=others)
    assert user.other_nodes() == [
        "node web of lab, which belongs to root",
        "an agent, which belongs to root",
        "an agent, which belongs to eve",
    ]
    assert user.other_records() == [RECORD]
    root = inspected("web", facts | {"root": True})
    assert root.other_nodes() == root.other_records() == []


@pytest.mark.parametrize(
    ("record", "pythons", "true_keys"),
    [
        (None, [], {"blank"}),
        (None, ["3.15.1-a"], {"blank", "there"}),
        (RECORD, [], {"there", "record", "version", "meshes"}),
    ],
)
def test_installation_is_inferred_without_python(
    record: Any, pythons: list[str], true_keys: set[str]
) -> None:
    facts = {"python": None, "deployed": {"user": record}, "pythons": {"user": pythons}}
    host = asyncio.run(InspectedHost.inspect(inspected("db", facts)))
    assert {key for key, value in host.installed.items() if value} == {*true_keys, "operators"}
    assert (host.task.row["node"], host.task.row["version"]) == (("web", "1") if record else (None, None))
