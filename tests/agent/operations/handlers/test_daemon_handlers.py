"""Ops on one daemon as their target takes them: what is there, what isn't, and what the answer says."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from agent.operations.handlers.daemon_handlers import DaemonHandlers
from agent.programs.loop import MeshLoop
from agent.programs.reconciler.inputs import (
    Admin,
    AdminOp,
    Alone,
    DaemonIntent,
    DaemonLifecycle,
    Event,
    Started,
)
from agent.programs.reconciler.tuning import EngineConfig
from agent.protocol.ops.message import Op
from agent.protocol.ops.op_args import Service
from agent.spec.spec_file import DaemonSpec
from discovery.errors import Refused


def played(*events: Event, verb: str, name: str) -> tuple[str, str, str | None]:
    """Returns a node's answer after these events as (result, state, reason); raises Refused with the reason."""

    async def main() -> tuple[str, str, str | None]:
        loop = MeshLoop(7, EngineConfig(), on_transition=lambda _: None, on_action=lambda _: True)
        running = asyncio.create_task(loop.run())

        async def admin(op: AdminOp) -> None:
            await loop.publish_folded(Admin(admin=op))

        engine = SimpleNamespace(loop=loop, apply_admin_op=admin, daemons=SimpleNamespace(names=list))
        wanted = SimpleNamespace(
            evaluate=lambda: None,
            plan=SimpleNamespace(placed={"far": (2,), "nowhere": ()}),
            daemon=lambda name: None if name == "nosuch" else DaemonSpec(name=name),
        )
        me = SimpleNamespace(id=7, name="n1")
        daemons = DaemonHandlers(cast(Any, me), cast(Any, engine), cast(Any, wanted), lambda node: f"n{node}")
        try:
            for event in (Started(), Alone(""), *events):
                await loop.publish_folded(event)
            asked, op = Service(name), SimpleNamespace(verb=verb, op_id="01")
            daemons.check(asked)
            return (await daemons.apply(cast(Op, op), asked, "ops1"))[:3]
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    return asyncio.run(main())


RUNS: tuple[Event, ...] = (DaemonIntent("web", "run"), DaemonLifecycle("web", "started"))


@pytest.mark.parametrize(
    ("verb", "events", "answer"),
    [
        ("stop", RUNS, ("accepted", "stopping", "web is stopping")),
        ("stop", RUNS[:1], ("done", "stopped", "web was not running")),
        ("start", RUNS, ("done", "running", "web is already running")),
        ("start", RUNS[:1], ("accepted", "starting", "web is starting")),
        ("restart", RUNS, ("accepted", "restarting", "web is restarting")),
        ("restart", RUNS[:1], ("accepted", "starting", "web is starting")),
        (
            "start",
            (*RUNS[:1], Admin(AdminOp("drain", 7))),
            ("accepted", "stopped", "web starts when the drain of n1 ends"),
        ),
    ],
)
def test_op_answers_with_the_new_state_of_the_daemon(verb: str, events: Any, answer: Any) -> None:
    assert played(*events, verb=verb, name="daemon:web") == answer


@pytest.mark.parametrize(
    ("name", "code", "printed"),
    [
        ("unit:nginx.service", "unsupported", "can only do this with daemons"),
        ("nosuch", "unknown", "not found"),
        ("far", "elsewhere", "it runs on n2"),
        ("nowhere", "elsewhere", "no node can run it"),
    ],
)
def test_op_on_a_missing_daemon_is_refused_with_its_nodes(name: str, code: str, printed: str) -> None:
    with pytest.raises(Refused, match=printed) as refused:
        played(*RUNS, verb="stop", name=name)
    assert refused.value.code == code
