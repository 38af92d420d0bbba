"""Handlers of the ops on this node as a whole, and on its mesh."""

import asyncio
import logging
import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import cast

from agent.chain.journal.journal import Handover
from agent.context.node_context import NodeContext
from agent.host.services.host_services import HostServices
from agent.mesh.access.op_interfaces import ApplyResult
from agent.mesh.admission.invitations import Invitations
from agent.mesh.admission.key_rotation import KeyRotation
from agent.operations.handlers.op_handlers import Handler
from agent.operations.node_tags import NodeTags
from agent.programs.engine import Engine
from agent.programs.reconciler.inputs import AdminOp, AdminVerb, UpdateFailed, UpdateStarted
from agent.programs.reconciler.node_lifecycle import refusal
from agent.protocol.lists.services import unsafe_stop_text
from agent.protocol.ops.access_args import LockOutArgs
from agent.protocol.ops.message import ADOPTED_STOP_VERBS, VERBS, Op
from agent.protocol.ops.op_args import Forget, Retire
from agent.protocol.ops.order_args import OrderArgs
from agent.protocol.ops.order_op import check_order
from agent.system.install import build_id
from agent.system.install.version_folder import installed_python
from agent.system.processes.run_program import run_program
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.shutdown import Shutdown
from agent.text.masking import Source, mask_last_line
from discovery.errors import Refused
from discovery.lifecycle import State
from discovery.text import clean
from discovery.wording import counted

logger = logging.getLogger(__name__)

UPDATE_DEADLINE_MS = 120_000
UPDATE_COMMAND_TIMEOUT_S = 90.0
SELF_CHECK_TIMEOUT_S = 60.0
RESPONSE_DELAY_S = 0.1
"""Time allowed for sending the response to an `update` op before the process replaces itself."""
DROP_WAIT_S = 3.0
"""Time that `drop_replicas` waits for copies to be deleted before reporting them as remaining."""
POLL_S = 0.05
REASON_CHARS = 300
ADMIN_OPS = {
    name: cast(AdminVerb, verb.wire if verb.state is None else name)
    for name, verb in VERBS.items()
    if verb.by_engine
}
"""Maps the verb of each op that the engine applies to the engine's name for it."""


