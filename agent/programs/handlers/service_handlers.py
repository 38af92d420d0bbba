"""Handles `start`, `stop` and `restart`. A daemon takes precedence over a unit or container of the same name."""

from __future__ import annotations

from agent.core.ops.message import Op
from agent.core.ops.op_args import Service
from agent.host.services.host_services import HostServices
from agent.host.services.service import FoundService
from agent.host.services.service_lookup import UnknownService
from agent.mesh.access.op_interfaces import ApplyResult
from agent.programs.engine import Engine
from agent.programs.handlers.daemon_handlers import DaemonHandlers
from agent.programs.handlers.op_handlers import Handler
from discovery.errors import Refused


class ServiceHandlers:
    """Resolves an op's target to a daemon, unit or container, and starts, stops or restarts it."""

    def __init__(self, daemons: DaemonHandlers, engine: Engine, host_services: HostServices) -> None:
        self._daemons = daemons
        self._engine = engine
        self._services = host_services

    def handlers(self) -> dict[str, Handler]:
        return dict.fromkeys(("start", "stop", "restart"), Handler(self._apply, prepare=self._check_target))

    async def _check_target(self, op: Op, content: bytes | None) -> None:
        """Raises Refused for missing and for protected services."""
        target = await self._resolve(op.args_as(Service))
        if isinstance(target, FoundService):
            await self._services.check(target)
        else:
            self._daemons.check(target)

    async def _apply(self, op: Op, by: str) -> ApplyResult:
        """Applies the op. Starting or stopping a unit may take long, and blocks no other op."""
        target = await self._resolve(op.args_as(Service))
        if isinstance(target, FoundService):
            return await self._apply_on_host(op, target)
        adopted = self._engine.adoption.of(target.plain)
        warning = ""
        if adopted is not None:
            kind, name = adopted.name_on_host
            service = FoundService("unit" if kind == "unit" else "container", name)
            if op.verb != "stop" and adopted.waits_for_timer:
                # Starting a timer's unit directly runs its job once, outside the schedule.
                return await self._apply_on_host(op, service)
            if service.kind == "container":
                containers = self._services.container_control
                # A daemon restarts by a stop and a start. Between them, the unit would remove the container.
                if op.verb == "restart" and await containers.managing_unit(name):
                    return await self._apply_on_host(op, service)
                warning = await containers.dependents_warning(op.verb, name)
        if op.verb != "stop":
            self._engine.adoption.allow_start(target.plain)

        async with self._engine.op_lock:
            self._daemons.check(target)
            applied = await self._daemons.apply(op, target, by)
        if warning:
            return applied._replace(reason=f"{applied.reason}; {warning}")
        return applied

    async def _apply_on_host(self, op: Op, target: FoundService) -> ApplyResult:
        result, state, reason = await self._services.control(op.verb, target)
        return ApplyResult(result, state, reason or f"{target.title} is {state}")

    async def _resolve(self, target: Service) -> Service | FoundService:
        """Returns the daemon, or the unit or container, that has this name."""
        intent = self._engine.loop.state.desired.daemons.get(target.plain)
        is_local_daemon = target.plain in self._engine.daemons.names() or (intent is not None and intent.run)
        if is_local_daemon and target.kind == "daemon":
            return target

        try:
            service = await self._services.find(target)
        except UnknownService as error:
            if target.kind == "daemon":
                try:
                    self._daemons.check(target)
                except Refused as daemon_error:
                    # Prefer this message, which names the nodes that run the daemon.
                    raise Refused(
                        daemon_error.code, "; ".join([daemon_error.sentence, *error.notes])
                    ) from None
            raise
        daemon = self._services.daemon_of(service)
        return service if daemon is None else Service(daemon)
