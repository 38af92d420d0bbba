"""Ops that meet each other at one node: the real engine judges, and no answer claims what did not happen."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock, call

import pytest

import agent.operations.handlers.node_handlers
from agent.host.services.service import Service
from agent.jobs.job_handlers import JobHandlers
from agent.operations.handlers.node_handlers import NodeHandlers
from agent.operations.handlers.op_handlers import OpHandlers
from agent.operations.handlers.secret_handlers import SecretHandlers
from agent.operations.handlers.service_handlers import ServiceHandlers
from agent.programs.loop import MeshLoop
from agent.programs.reconciler.inputs import Admin, AdminOp, Alone, PlacementIntent, ReplicaUpdate, Started
from agent.programs.reconciler.tuning import EngineConfig
from agent.protocol.lists.listing import Report
from agent.protocol.ops.message import RETRY_CODES, Op, decode_op
from agent.protocol.ops.op_args import NoArgs
from agent.system.runtime.shutdown import Shutdown
from discovery.errors import LocalError, Refused
from discovery.identity import id_text
from discovery.lifecycle import State
from tests.agent.chain.chain_records import NODES, mesh_op, ulid
from tests.refusals import refusal_code


def op(verb: str, op_id: str, *chains: str) -> Op:
    return cast(Op, SimpleNamespace(verb=verb, op_id=op_id, deadline_ms=None, chains=chains, args=NoArgs()))


class Bench:
    """Acts on nothing but its engine, its journal's handover and its way to stop."""

    def __init__(self) -> None:
        self.life = Shutdown()
        self.handovers: list[Any] = []

        async def set_handover(handover: Any) -> None:
            self.handovers.append(handover)

        journal = SimpleNamespace(set_handover=set_handover)
        settings = SimpleNamespace(update_command=())
        me = SimpleNamespace(id=7, name="n", build="build", settings=settings, journal=journal)
        self.loop = MeshLoop(7, EngineConfig(), on_transition=lambda _: None, on_action=lambda _: True)

        async def admin(op: AdminOp) -> None:
            await self.loop.publish_folded(Admin(admin=op))

        self.running: list[str] = []
        """Names of the daemons that have a process."""
        daemons = SimpleNamespace(names=lambda: self.running)
        tell = self.loop.publish_folded
        self.stabilising_ms = 0
        runtime = SimpleNamespace(executor=SimpleNamespace(stabilising_ms=lambda name: self.stabilising_ms))
        engine = SimpleNamespace(
            loop=self.loop,
            apply_admin_op=admin,
            publish=tell,
            daemons=daemons,
            runtime=runtime,
            op_lock=asyncio.Lock(),
        )
        self.services = Mock(adopted_units=list)
        self.adoption = engine.adoption = Mock(is_host_leaving=lambda: False)
        none = cast(Any, None)
        own = NodeHandlers(
            cast(Any, me),
            self.life,
            cast(Any, engine),
            invitations=Mock(),
            keys=none,
            tags=cast(Any, SimpleNamespace(check=None)),
            services=self.services,
        )
        self.handlers = (
            own.handlers() | ServiceHandlers(none, none, none).handlers() | JobHandlers(none, none).handlers()
        )
        self.handlers |= SecretHandlers(none, none, none, none).handlers()
        self.acts = OpHandlers(self.life, cast(Any, engine), self.handlers)


def run(test: Callable[[Bench], Awaitable[None]]) -> None:
    async def main() -> None:
        bench = Bench()
        running = asyncio.create_task(bench.loop.run())
        try:
            await bench.loop.publish_folded(Started())
            await bench.loop.publish_folded(Alone(""))
            assert bench.loop.life.state is State.ALIVE
            await test(bench)
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    asyncio.run(main())


@pytest.fixture(autouse=True)
def self_check(monkeypatch: pytest.MonkeyPatch) -> None:
    async def passes(*_: object) -> None:
        await asyncio.sleep(0.01)

    monkeypatch.setattr(agent.operations.handlers.node_handlers, "_run_update_step", passes)
    monkeypatch.setattr(agent.operations.handlers.node_handlers.build_id, "fingerprint", lambda: "build")


def test_verb_without_a_handler_is_named_at_the_start() -> None:
    async def meet(bench: Bench) -> None:
        del bench.handlers["silence"]
        with pytest.raises(LocalError, match="silence: each verb needs a handler"):
            OpHandlers(bench.life, cast(Any, None), bench.handlers)

    run(meet)


