"""Handlers of the ops on this node as a whole, and on its mesh."""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import Mapping, Sequence
from typing import cast

from agent.chain.journal.journal import Handover
from agent.context.node_context import NodeContext
from agent.core.ops.lock_out_args import FinishLockOutArgs, LockOutArgs
from agent.core.ops.message import VERBS, Forget, Invite, Op, Retire
from agent.core.ops.order_args import OrderArgs
from agent.core.ops.order_op import check_order
from agent.mesh.access.lock_out import LockOutGuard
from agent.mesh.access.processor import ApplyResult
from agent.mesh.admission.invitations import Invitations
from agent.mesh.admission.key_rotation import KeyRotation
from agent.process import build_id
from agent.process.event_log import wall_ms, without_controls
from agent.process.masking import Source, mask_last_line
from agent.process.run_program import run_program
from agent.process.shutdown import Shutdown
from agent.programs.engine import Engine
from agent.programs.handlers.op_handlers import Handler
from agent.programs.node_tags import NodeTags
from agent.programs.reconciler.inputs import AdminOp, AdminVerb, UpdateFailed, UpdateStarted
from agent.programs.reconciler.node_lifecycle import refusal
from discovery.errors import Refused
from discovery.lifecycle import State
from discovery.wording import counted

UPDATE_DEADLINE_MS = 120_000
UPDATE_COMMAND_TIMEOUT_S = 90.0
SELF_CHECK_TIMEOUT_S = 60.0
ANSWER_DELAY_S = 0.1
"""Time for the answer to an update to be written before the process replaces itself."""
DROP_WAIT_S = 3.0
"""Time for copies to be deleted before the answer says that they are still here."""
POLL_S = 0.05
REASON_CHARS = 300
ADMIN_OPS = {
    name: cast(AdminVerb, verb.wire if verb.state is None else name)
    for name, verb in VERBS.items()
    if verb.by_engine
}
"""Ops that the engine carries out, with their names there."""


