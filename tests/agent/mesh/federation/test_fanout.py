"""Calls to many nodes: those without a valid answer are named, and delay no other one."""

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Any, cast

import pytest

import agent.mesh.federation.fanout
from agent.mesh.federation.fanout import Fanout
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.listing import Query, Report
from agent.protocol.lists.unconfirmed import UNCONFIRMED
from agent.protocol.unanswered import Unanswered
from agent.rpc.lists import Lists
from agent.rpc.nodes.fleet_methods import FleetMethods
from agent.rpc.routing.reach_methods import ReachMethods
from discovery.errors import Refused, Unreachable
from tests.agent.mesh.federation.fanouts import FanoutOver
from tests.raw_rpc import raw

LOCAL = SimpleNamespace(record=SimpleNamespace(mesh="lab"))
ANSWERS: dict[str, Any] = {
    "well": {"rows": [{"name": "web"}, "no row"]},
    "none": {"rows": []},
    "odd": {"rows": 7},
}


async def call(member: Any, method: Any, request: Any, timeout_s: float) -> Any:
    match member.record.name:
        case "stopped":
            await asyncio.sleep(60)
        case "away":
            raise Unreachable("no way to it")
        case "old":
            raise Refused("unknown_method", "no such method")
        case "busy":
            raise Refused("busy", "too many calls")
    return ANSWERS[member.record.name], "direct"


async def no_report(query: Query) -> Report:
    return Report([])


async def ready() -> None:
    """Returns at once: the rows of other meshes are complete."""


def test_nodes_without_valid_answer_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent.mesh.federation.fanout, "CALL_TIMEOUT_S", 0.05)
    names = [*ANSWERS, "stopped", "away", "old", "busy", "dead"]
    members = {
        at: SimpleNamespace(present=name != "dead", record=SimpleNamespace(name=name, mesh="lab"))
        for at, name in enumerate(names)
    }
    following = SimpleNamespace(reading=contextlib.nullcontext, ready=ready)
    meshes = SimpleNamespace(directory_client=following, mesh_names=lambda mesh: None, remote_nodes=list)

    async def run() -> Any:
        swim, reach = SimpleNamespace(members=members, local=LOCAL), SimpleNamespace(call=call)
        asking = Fanout(cast(Any, swim), cast(Any, meshes), cast(Any, reach))
        return await asking.call_all(await asking.live_nodes(), raw("own_daemons"), {})

    answers = asyncio.run(run())
    assert [member.record.name for member, _ in answers.received] == ["well", "none"]
    assert [row for _, row in answers.rows()] == [{"name": "web"}]
    fields = answers.missing.fields()
    assert fields["silent"] == ["away", "busy", "odd", "old", "stopped"]
    assert Unanswered.read(fields).lines() == [
        "no response from 3 hosts: away, odd, stopped",
        "busy refused: too many calls (busy)",
        "old runs another version of Quarterdeck; finish the upgrade with `qd deploy`",
    ]


def test_reach_and_lists_tell_busy_from_old_and_silent() -> None:
    members = [
        SimpleNamespace(id=at, record=SimpleNamespace(name=name, mesh="lab", kind="compute"))
        for at, name in enumerate(("away", "busy", "old"), 1)
    ]
    fanout = FanoutOver(members, lambda member, method, request: call(member, method, request, 1))
    me: Any = SimpleNamespace(
        name="me", mesh="lab", id=9, settings=SimpleNamespace(kind="console", restriction="")
    )
    link: Any = SimpleNamespace(login=SimpleNamespace(kind="home"))

    async def run() -> None:
        frames = ReachMethods(me, fanout, lambda login: "ops").reach(link, {"endpoint": "127.0.0.1:1"})
        codes = {row["node"]: row["code"] async for frame in frames for row in frame["rows"]}
        assert codes == {"away": "silent", "busy": "busy", "old": "old_build"}
        lists = Lists(me, fanout)
        lists.serve(UNCONFIRMED, no_report)
        missing = (await lists.gather(UNCONFIRMED, Query())).missing
        assert (missing.silent, set(missing.refused), missing.old) == ({"away"}, {"busy"}, {"old"})

    asyncio.run(run())


def test_failure_of_a_dead_node_is_listed_once() -> None:
    asked: list[tuple[str, str]] = []
    failure = {"node_id": "a0", "at_ms": 1, "reason": "boom"}

    async def call(member: Any, method: Any, request: Any, timeout_s: float) -> Any:
        asked.append((member.record.name, method.name))
        return {"rows": [], "dead": [failure]}, "direct"

    members = {
        at: SimpleNamespace(
            present=True, id=at, record=SimpleNamespace(name=name, mesh="lab", kind="compute")
        )
        for at, name in enumerate(("a", "b"))
    }
    following = SimpleNamespace(reading=contextlib.nullcontext, ready=ready)
    meshes = SimpleNamespace(directory_client=following, mesh_names=lambda mesh: None, remote_nodes=list)
    meshes.inventory = SimpleNamespace(away=list, not_yet_seen=list)

    async def no_rows() -> list[Any]:
        return []

    async def run() -> list[Any]:
        swim, reach = SimpleNamespace(members=members, local=LOCAL), SimpleNamespace(call=call)
        me: Any = SimpleNamespace(
            mesh="lab", name="me", id=9, settings=SimpleNamespace(kind="compute", restriction="")
        )
        fanout = Fanout(cast(Any, swim), cast(Any, meshes), cast(Any, reach))
        lists = Lists(me, fanout)
        everybody = FleetMethods(
            me,
            fanout,
            lists,
            local_node=cast(Any, SimpleNamespace(failures=list)),
            missing_daemons=cast(Any, None),
            past_loads=cast(Any, None),
            chains=cast(Any, SimpleNamespace(failures_of_dead=list)),
            host_failures=cast(Any, SimpleNamespace(unread=list, rows=lambda brief, recovered: no_rows())),
            last_copies=cast(Any, None),
            changes=no_rows,
        )
        lists.serve(FAILURES, everybody.own_failures, everybody.failures)
        return (await lists.gather(FAILURES, Query())).rows

    rows = asyncio.run(run())
    assert [row["at_ms"] for row in rows] == [1], "each failure is told once"
    assert sorted(asked) == [("a", "own_failures"), ("b", "own_failures")]