@dataclass
class NodeHandlers:
    """Applies signed operations, such as `drain` or `update`, to this node. Those that could conflict run one at a time."""

    context: NodeContext
    shutdown: Shutdown
    engine: Engine
    invitations: Invitations
    keys: KeyRotation
    tags: NodeTags
    services: HostServices

    def handlers(self) -> dict[str, Handler]:
        # These ops take effect when they are committed to a chain, so they need no further step.
        commit_only = (
            "apply",
            "grant_operator",
            "revoke_operator",
            "admit",
            "remove",
            "append",
            "ack",
            "silence",
            "forget_mesh",
            "withdraw_order",
        )
        return {
            **dict.fromkeys(commit_only, Handler()),
            **dict.fromkeys(ADMIN_OPS, Handler(self._apply_in_engine, self._check)),
            **dict.fromkeys(
                ADOPTED_STOP_VERBS, Handler(self._apply_in_engine, self._check, self._check_reloads)
            ),
            "update": Handler(self._update, self._check),
            "kill": Handler(self._kill),
            "order": Handler(check=lambda op: check_order(op.args_as(OrderArgs))),
            "forget": Handler(self._forget),
            "invite": Handler(self.invitations.announce),
            "tag": Handler(lambda op, by: self.tags.change(op), self.tags.check),
            "rotate_key": Handler(self._rotate_key),
            "lock_out": Handler(check=self._check_lock_out),
            "finish_lock_out": Handler(check=self._refuse_retired),
        }

    def _check(self, op: Op) -> None:
        """Raises Refused if the node's state forbids the op now."""
        life = self.engine.loop.life
        error = refusal(life.state, ADMIN_OPS.get(op.verb, op.verb), life.maintenance.state)
        if error:
            raise error
        if op.verb == "drop_replicas" and not self._may_exist(op.chains):
            names = ", ".join(op.chains)
            raise Refused("unknown", f"{self.context.name} has no copy to drop of {names}; see `qd chains`")

    async def _check_reloads(self, op: Op, content: bytes | None) -> None:
        """Raises Refused if the op would stop a systemd unit whose last reload failed, as it may not start again."""
        adopted = self.services.adopted_units()
        if not adopted or self.engine.adoption.is_host_leaving():
            return
        report = await self.services.observe(every=True, names=adopted, usage=False)
        units = [row.name for row in report.rows if row.reload_failed]
        if units:
            raise Refused("reload_failed", unsafe_stop_text(units, self.context.name))

    async def _forget(self, op: Op, by: str) -> str:
        name = op.args_as(Forget).name
        return (
            f"{name} was removed from the list; it can return unless `qd undeploy` or "
            f"`qd forget {name} --stolen` has ended its membership"
        )

    async def _rotate_key(self, op: Op, by: str) -> ApplyResult:
        reason = await self.keys.rotate(op.args_as(Retire).retire_ms, by, op.op_id)
        return ApplyResult("accepted", self.engine.loop.life.state.word, reason)

    @staticmethod
    def _refuse_retired(op: Op) -> None:
        """Refuses a verb that exists only in the records of earlier releases."""
        raise Refused("unknown_op", f"{op.verb} is no longer an operation")

    def _check_lock_out(self, op: Op) -> None:
        args = op.args_as(LockOutArgs)
        if op.message.target not in args.hosts or not set(args.hosts).isdisjoint(args.stolen):
            raise Refused("malformed", "a lock-out is sent to a host that stays, and no stolen node stays")

    async def _kill(self, op: Op, by: str) -> ApplyResult:
        """Shuts the node down. The result is `accepted` instead of `done` if daemons still have to stop."""
        if self.shutdown.replacing:
            raise Refused("in_update", "the node is updating; try again when it is back")

        def leave() -> None:
            self.shutdown.request_stop("control_op", by, op.op_id)

        running = self.engine.daemons.names()
        if running:
            return ApplyResult("accepted", State.DRAINING.word, f"still to stop: {', '.join(running)}", leave)
        return ApplyResult("done", State.LEAVING.word, None, leave)

    async def _apply_in_engine(self, op: Op, by: str) -> ApplyResult:
        """Passes an op to the engine. The result is `accepted` if the op takes time; events report its progress."""
        engine = self.engine
        verb = ADMIN_OPS[op.verb]
        admin_op = AdminOp(verb, self.context.id, op.deadline_ms, by, op.op_id, tuple(op.chains))
        async with engine.op_lock:
            before = engine.loop.life.state
            error = refusal(before, verb, engine.loop.life.maintenance.state)
            if error:
                raise error
            note = self._describe_effect(op, before)
            stabilising_ms = {name: engine.runtime.executor.stabilising_ms(name) for name in op.chains}
            await engine.apply_admin_op(admin_op)
            after = engine.loop.life.state
            state = engine.loop.state

        result = "done"
        if op.verb in ("maintenance_enter", "maintenance_exit"):
            result = "accepted"
            note = note or f"maintenance: {state.maintenance.state.value.replace('_', ' ')}"
        if op.verb in ("drain", "maintenance_enter"):
            remaining = state.remaining_work()
            if remaining:
                result = "accepted"
                note = f"still to stop or move: {', '.join(remaining)}"
        elif op.verb == "drop_replicas":
            reasons = await self._remaining_copies(stabilising_ms)
            if reasons:
                result = "accepted"
                note = "; ".join([*reasons, note] if note else reasons)
        return ApplyResult(result, after.word, note)

    def _describe_effect(self, op: Op, before: State) -> str | None:
        """Returns a message for the operator about an op's effect, or None. Call this before applying the op."""
        state = self.engine.loop.state
        match op.verb:
            case "resume" if before in (State.ALIVE, State.DEGRADED):
                return "nothing to resume: the node is not drained"
            case "cordon" if state.life.cordon:
                return "it was already cordoned"
            case "uncordon" if not state.life.cordon:
                if state.life.drain:
                    return "the drain keeps the node cordoned: `qd resume` ends both"
                return "it was not cordoned"
            case "restart_daemons":
                count = sum(daemon.running for daemon in state.daemons.values())
                return f"{count} daemon{'s restart' if count != 1 else ' restarts'}"
            case "clear_avoid":
                count = len(state.avoid)
                return f"{count} entr{'ies' if count != 1 else 'y'} cleared"
            case "drop_replicas":
                absent = [chain for chain in op.chains if not self._has_copy(chain)]
                return f"no copy on this node: {', '.join(absent)}" if absent else None
            case "invalidate_placement":
                return f"this node manages {counted(len(state.led), 'chain')}"
        return None

    def _has_copy(self, name: str) -> bool:
        state = self.engine.loop.state
        return name in state.held_by.get(state.this_node, ()) or name in state.local_blobs

    def _may_exist(self, names: Sequence[str]) -> bool:
        """Returns True if any of `names` is a replicated log or an artifact that the mesh stores or should store.

        Also returns True just after the node starts, while its view of the mesh is incomplete.
        """
        state = self.engine.loop.state
        if not state.surveyed:
            return True
        return any(
            name in state.chains or name in state.blobs or name in state.desired.counts for name in names
        )

    async def _remaining_copies(self, stabilising_ms: Mapping[str, int]) -> list[str]:
        """Waits briefly for a `drop_replicas` op to delete local replicas. Returns a reason for each that remains.

        The keys of `stabilising_ms` are the chains and artifacts to delete. Each value is the cooldown that was left
        when the op arrived: the engine doesn't delete a replica that it has just copied.
        """

        def obstacle(name: str) -> str | None:
            return self._drop_obstacle(name, stabilising_ms[name])

        for _ in range(round(DROP_WAIT_S / POLL_S)):
            if not any(self._has_copy(name) and not obstacle(name) for name in stabilising_ms):
                break
            await asyncio.sleep(POLL_S)
        return [
            obstacle(name) or f"{name} is not dropped yet" for name in stabilising_ms if self._has_copy(name)
        ]

    def _drop_obstacle(self, name: str, stabilising_ms: int) -> str | None:
        """Returns why this node's replica of a chain or artifact can't be deleted yet, or None if it can.

        `stabilising_ms` is the remaining cooldown, during which a recently copied replica is kept.
        """
        state = self.engine.loop.state
        if name in state.local_blobs:
            return f"{name} stays until its number of copies is set"
        wanted = state.desired.counts.get(name) or 1
        others = len(state.chains[name].holders - state.uncounted - {state.this_node})
        if others < wanted:
            nodes_have = "node has" if wanted == 1 else "nodes have"
            return f"{name} stays until {wanted} other {nodes_have} a copy: {others} now"
        if stabilising_ms:
            within_s = math.ceil(stabilising_ms / 1000)
            return f"{name} was copied recently: it will be dropped within {within_s} s"
        return None

    async def _update(self, op: Op, by: str) -> ApplyResult:
        """Tests the installed code, and schedules a restart of the agent into that code, on the same port.

        Raises Refused if the update fails, and the current build keeps running.
        """
        context = self.context
        engine = self.engine
        shutdown = self.shutdown
        async with engine.op_lock:
            previous_state = engine.loop.life.state
            error = refusal(previous_state, "update")
            if error:
                raise error
            await engine.publish(UpdateStarted(deadline_ms=UPDATE_DEADLINE_MS, by=by, op_id=op.op_id))

        try:
            command = context.settings.update_command
            if command:
                await _run_update_step(command, UPDATE_COMMAND_TIMEOUT_S, "update command")
            self_check_argv = [installed_python(), *sys.orig_argv[1:], "--self-check"]
            await _run_update_step(self_check_argv, SELF_CHECK_TIMEOUT_S, "self-check of the code on disk")
            if shutdown.stopping:
                raise Refused("leaving", "the node is leaving")
            handover = Handover(
                op_id=op.op_id, earlier=previous_state.word, by=by, started_ms=wall_ms(), build=context.build
            )
            await context.journal.set_handover(handover)
        except Refused as error:
            logger.debug("update %s failed: %s", op.op_id, error.code)
            await engine.publish(UpdateFailed(reason=error.sentence))
            raise Refused(error.code, f"{error.sentence}; still running build {context.build}") from error

        on_disk = build_id.fingerprint()
        note = f"build {context.build} → {on_disk}"
        if on_disk == context.build:
            note = f"nothing changed: build {on_disk} restarts"

        def replace() -> None:
            asyncio.get_running_loop().call_later(
                RESPONSE_DELAY_S, shutdown.request_stop, "update", by, op.op_id
            )

        return ApplyResult("accepted", State.UPDATING.word, note, replace)


async def _run_update_step(command: Sequence[str], timeout_s: float, description: str) -> None:
    """Runs a command. Raises Refused `update_failed` if it can't start, times out or exits with an error."""
    try:
        status, output = await run_program(command, timeout_s)
    except TimeoutError as error:
        raise Refused("update_failed", f"{description} took longer than {timeout_s:.0f} s") from error
    except OSError as error:
        raise Refused("update_failed", f"{description} can't be started: {error.strerror}") from error
    if status != 0:
        last_line = clean(mask_last_line(Source.HOST_COMMAND, output, max_chars=REASON_CHARS))
        raise Refused("update_failed", f"{description} failed with exit {status}: {last_line or 'no output'}")