class NodeHandlers:
    """Applies ops to one node; ops that could affect each other run one at a time."""

    def __init__(
        self,
        context: NodeContext,
        life: Shutdown,
        engine: Engine,
        *,
        invitations: Invitations,
        lock_outs: LockOutGuard,
        keys: KeyRotation,
        tags: NodeTags,
    ) -> None:
        self._context = context
        self._life = life
        self._engine = engine
        self._invitations = invitations
        self._lock_outs = lock_outs
        self._keys = keys
        self._tags = tags

    def handlers(self) -> dict[str, Handler]:
        by_chain = (
            "apply",
            "grant_operator",
            "revoke_operator",
            "append",
            "ack",
            "silence",
            "forget_mesh",
            "withdraw_order",
        )
        return {
            **dict.fromkeys(by_chain, Handler()),
            **dict.fromkeys(ADMIN_OPS, Handler(self._admin, self._check)),
            "update": Handler(self._update, self._check),
            "kill": Handler(self._kill),
            "order": Handler(check=lambda op: check_order(op.args_as(OrderArgs))),
            "forget": Handler(self._forget),
            "invite": Handler(self._invite),
            "tag": Handler(self._tag, self._tags.check),
            "rotate_key": Handler(self._rotate_key),
            "lock_out": Handler(check=self._check_lock_out),
            "finish_lock_out": Handler(self._finish_lock_out, look=self._wait_for_lock_out),
        }

    def _check(self, op: Op) -> None:
        """Raises Refused if the node's state forbids the op now."""
        life = self._engine.loop.life
        if why := refusal(life.state, ADMIN_OPS.get(op.verb, op.verb), life.maintenance.state):
            raise why
        if op.verb == "drop_replicas" and not self._may_know(op.chains):
            names = ", ".join(op.chains)
            raise Refused("unknown", f"{self._context.name} has no copy to drop of {names}; see `qd chains`")

    async def _forget(self, op: Op, by: str) -> str:
        name = op.args_as(Forget).name
        return (
            f"{name} was removed from the list but can still rejoin: `qd rotate-key --retire 1s` prevents that, "
            f"and `qd forget {name} --stolen` also revokes its keys"
        )

    async def _invite(self, op: Op, by: str) -> None:
        self._invitations.reserve_token(op.op_id, op.args_as(Invite).ttl_ms, by)

    async def _tag(self, op: Op, by: str) -> str | None:
        return await self._tags.change(op)

    async def _rotate_key(self, op: Op, by: str) -> ApplyResult:
        reason = await self._keys.rotate(op.args_as(Retire).retire_ms, by, op.op_id)
        return ApplyResult("accepted", self._engine.loop.life.state.word, reason)

    def _check_lock_out(self, op: Op) -> None:
        args = op.args_as(LockOutArgs)
        if op.message.target not in args.hosts or not set(args.hosts).isdisjoint(args.stolen):
            raise Refused("malformed", "a lock-out is sent to a host that stays, and no stolen node stays")

    async def _wait_for_lock_out(self, op: Op, content: bytes | None) -> None:
        args = op.args_as(FinishLockOutArgs)
        await self._lock_outs.wait_until_confirmed(args.lock_out, args.generation)

    async def _finish_lock_out(self, op: Op, by: str) -> ApplyResult:
        reason = await self._keys.rotate_for_lock_out(op.args_as(FinishLockOutArgs).generation, by, op.op_id)
        return ApplyResult("accepted", self._engine.loop.life.state.word, reason)

    async def _kill(self, op: Op, by: str) -> ApplyResult:
        """Ends the node. The result is accepted, not done, while daemons still have to end."""
        if self._life.replacing:
            raise Refused("in_update", "the node is updating; try again when it is back")

        def leave() -> None:
            self._life.request_stop("control_op", by, op.op_id)

        if running := self._engine.daemons.names():
            return ApplyResult("accepted", State.DRAINING.word, f"still to stop: {', '.join(running)}", leave)
        return ApplyResult("done", State.LEAVING.word, None, leave)

    async def _admin(self, op: Op, by: str) -> ApplyResult:
        """Passes an op to the engine. The result is `accepted` if the op takes time; events report its progress."""
        engine = self._engine
        verb = ADMIN_OPS[op.verb]
        order = AdminOp(verb, self._context.id, op.deadline_ms, by, op.op_id, tuple(op.chains))
        async with engine.op_lock:
            before = engine.loop.life.state
            if why := refusal(before, verb, engine.loop.life.maintenance.state):
                raise why
            note = self._note(op, before)
            stabilising_ms = {name: engine.runtime.executor.stabilising_ms(name) for name in op.chains}
            await engine.apply_admin_op(order)
            after, state = engine.loop.life.state, engine.loop.state
        result = "done"
        if op.verb in ("maintenance_enter", "maintenance_exit"):
            result, note = (
                "accepted",
                note or f"maintenance: {state.maintenance.state.value.replace('_', ' ')}",
            )
        elif op.verb == "drain" and (left := state.remaining_work()):
            result, note = "accepted", f"still to stop or move: {', '.join(left)}"
        elif op.verb == "drop_replicas" and (waits := await self._remaining_copies(stabilising_ms)):
            result, note = "accepted", "; ".join([*waits, *filter(None, [note])])
        return ApplyResult(result, after.word, note)

    def _note(self, op: Op, before: State) -> str | None:
        """Returns a note on the effect of an op, by the state before it."""
        state = self._engine.loop.state
        match op.verb:
            case "resume" if before in (State.ALIVE, State.DEGRADED):
                return "nothing to resume: the node is not drained"
            case "cordon" if state.life.cordon:
                return "it was already cordoned"
            case "uncordon" if not state.life.cordon:
                return (
                    "the drain keeps the node cordoned: `qd resume` ends both"
                    if state.life.drain
                    else "it was not cordoned"
                )
            case "restart_daemons":
                count = sum(daemon.running for daemon in state.daemons.values())
                return f"{count} daemon{'s restart' if count != 1 else ' restarts'}"
            case "clear_avoid":
                count = len(state.avoid)
                return f"{count} entr{'ies' if count != 1 else 'y'} cleared"
            case "drop_replicas":
                away = [chain for chain in op.chains if not self._holds(chain)]
                return f"no copy on this node: {', '.join(away)}" if away else None
            case "invalidate_placement":
                return f"this node manages {counted(len(state.led), 'chain')}"
        return None

    def _holds(self, name: str) -> bool:
        state = self._engine.loop.state
        return name in state.held_by.get(state.this_node, ()) or name in state.local_blobs

    def _may_know(self, names: Sequence[str]) -> bool:
        """Returns False if no node holds or shall hold any of these. A node that has just started can't know that."""
        state = self._engine.loop.state
        known = (state.chains, state.blobs, state.desired.counts)
        return not state.surveyed or any(name in among for name in names for among in known)

    async def _remaining_copies(self, stabilising_ms: Mapping[str, int]) -> list[str]:
        """Returns why copies that shall be dropped are still here. `stabilising_ms`: name → how long its changes had to wait
        before the op. Copies that may go get a moment to be deleted."""

        def why(name: str) -> str | None:
            return self._drop_obstacle(name, stabilising_ms[name])

        for _ in range(round(DROP_WAIT_S / POLL_S)):
            if not any(self._holds(name) and not why(name) for name in stabilising_ms):
                break
            await asyncio.sleep(POLL_S)
        return [why(name) or f"{name} is not dropped yet" for name in stabilising_ms if self._holds(name)]

    def _drop_obstacle(self, name: str, stabilising_ms: int) -> str | None:
        """Returns the condition for dropping the copy; None if it may be dropped now."""
        state = self._engine.loop.state
        if name in state.local_blobs:
            return f"{name} stays until its number of copies is set"
        wanted = state.desired.counts.get(name) or 1
        others = len(state.chains[name].holders - state.uncounted - {state.this_node})
        if others < wanted:
            return (
                f"{name} stays until {wanted} other node{'s have' if wanted != 1 else ' has'} a copy: "
                f"{others} now"
            )
        if stabilising_ms:
            return (
                f"{name} was copied recently: it will be dropped within {math.ceil(stabilising_ms / 1000)} s"
            )
        return None

    async def _update(self, op: Op, by: str) -> ApplyResult:
        """Checks the code on disk and replaces this process with it, on the same port. Refused changes nothing."""
        me, engine, life = self._context, self._engine, self._life
        async with engine.op_lock:
            earlier = engine.loop.life.state
            if why := refusal(earlier, "update"):
                raise why
            await engine.publish(UpdateStarted(deadline_ms=UPDATE_DEADLINE_MS, by=by, op_id=op.op_id))
        try:
            if command := me.settings.update_command:
                await _run(command, UPDATE_COMMAND_TIMEOUT_S, "update command")
            check = [sys.executable, *sys.orig_argv[1:], "--self-check"]
            await _run(check, SELF_CHECK_TIMEOUT_S, "self-check of the code on disk")
            if life.stopping:
                raise Refused("leaving", "the node is leaving")
            await me.journal.set_handover(
                Handover(op_id=op.op_id, earlier=earlier.word, by=by, started_ms=wall_ms(), build=me.build)
            )
        except Refused as error:
            await engine.publish(UpdateFailed(reason=error.sentence))
            raise Refused(error.code, f"{error.sentence}; still running build {me.build}") from error
        on_disk = build_id.fingerprint()
        note = f"build {me.build} → {on_disk}"
        if on_disk == me.build:
            note = f"nothing changed: build {on_disk} restarts"

        def replace() -> None:
            asyncio.get_running_loop().call_later(ANSWER_DELAY_S, life.request_stop, "update", by, op.op_id)

        return ApplyResult("accepted", State.UPDATING.word, note, replace)


async def _run(command: Sequence[str], timeout_s: float, what: str) -> None:
    """Runs a command to its end; raises Refused("update_failed") with its last line if it fails or takes too long."""
    try:
        status, output = await run_program(command, timeout_s)
    except TimeoutError as error:
        raise Refused("update_failed", f"{what} took longer than {timeout_s:.0f} s") from error
    except OSError as error:
        raise Refused("update_failed", f"{what} can't be started: {error.strerror}") from error
    if status != 0:
        last = (
            without_controls(mask_last_line(Source.HOST_COMMAND, output, max_chars=REASON_CHARS))
            or "no output"
        )
        raise Refused("update_failed", f"{what} failed with exit {status}: {last}")