@pytest.mark.parametrize("verb", ["drain", "maintenance_enter", "restart_daemons"])
def test_adopted_unit_is_not_stopped_unasked_after_a_failed_reload(verb: str) -> None:
    async def meet(bench: Bench) -> None:
        nginx = Service(name="nginx.service", kind="unit", state="running", reload_failed=True)
        bench.services.adopted_units = lambda: [nginx.name]
        bench.services.observe = AsyncMock(return_value=Report([nginx]))
        with pytest.raises(Refused, match=r"last reload of nginx.service failed.*qd reload.*qd stop"):
            await bench.acts.prepare(op(verb, "1"), None)

        # The drain of `qd deploy` leaves adopted units running.
        bench.adoption.is_host_leaving = lambda: True
        await bench.acts.prepare(op(verb, "2"), None)

    run(meet)


def test_drain_during_an_update_is_refused() -> None:
    async def meet(bench: Bench) -> None:
        updated, drained = await asyncio.gather(
            bench.acts.apply(op("update", "1"), "by"),
            bench.acts.apply(op("drain", "2"), "by"),
            return_exceptions=True,
        )
        assert updated.result == "accepted"
        assert isinstance(drained, Refused) and drained.code == "in_update"
        assert bench.loop.life.drain is None

    run(meet)


def test_drain_before_an_update_stays_in_force_after_it() -> None:
    async def meet(bench: Bench) -> None:
        drained, updated = await asyncio.gather(
            bench.acts.apply(op("drain", "1"), "by"), bench.acts.apply(op("update", "2"), "by")
        )
        assert (drained.result, drained.state) == ("done", "draining")
        assert updated.result == "accepted"
        assert bench.loop.life.drain is not None
        assert [h.earlier for h in bench.handovers] == ["draining"]

    run(meet)


def test_second_update_at_the_same_moment_is_refused() -> None:
    async def meet(bench: Bench) -> None:
        first, second = await asyncio.gather(
            bench.acts.apply(op("update", "1"), "by"),
            bench.acts.apply(op("update", "2"), "by"),
            return_exceptions=True,
        )
        assert first.result == "accepted"
        assert isinstance(second, Refused) and second.code == "in_update"
        assert [h.op_id for h in bench.handovers] == ["1"]

    run(meet)


def test_kill_between_the_answer_and_the_restart_of_an_update_wins(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(agent.operations.handlers.node_handlers, "RESPONSE_DELAY_S", 0.01)

    async def meet(bench: Bench) -> None:
        updated = await bench.acts.apply(op("update", "1"), "by")
        killed = await bench.acts.apply(op("kill", "2"), "by")
        assert updated.after_response is not None and killed.after_response is not None
        updated.after_response()
        killed.after_response()
        await asyncio.sleep(0.05)
        assert (await bench.life.wait()).reason == "control_op"
        assert not bench.life.replacing

    run(meet)


def test_kill_is_accepted_while_daemons_stop_and_done_once_nothing_runs() -> None:
    async def meet(bench: Bench) -> None:
        bench.running = ["db", "web"]
        for op_id in ("1", "2"):  # the second one comes while they stop
            killed = await bench.acts.apply(op("kill", op_id), "by")
            assert killed[:3] == ("accepted", "draining", "still to stop: db, web")
            assert killed.after_response is not None
            killed.after_response()
        assert bench.acts.state is not State.LEAVING
        with pytest.raises(Refused, match="leaving"):
            bench.acts.check(op("resume", "3"))
        bench.running = []
        assert bench.acts.state is State.LEAVING
        assert (await bench.acts.apply(op("kill", "4"), "by"))[:2] == ("done", "leaving")

    run(meet)


def test_kill_while_the_process_replaces_itself_is_refused_for_a_retry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(agent.operations.handlers.node_handlers, "RESPONSE_DELAY_S", 0.0)

    async def meet(bench: Bench) -> None:
        updated = await bench.acts.apply(op("update", "1"), "by")
        assert updated.after_response is not None
        updated.after_response()
        await bench.life.wait()
        assert bench.acts.state is State.UPDATING
        with pytest.raises(Refused) as refused:
            await bench.acts.apply(op("kill", "2"), "by")
        assert refused.value.code in RETRY_CODES

    run(meet)


def test_kill_during_the_self_check_leaves_no_handover(monkeypatch: pytest.MonkeyPatch) -> None:
    begun, passed = asyncio.Event(), asyncio.Event()

    async def passes_later(*_: object) -> None:
        begun.set()
        await passed.wait()

    monkeypatch.setattr(agent.operations.handlers.node_handlers, "_run_update_step", passes_later)

    async def meet(bench: Bench) -> None:
        update = asyncio.create_task(bench.acts.apply(op("update", "1"), "by"))
        await begun.wait()
        killed = await bench.acts.apply(op("kill", "2"), "by")
        assert killed.after_response is not None
        killed.after_response()
        passed.set()
        with pytest.raises(Refused, match="leaving"):
            await update
        assert bench.handovers == []
        assert not bench.life.replacing

    run(meet)


def test_update_without_other_ops_replaces_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent.operations.handlers.node_handlers, "RESPONSE_DELAY_S", 0.0)

    async def alone(bench: Bench) -> None:
        updated = await bench.acts.apply(op("update", "1"), "by")
        assert updated.after_response is not None
        updated.after_response()
        assert (await bench.life.wait()).reason == "update"
        assert bench.life.replacing

    run(alone)


