"""Handler of ops on a single daemon of this node: start, stop, restart."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from agent.context.node_context import NodeContext
from agent.mesh.access.op_interfaces import ApplyResult
from agent.operations.assignments import Assignments
from agent.programs.engine import Engine
from agent.programs.reconciler.inputs import AdminOp, AdminVerb
from agent.programs.reconciler.node_lifecycle import refusal
from agent.protocol.ops.message import Op
from agent.protocol.ops.op_args import Service
from discovery.errors import Refused


@dataclass
class DaemonHandlers:
    context: NodeContext
    engine: Engine
    assignments: Assignments
    name_of: Callable[[int], str]

    def check(self, target: Service) -> None:
        """Raises Refused if this node has no such daemon, or its lifecycle state doesn't allow the op."""
        node = self.context.name
        engine = self.engine
        assignments = self.assignments
        error = refusal(engine.loop.life.state, "restart_daemon")
        if error:
            raise error
        if target.kind != "daemon":
            raise Refused(
                "unsupported",
                f"this version of {node} can only do this with daemons, not with a {target.kind}",
            )

        name = target.plain
        intent = engine.loop.state.desired.daemons.get(name)
        if name in engine.daemons.names() or (intent is not None and intent.run):
            return
        spec = assignments.daemon(name)
        if spec is None:
            raise Refused(
                "unknown", f"{node}/{name}: not found; `qd services {node} --all` lists what runs there"
            )

        placed = assignments.plan.placed.get(name, ()) if assignments.plan is not None else ()
        if spec.adopts and self.context.id in placed:
            raise Refused("unknown", f"{node}/{name}: this host has no {' '.join(spec.adopts)}")
        if placed:
            where = f"it runs on {', '.join(map(self.name_of, placed))}"
        else:
            where = "no node can run it, `qd daemons` shows why"
        raise Refused("elsewhere", f"{node}/{name}: the spec doesn't place it on this node; {where}")

    async def apply(self, op: Op, target: Service, by: str) -> ApplyResult:
        """Starts, stops or restarts a daemon. Returns its state, and an audit log message such as "web is stopping".

        The op must already be committed to the admin chain, where `Assignments` looks up which daemons operators
        stopped.
        """
        state = self.engine.loop.state
        name = target.plain
        daemon = state.daemons.get(name)
        was_running = daemon is not None and daemon.running and not daemon.stopping
        self.assignments.evaluate()
        verb = cast(AdminVerb, f"{op.verb}_daemon")
        await self.engine.apply_admin_op(AdminOp(verb, self.context.id, None, by, op.op_id, daemon=name))

        if op.verb == "stop":
            if was_running:
                return ApplyResult("accepted", "stopping", f"{name} is stopping")
            return ApplyResult("done", "stopped", f"{name} was not running")
        if was_running and op.verb == "restart":
            return ApplyResult("accepted", "restarting", f"{name} is restarting")
        if was_running:
            return ApplyResult("done", "running", f"{name} is already running")
        if state.draining:
            return ApplyResult(
                "accepted", "stopped", f"{name} starts when the drain of {self.context.name} ends"
            )

        intent = state.desired.daemons.get(name)
        if intent is not None and intent.held:
            return ApplyResult("accepted", "stopped", f"{name} is held back: {intent.held}")
        return ApplyResult("accepted", "starting", f"{name} is starting")
