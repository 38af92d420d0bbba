"""Tests of the names and settings that `qd deploy` gives to hosts, in a mesh with nodes that are away."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.protocol.lists.nodes import ListedNode
from tests.tui.deploy.test_deploy import inspected
from tui.deploy.hosts.inspected_host import InspectedHost
from tui.deploy.plan.node_settings import NamedHost, Settings, choose_settings, forget_former
from tui.keys.known_hosts import KnownHost, SshLogin, merge_node_list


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
    membership: Any = AsyncMock(mesh="lab", stored_hosts=lambda **_: stored)
    membership.rows.return_value = [ListedNode.decode(row) for row in nodes]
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
    db, other = named(
        answering,
        host(1),
        host(2),
        stored=merge_node_list([deployed], deployed, [ListedNode.decode(last_seen)]),
    )
    assert other.settings.name == "pi"
    assert db.settings == Settings("lab", "db", "gateway", {"zone": "home"}, "observe")


@pytest.mark.parametrize(("mesh", "name"), [("lab", "pi-2"), ("other", "pi")])
def test_second_agent_of_a_host_reserves_its_name_in_its_own_mesh(mesh: str, name: str) -> None:
    new = host(1)
    new.facts["deployed"] = {"system": None, "user": {"mesh": mesh, "name": "pi"}}
    assert chosen([], new) == [name]


@pytest.mark.parametrize(
    ("listed", "blank", "replaced"),
    [
        (node("pi", 2, "alive"), True, ["id-2"]),
        (node("pi", 2, "alive"), False, []),
        (node("pi", 9, "alive"), False, []),
        (node("pi", 9), True, ["id-9"]),
        (node("other", 9), True, []),
        (node("other", 9, "alive"), True, []),
    ],
)
def test_host_replaces_only_its_lost_node_or_a_dead_namesake(
    listed: Any, blank: bool, replaced: list[str]
) -> None:
    record = {"mesh": "lab", "name": "pi", "row": {"id": "id-2"}}
    (result,) = named([listed], host(2, record, blank), name="pi")
    assert [former.id for former in result.former] == replaced


@pytest.mark.parametrize(
    ("blank", "options", "expected"),
    [
        (False, {}, ("storage", {"recorded": "1"}, None)),
        (True, {}, ("storage", {"former": "1"}, "observe")),
        (True, {"kind": "compute", "max_role": "admin", "untag": ["former"]}, ("compute", {}, "admin")),
    ],
)
def test_options_override_the_record_and_only_a_blank_host_inherits(
    blank: bool, options: Any, expected: Any
) -> None:
    record = {"mesh": "lab", "name": "pi", "kind": "storage", "tags": {"recorded": "1"}}
    former = node("pi", 9, kind="gateway", tags={"former": "1"}, max_role="observe")
    (result,) = named([former], host(2, record, blank), **options)
    assert result.settings == Settings("lab", "pi", *expected)


def test_former_admin_role_does_not_override_the_hosts_own_limit() -> None:
    (result,) = named([node("pi", 9, max_role="admin")], host(1))
    assert result.settings.max_role is None


def test_system_and_user_service_of_one_machine_are_different_nodes() -> None:
    assert chosen([], host(1), inspected("ops1@pi", {"id": "1", "hostname": "pi"}, blank=True)) == [
        "pi",
        "pi-2",
    ]


@pytest.mark.parametrize(
    ("user_service", "advice"), [(True, "omit --user-service"), (False, "can't use sudo")]
)
def test_user_without_lingering_gets_advice_that_fits_the_command(user_service: bool, advice: str) -> None:
    new = inspected("pi", {"id": "1", "linger": False})
    new.request = replace(new.request, user_service=user_service)
    assert named([], new) == []
    assert advice in new.task.row["reason"] and "enable-linger ops1" in new.task.row["reason"]


def test_only_listed_former_nodes_are_forgotten_and_a_refusal_is_reported(
    capsys: pytest.CaptureFixture[str],
) -> None:
    (result,) = named([node("pi", number) for number in (1, 2, 3)], host(1))
    remembered = replace(result.former[0], id="id-4", is_remembered=True)
    membership = AsyncMock()
    membership.forget.side_effect = ["no role", ""]
    asyncio.run(forget_former(replace(result, former=[*result.former, remembered]), membership, "id-1"))
    assert [call.args for call in membership.forget.await_args_list] == [("id-2",), ("id-3",)]
    refused, forgotten, local = capsys.readouterr().err.splitlines()
    assert "no role; run `qd forget id-2`" in refused
    assert "is forgotten" in forgotten and "this machine last saw" in local