async def held(bench: Bench, name: str, *holders: int, count: int) -> None:
    for holder in holders:
        await bench.loop.publish_folded(ReplicaUpdate(name, "added", holder))
    await bench.loop.publish_folded(PlacementIntent(name, count))


def test_drop_that_has_to_wait_is_accepted_with_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agent.operations.handlers.node_handlers, "DROP_WAIT_S", 0.1)

    async def meet(bench: Bench) -> None:
        await held(bench, "rel", 7, 8, 9, count=3)
        await held(bench, "spare", 7, 8, count=1)
        waits = await bench.acts.apply(op("drop_replicas", "1", "rel"), "by")
        assert (waits.result, waits.reason) == (
            "accepted",
            "rel stays until 3 other nodes have a copy: 2 now",
        )
        slow = await bench.acts.apply(op("drop_replicas", "2", "spare", "nope"), "by")
        assert (slow.result, slow.reason) == (
            "accepted",
            "spare is not dropped yet; no copy on this node: nope",
        )
        bench.stabilising_ms = 51_400
        lately = await bench.acts.apply(op("drop_replicas", "3", "spare"), "by")
        assert lately.reason == "spare was copied recently: it will be dropped within 52 s"

    run(meet)


def test_drop_with_enough_other_holders_is_done_once_the_copy_is_deleted() -> None:
    async def meet(bench: Bench) -> None:
        await held(bench, "spare", 7, 8, count=1)
        dropping = asyncio.create_task(bench.acts.apply(op("drop_replicas", "1", "spare"), "by"))
        await asyncio.sleep(0.1)
        assert not dropping.done()
        await bench.loop.publish_folded(ReplicaUpdate("spare", "removed", 7))
        assert (await dropping)[:3] == ("done", "alive", None)
        again = await bench.acts.apply(op("drop_replicas", "2", "spare"), "by")
        assert (again.result, again.reason) == ("done", "no copy on this node: spare")

    run(meet)


def test_drop_of_an_unknown_name_is_refused() -> None:
    async def meet(bench: Bench) -> None:
        with pytest.raises(Refused, match="no copy to drop of nope") as refused:
            bench.acts.check(op("drop_replicas", "1", "nope"))
        assert refused.value.code == "unknown"

    run(meet)


TARGET = id_text(NODES[0].id)
OTHER = id_text(NODES[1].id)


def handle(verb: str, **args: Any) -> tuple[str | None, list[Any]]:
    """Runs the steps of an op. Returns the code of its refusal, and the calls that reached the parts of the node."""
    parts = AsyncMock()
    parts.check = Mock(side_effect=Refused("role", "this tag needs an admin"))
    engine = Mock()
    own = NodeHandlers(None, None, engine, invitations=parts, keys=parts, tags=parts, services=parts)
    asked = decode_op(mesh_op(verb, args, 1, NODES[0]))

    async def steps() -> None:
        handlers = OpHandlers(Shutdown(), engine, Bench().handlers | own.handlers())
        handlers.check(asked)
        await handlers.prepare(asked, None)
        await handlers.apply(asked, "ops1")

    return refusal_code(steps), parts.method_calls


@pytest.mark.parametrize(
    ("verb", "args", "code"),
    [
        ("lock_out", {"hosts": [TARGET], "stolen": [OTHER]}, None),
        ("lock_out", {"hosts": [OTHER]}, "malformed"),
        ("lock_out", {"hosts": [TARGET, OTHER], "stolen": [OTHER]}, "malformed"),
        (
            "order",
            {"node": OTHER, "name": "n", "op": "cordon", "args": {"x": 1}, "within_ms": 1},
            "malformed",
        ),
        ("finish_lock_out", {"lock_out": ulid(9), "generation": 4}, "unknown_op"),
        ("tag", {"add": {"role": "db"}}, "role"),
        ("run", {"argv": ["uptime"]}, "unsupported"),
    ],
)
def test_op_is_refused_by_the_check_of_its_verb(verb: str, args: dict, code: str | None) -> None:
    assert handle(verb, **args)[0] == code


def test_rotation_gets_its_signed_duration() -> None:
    assert handle("rotate_key", retire_ms=1000) == (None, [call.rotate(1000, "ops1", ulid(1))])
