"""Gathering a list from nodes that send odd rows, too many, or rows of another version."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from agent.protocol.lists import LISTS
from agent.protocol.lists.listing import (
    CUT,
    INVALID,
    ROWS_PER_NODE,
    UNREAD,
    Listing,
    Query,
    Report,
    UnreadSource,
)
from agent.protocol.lists.processes import PROCESSES
from agent.protocol.lists.services import SERVICES
from agent.rpc.lists import Lists
from discovery.errors import Refused, RemoteError
from tests.agent.mesh.federation.fanouts import FanoutOver

UNIT = {"name": "a.service", "kind": "unit"}
FRAME_BYTES = 2**20


def call(
    method: str,
    own: list[Any] | Report[Any],
    others: dict[str, Any],
    params=None,
    max_role: str = "admin",
    login: tuple[str, str | None] = ("home", None),
) -> list[Any]:
    """Returns the parts of the answer of a node with `own` rows in every list, whose neighbours give these answers."""
    settings = SimpleNamespace(kind="compute", max_role=max_role, restriction="")
    me: Any = SimpleNamespace(name="me", mesh="lab", id=9, settings=settings)
    members = [
        SimpleNamespace(id=at, record=SimpleNamespace(name=name, mesh="lab", kind="compute", is_host=True))
        for at, name in enumerate(others)
    ]

    async def answer(member: Any, method: str, request: Any) -> Any:
        return others[member.record.name]

    async def read(query: Query) -> Report[Any]:
        return own if isinstance(own, Report) else Report(own)

    async def main() -> list[Any]:
        lists = Lists(me, FanoutOver(members, answer))
        for spec in LISTS.values():
            lists.serve(spec, read)
        link = SimpleNamespace(login=SimpleNamespace(kind=login[0], role=login[1]))
        served: Any = lists.methods()[method](link, params)
        return [part async for part in served] if hasattr(served, "__anext__") else [await served]

    return asyncio.run(main())


def test_invalid_row_costs_only_itself_and_keys_of_a_later_version_are_passed_on() -> None:
    rows = [{**UNIT, "pid": "seven"}, {**UNIT, "colour": "red", "node": "another's name"}]
    found = Listing.join(*call(SERVICES.name, [], {"b": {"rows": rows}}))
    assert [(row["node"], row["colour"]) for row in found.rows] == [("b", "red")]
    assert [(note.node, note.code) for note in found.notes] == [("b", INVALID)]


@pytest.mark.slow
def test_cut_is_said_for_this_node_and_for_another() -> None:
    full = [UNIT] * ROWS_PER_NODE
    others = {"b": {"rows": full, CUT: {"b": ROWS_PER_NODE}}, "exactly-full": {"rows": full, CUT: {}}}
    found = Listing.join(*call(SERVICES.name, [*full, UNIT], others))
    assert len(found.rows) == 3 * ROWS_PER_NODE
    assert [(note.node, note.code) for note in found.notes] == [("me", CUT), ("b", CUT)]


@pytest.mark.parametrize("method", ["services", "own_services", "unconfirmed"])
def test_long_rows_fit_the_frames_of_a_link(method: str) -> None:
    rows = [{**UNIT, "id": str(at), "op": "run", "reason": "ü" * 2000} for at in range(600)]
    parts = call(method, rows, {})
    assert max(len(msgspec.msgpack.encode(part)) for part in parts) < FRAME_BYTES
    assert parts[0].get(CUT) or [note["code"] for note in parts[0]["notes"]] == [CUT]


def test_host_that_gives_no_processes_says_so_and_passes_on_those_of_others() -> None:
    found = Listing.join(
        *call(PROCESSES.name, [{"pid": 1}], {"b": {"rows": [{"pid": 2}]}}, max_role="observe")
    )
    assert [row["node"] for row in found.rows] == ["b"] and found.missing.refused["me"].code == "max_role"


@pytest.mark.parametrize("method", ["services", "own_services"])
def test_refresh_is_refused_to_an_observer(method: str) -> None:
    assert call(method, [], {}, {"refresh": True}, login=("op", "operate"))
    with pytest.raises(Refused, match="--refresh needs role operate"):
        call(method, [], {}, {"refresh": True}, login=("op", "observe"))


@pytest.mark.parametrize("params", [{"nodes": ["no id"]}, {"skip": -1}, {"since_ms": "now"}, [1]])
def test_invalid_query_is_refused(params) -> None:
    with pytest.raises(RemoteError, match="changes: invalid request"):
        call("changes", [], {}, params)


def test_refresh_is_refused_by_a_host_that_only_observes_and_passed_on_to_others() -> None:
    asked = {"refresh": True}
    found = Listing.join(*call(SERVICES.name, [UNIT], {"b": {"rows": [UNIT]}}, asked, "observe"))
    assert [row["node"] for row in found.rows] == ["b"] and found.missing.refused["me"].code == "max_role"
    with pytest.raises(Refused, match="--refresh needs role operate"):
        call(SERVICES.own_method.name, [UNIT], {}, asked, "observe")


def test_unread_sources_arrive_typed_and_as_notes() -> None:
    silent = UnreadSource("systemd", "systemd: no answer", 5000, 120_000)
    own = Report([UNIT], unread=[silent, UnreadSource("containers", "docker is stopped", is_absent=True)])
    (answer,) = call("own_services", own, {}, {"brief": True})
    assert answer["notes"] == ["systemd: no answer; last read 2 min ago"]
    others = {
        "b": answer,
        "c": {"rows": [], "notes": ["hidden"], UNREAD: []},
        "odd": {"rows": [], UNREAD: [{"source": 7}]},
    }
    found = Listing.join(*call(SERVICES.name, [], others))
    assert [(each.node, each.source, each.age_ms, each.is_absent) for each in found.unread] == [
        ("b", "systemd", 120_000, False),
        ("b", "containers", None, True),
    ]
    assert [note.code for note in found.notes] == [UNREAD, None] and not found.more
