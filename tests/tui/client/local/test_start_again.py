"""Tests of how a node of this home starts again: with the options of its last start, unless others are given."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.protocol.settings.config import load
from agent.system.home import Home
from agent.system.home.last_options import LastOptions
from agent.system.home.spawn import NodeSlot, identity_of, named_slot
from discovery.errors import LocalError
from discovery.identity import default_name
from tests.tui.fake_agent import home_with_meshes
from tui.client.local.spawner import Spawner, slot_in_home, start

GIVEN = {
    "mesh": "alpha",
    "kind": "gateway",
    "bind": "127.0.0.1",
    "join": ("10.0.0.7:7420", "10.0.0.8:7420"),
    "tag": ("rack=3",),
    "no_mdns": True,
    "workstation": True,
    "record": "events.bin",
}
AGAIN = [
    *("--bind", "127.0.0.1", "--join", "10.0.0.7:7420", "--join", "10.0.0.8:7420"),
    *("--tag", "rack=3", "--no-mdns", "--workstation"),
]


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    for option in GIVEN:
        monkeypatch.delenv(f"QD_{option.upper()}", raising=False)
    return home_with_meshes(tmp_path / "home")


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[list[str]]:
    """Command lines of the nodes that were started; their process is this one."""
    found: list[list[str]] = []

    def start_node(home: Home, args: Sequence[str], log: Path, *, goodbye_pipe: bool) -> Any:
        found.append(list(args))
        return SimpleNamespace(pid=1, wait=lambda: 0, poll=lambda: 0)

    monkeypatch.setattr("agent.system.home.spawn.start_node", start_node)
    return found


def has_run(home: Home, slot: NodeSlot, **given: Any) -> str:
    """Leaves what an agent leaves in its folder; returns the name of the node."""
    identity = identity_of(home, slot)
    settings = load({**GIVEN, "kind": slot.kind, **given}, None, {})
    LastOptions(settings.kind, settings.restart_arguments).write(home.node_dir(slot.mesh, slot.node))
    return slot.name or default_name(slot.mesh, slot.kind, identity.id)


@pytest.mark.parametrize(
    "slot", [NodeSlot("alpha", "gateway", "gateway", None), NodeSlot("alpha", "broker", "x", "x")]
)
def test_node_named_by_its_name_starts_again_as_it_ran(
    home: Home, started: list[list[str]], slot: NodeSlot
) -> None:
    name = has_run(home, slot)
    found = named_slot(home, "alpha", name, None, "compute")
    assert found == slot
    start(home, "alpha", found.kind, name, slot=found)
    assert started == [[*slot.argv(), *AGAIN]]


def test_console_starts_a_node_again_as_it_ran(home: Home, started: list[list[str]]) -> None:
    slot = NodeSlot("alpha", "gateway", "gateway", None)
    has_run(home, slot)
    node = f"{identity_of(home, slot).id:016x}"
    assert slot_in_home(home, "alpha", "gateway", node) == slot
    asyncio.run(Spawner(home).start("alpha", "gateway", (), slot))
    assert started == [[*slot.argv(), *AGAIN]]


def test_given_options_win_over_those_of_the_last_start(
    home: Home, started: list[list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    has_run(home, NodeSlot("alpha", "broker", "x", "x"), join=(), workstation=None)
    monkeypatch.setenv("QD_BIND", "127.0.0.2")
    slot = named_slot(home, "alpha", "x", "compute", "compute")
    start(home, "alpha", slot.kind, "x", [("rack", "4")], slot)
    assert started == [
        [*["--mesh", "alpha", "--kind", "compute", "--name", "x", "--tag", "rack=4", "--no-mdns"]]
    ]


def test_name_with_a_kind_is_refused_for_another_kind(home: Home) -> None:
    name = has_run(home, NodeSlot("alpha", "gateway", "gateway", None))
    with pytest.raises(LocalError, match="is a gateway, not a broker"):
        named_slot(home, "alpha", name, "broker", "compute")


def test_new_name_has_the_default_kind(home: Home) -> None:
    assert named_slot(home, "alpha", "new", None, "compute") == NodeSlot("alpha", "compute", "new", "new")
