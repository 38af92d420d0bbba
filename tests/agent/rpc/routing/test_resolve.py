"""Names and ids of nodes: present nodes win over departed ones, and exact names over prefixes."""

import base64
from types import SimpleNamespace
from typing import Any, cast

import pytest

from agent.rpc.routing.resolve import NodeNames, NodeResolver
from agent.system.home.home import RunEntry
from discovery.errors import Refused
from discovery.host_facts import HostFacts
from discovery.identity import Identity, id_text
from discovery.lifecycle import Evidence, State

ME = 1


def member(node: int, name: str, state: State = State.ALIVE) -> Any:
    record = SimpleNamespace(id=node, name=name, mesh="lab", kind="compute")
    return SimpleNamespace(id=node, record=record, state=state, present=state is State.ALIVE)


class View:
    """A view of `me` alone. Tests add other members."""

    def __init__(self) -> None:
        self.members: dict[int, Any] = {}
        self.stones: dict[int, Any] = {}
        self.running: list[Any] = []
        swim = SimpleNamespace(local=member(ME, "me"), members=self.members, tombstones=self.stones)
        me = SimpleNamespace(
            id=ME, name="me", build="own", home=SimpleNamespace(running=lambda: self.running)
        )
        departed = SimpleNamespace(gone={}, describe=lambda node: None)
        meshes = SimpleNamespace(find=lambda node: None, remote_nodes=list, departures=departed)
        self.names = NodeNames(cast(Any, me), cast(Any, swim))
        self.names.add_lookups(lambda node: None, {77: "web-7"}.get)
        self.hosts: dict[int, HostFacts] = {}
        self.away: list[Any] = []
        inventory = SimpleNamespace(machine=self.hosts.get, away=lambda: self.away)
        self.who = NodeResolver(cast(Any, me), cast(Any, swim), cast(Any, meshes), cast(Any, inventory))

    def left(self, node: int, name: str) -> None:
        self.stones[node] = SimpleNamespace(name=name, at=0.0, evidence=Evidence.LEFT)


def test_exact_name_wins_over_prefix() -> None:
    view = View()
    view.members.update({2: member(2, "web"), 3: member(3, "web-2")})
    assert view.who.resolve("web")["id"] == id_text(2)
    with pytest.raises(Refused, match="matches web, web-2") as refused:
        view.who.resolve("we")
    assert refused.value.code == "ambiguous"


def test_name_of_departed_node_is_gone_until_reused() -> None:
    view = View()
    view.left(2, "web")
    with pytest.raises(Refused, match="left") as refused:
        view.who.resolve("web")
    assert refused.value.code == "gone"
    view.members[3] = member(3, "web")
    assert view.who.resolve("web")["id"] == id_text(3)


def test_local_node_that_has_not_joined_is_found() -> None:
    view = View()
    key = Identity.from_seed(bytes(32))
    pub = base64.b64encode(key.pub).decode()
    view.running.append(
        RunEntry(1, 0.0, id_text(key.id), pub, "new", "lab", "compute", "127.0.0.1:7420", "own")
    )
    found = view.who.by_id(id_text(key.id))
    assert found is not None
    assert found.record.pub == key.pub


def test_id_of_unknown_or_departed_node_is_refused() -> None:
    view = View()
    view.left(2, "web")
    assert view.who.by_id(id_text(ME)) is None
    for text, code in ((id_text(2), "gone"), (id_text(9), "unknown"), ("no id", "unknown")):
        with pytest.raises(Refused) as refused:
            view.who.by_id(text)
        assert refused.value.code == code


def test_hostname_is_used_after_names_and_ids() -> None:
    view = View()
    view.members.update({2: member(2, "web1-cache"), 3: member(3, "db"), 4: member(4, "queue")})
    view.hosts |= {2: HostFacts("other"), 3: HostFacts("Web1.example.org"), 4: HostFacts("Web2")}
    assert view.who.resolve("web1")["name"] == "web1-cache", "the beginning of a name comes first"
    assert (
        view.who.resolve("web1.example.org")["name"] == view.who.resolve("WEB1.EXAMPLE.ORG")["name"] == "db"
    )
    assert view.who.resolve("web2")["name"] == "queue"
    view.hosts[3] = HostFacts("web2")
    with pytest.raises(Refused, match="matches db, queue"):
        view.who.resolve("web2")


def test_missing_node_is_found_and_present_one_refused() -> None:
    view = View()
    view.members[2] = member(2, "web")
    view.stones[3] = SimpleNamespace(
        record=SimpleNamespace(id=3, name="db", mesh="lab", kind="compute", incarnation=7)
    )
    found = view.who.resolve_missing("d")
    assert (found["id"], found["name"], found["incarnation"]) == (id_text(3), "db", 7)
    for text, code in (("web", "alive"), ("queue", "unknown"), ("", "unknown")):
        with pytest.raises(Refused) as refused:
            view.who.resolve_missing(text)
        assert refused.value.code == code


def test_name_of_unknown_node_is_its_id() -> None:
    view = View()
    view.left(2, "web")
    assert [view.names.name_of(node) for node in (ME, 2, 77, 9)] == ["me", "web", "web-7", id_text(9)]
