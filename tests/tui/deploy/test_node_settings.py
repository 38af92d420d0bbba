"""Tests of the names and settings that `qd deploy` gives to hosts, in a mesh with nodes that are away."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any
from unittest.mock import AsyncMock

import pytest

from tests.tui.deploy.test_deploy import inspected
from tui.deploy.inspected_host import InspectedHost
from tui.deploy.node_settings import NamedHost, Settings, choose_settings
from tui.keys.known_hosts import KnownHost, SshLogin, updated


def node(name: str, address: int, state: str = "dead", **more: object) -> dict[str, object]:
    row = {
        "id": f"id-{address}",
        "name": name,
        "state": state,
        "away": False,
        "host": "pi",
        "kind": "compute",
    }
    return row | {
        "addr": f"10.0.0.{address}:7420",
        "workstation": False,
        "tags": {},
        "max_role": None,
        **more,
    }


def host(address: int, record: Any = None, blank: bool = True) -> InspectedHost:
    facts = {"root": True, "hostname": "pi", "id": str(address), "address": f"10.0.0.{address}"}
    return inspected(f"10.0.0.{address}", facts, record=record, blank=blank)


def named(
    nodes: list[dict[str, object]], *hosts: InspectedHost, stored: Sequence[KnownHost] = (), **typed: object
) -> list[NamedHost]:
    membership: Any = AsyncMock(mesh="lab", stored_hosts=lambda: stored)
    membership.rows.return_value = nodes
    given = {
        "name": None,
        "kind": None,
        "max_role": None,
        "bind": None,
        "metrics": None,
        "tag": {},
        "untag": (),
        **typed,
    }
    return asyncio.run(choose_settings(hosts, membership, given))


def chosen(nodes: list[dict[str, object]], *hosts: InspectedHost, **typed: Any) -> list[str | None]:
    """Returns the name of each host; None for one that has failed."""
    names = {each.host: each.settings.name for each in named(nodes, *hosts, **typed)}
    return [None if each.task.status else names[each] for each in hosts]


@pytest.mark.parametrize(
    ("nodes", "names"),
    [
        ([node("pi", 9)], ["pi", "pi-2"]),
        ([node("pi", 9, "alive")], ["pi-2", "pi-3"]),
        ([node("pi", 9, "leaving", workstation=True)], ["pi-2", "pi-3"]),
        ([node("pi", 2)], ["pi-2", "pi"]),
        ([node("pi", 9, "alive"), node("pi-2", 8), node("pi-3", 2)], ["pi-4", "pi-3"]),
        ([node("db", 1), node("cache", 2, host="other")], ["db", "pi"]),
    ],
)
def test_new_host_takes_the_name_of_its_node_that_is_away(
    nodes: list[dict[str, object]], names: list[str]
) -> None:
    assert chosen(nodes, host(1), host(2)) == names


def test_typed_name_is_free_if_its_node_is_away_and_brings_the_settings_of_that() -> None:
    assert chosen([node("db", 9, "alive")], host(1), name="db") == [None]
    former = node("db", 9, kind="gateway", tags={"zone": "a", "rack": "1"}, max_role="observe")
    (db,) = named([former], host(1), name="db", tag={"rack": "2"})
    assert (db.settings.name, db.settings.kind, db.settings.max_role) == ("db", "gateway", "observe")
    assert db.settings.tags == {"zone": "a", "rack": "2"} and [each.id for each in db.former] == ["id-9"]


def test_name_on_record_stays_with_its_host_unless_another_one_runs_under_it() -> None:
    record = {"mesh": "lab", "name": "pi", "row": {"id": "id-2"}}
    assert chosen([node("pi", 2)], host(1), host(2, record, blank=False)) == ["pi-2", "pi"]
    assert chosen([node("pi", 2, "alive")], host(2, record)) == ["pi"], "its state was deleted while it ran"
    assert chosen([node("pi", 9, "alive")], host(2, record)) == [None]


@pytest.mark.parametrize("answering", [[], [node("other", 7, "alive")]])
def test_host_gets_its_settings_from_this_machine_while_no_host_that_knew_it_answers(
    answering: list[dict[str, object]],
) -> None:
    deployed = KnownHost(
        mesh="lab", name="db", id="id-1", login=SshLogin(to="ops@10.0.0.1", user="ops", python="")
    )
    last_seen = node("db", 1, "alive", kind="gateway", tags={"zone": "home"}, max_role="observe")
    db, other = named(answering, host(1), host(2), stored=updated([deployed], deployed, [last_seen]))
    assert other.settings.name == "pi"
    assert db.settings == Settings("lab", "db", "gateway", {"zone": "home"}, "observe")
