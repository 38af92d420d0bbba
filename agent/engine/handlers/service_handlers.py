"""Handler of ops on units and containers of this node's host. All other ops go to `NodeHandlers`."""

from __future__ import annotations

import msgspec

from agent.core.ops.message import Op, Service
from agent.engine.engine import Engine
from agent.engine.handlers.node_handlers import NodeHandlers
from agent.host.services.host_services import HostServices, UnknownService
from agent.host.services.service import FoundService
from agent.mesh.access.processor import ApplyResult
from discovery.errors import Refused
from discovery.lifecycle import State


class ServiceHandlers:
    """Applies ops for `OpProcessor`. A name means a daemon of this node first, then a unit or container."""

    def __init__(self, node_handlers: NodeHandlers, engine: Engine, host_services: HostServices) -> None:
        self._node_handlers = node_handlers
        self._engine = engine
        self._services = host_services

    @property
    def state(self) -> State:
        return self._node_handlers.state

    def check(self, op: Op) -> None:
        """Raises Refused if the node's state forbids the op now. `look` checks the parts that take time."""
        if not self._is_service_op(op):
            self._node_handlers.check(op)
        elif self.state is State.LEAVING:
            raise Refused("leaving", "the node is leaving")

    async def look(self, op: Op) -> None:
        """Raises Refused for missing and for protected services, before anything of the op is recorded."""
        target = await self._resolve_target(op)
        if isinstance(target, FoundService):
            await self._services.check(target)
        else:
            self._node_handlers.check(target)

    async def apply(self, op: Op, by: str) -> ApplyResult:
        """Applies the op. Starting or stopping a unit may take long, and blocks no other op."""
        target = await self._resolve_target(op)
        if not isinstance(target, FoundService) and isinstance(target.args, Service):
            adopted = self._engine.adopting.of(target.args.plain)
            if adopted is not None and adopted.waits_for_timer and target.verb != "stop":
                kind, name = adopted.name_on_host
                target = FoundService(
                    "unit" if kind == "unit" else "container", name
                )  # it runs once more now
        if not isinstance(target, FoundService):
            if isinstance(target.args, Service) and target.verb != "stop":
                self._engine.adopting.allow_start(target.args.plain)
            return await self._node_handlers.apply(target, by)
        result, state, reason = await self._services.control(op.verb, target)
        return ApplyResult(result, state, reason or f"{target.name} is {state}")

    def _is_service_op(self, op: Op) -> bool:
        """Returns True if the op is about a service that is no daemon of this node."""
        if not isinstance(op.args, Service):
            return False
        intent = self._engine.loop.state.desired.daemons.get(op.args.plain)
        here = op.args.plain in self._engine.daemons.names() or (intent is not None and intent.run)
        return not here or op.args.kind != "daemon"

    async def _resolve_target(self, op: Op) -> Op | FoundService:
        """Returns the unit or container that the op is about, or the op for the daemon that it is about."""
        if not isinstance(op.args, Service) or not self._is_service_op(op):
            return op
        try:
            found = await self._services.find(op.args)
        except UnknownService as why:
            if op.args.kind == "daemon":
                try:
                    self._node_handlers.check(op)
                except Refused as other:  # it names the nodes that run the daemon
                    raise Refused(other.code, "; ".join([other.sentence, *why.notes])) from None
            raise
        daemon = self._services.daemon_of(found)
        return found if daemon is None else _with_daemon_name(op, daemon)


def _with_daemon_name(op: Op, daemon: str) -> Op:
    return Op(op.message, op.verb, msgspec.structs.replace(op.args, name=daemon))
