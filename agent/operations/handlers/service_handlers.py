"""Handles ops on services and processes. A daemon takes precedence over a unit or container of the same name."""

import os
from dataclasses import dataclass

from agent.host.services.host_services import HostServices
from agent.host.services.service import FoundService
from agent.host.services.service_lookup import UnknownService
from agent.host.services.systemd.unit_control import has_failed_reload
from agent.mesh.access.op_interfaces import ApplyResult
from agent.operations.handlers.daemon_handlers import DaemonHandlers
from agent.operations.handlers.op_handlers import Handler
from agent.programs.engine import Engine
from agent.protocol.ops.message import UNIT_VERBS, Op
from agent.protocol.ops.op_args import Service, StopProcess, Unit
from discovery.errors import Refused
lazy from agent.host.services.stop_process import open_process, stop_process


@dataclass
class ServiceHandlers:
    """Resolves an op's target to a daemon, unit, container or process, and applies the op."""

    daemons: DaemonHandlers
    engine: Engine
    services: HostServices

    def handlers(self) -> dict[str, Handler]:
        return {
            **dict.fromkeys(("start", "stop", "restart"), Handler(self._apply, prepare=self._check_target)),
            **dict.fromkeys(UNIT_VERBS, Handler(self._apply_to_unit, prepare=self._check_unit)),
            "stop_process": Handler(self._stop_process, self._check_process),
        }

    def _check_process(self, op: Op) -> None:
        os.close(open_process(op.args_as(StopProcess), self.services.node))

    async def _stop_process(self, op: Op, by: str) -> ApplyResult:
        return ApplyResult(*await stop_process(op.args_as(StopProcess), self.services.node))

    async def _find_unit(self, op: Op) -> FoundService:
        service = await self.services.find_any(Service(op.args_as(Unit).name))
        if service.kind != "unit":
            problem = f"{service.title} is a {service.kind}, and `qd {op.verb}` acts only on systemd units"
            raise Refused("unsupported", f"{problem}; use `qd start`, `qd stop` or `qd restart`")
        return service

    async def _check_unit(self, op: Op, content: bytes | None) -> None:
        await self.services.check(op.verb, await self._find_unit(op))

    async def _apply_to_unit(self, op: Op, by: str) -> ApplyResult:
        return await self._apply_on_host(op, await self._find_unit(op))

    async def _check_target(self, op: Op, content: bytes | None) -> None:
        """Raises Refused if the op's service doesn't exist on this node, or is protected from the op."""
        target = await self._resolve(op.args_as(Service))
        if isinstance(target, FoundService):
            await self.services.check(op.verb, target)
        else:
            self.daemons.check(target)

    async def _apply(self, op: Op, by: str) -> ApplyResult:
        """Starts, stops or restarts the op's service. Waiting for a slow systemd unit doesn't block other ops."""
        target = await self._resolve(op.args_as(Service))
        if isinstance(target, FoundService):
            await self._retry_failed_reload(op, target)
            return await self._apply_on_host(op, target)
        adopted = self.engine.adoption.of(target.plain)
        warning = ""
        if adopted is not None:
            kind, name = adopted.name_on_host
            service = FoundService("unit" if kind == "unit" else "container", name)
            await self._retry_failed_reload(op, service)
            if op.verb != "stop" and adopted.waits_for_timer:
                # Starting a timer's unit directly runs its job once, outside the schedule.
                return await self._apply_on_host(op, service)
            if service.kind == "container":
                containers = self.services.container_control
                warning = await containers.dependents_warning(op.verb, name)
                # A daemon's stop and start would strand the dependents, and a unit would remove the container in between.
                if op.verb == "restart" and (warning or await containers.managing_unit(name)):
                    return await self._apply_on_host(op, service)
        if op.verb != "stop":
            self.engine.adoption.allow_start(target.plain)

        async with self.engine.op_lock:
            self.daemons.check(target)
            applied = await self.daemons.apply(op, target, by)
        if warning:
            return applied._replace(reason=f"{applied.reason}; {warning}")
        return applied

    async def _retry_failed_reload(self, op: Op, service: FoundService) -> None:
        """Before a restart, reloads a unit whose last reload failed. Raises Refused if that fails again.

        The unit still runs with its old configuration, and only a reload tests the one on disk without an outage.
        """
        if op.verb != "restart" or service.kind != "unit" or not await has_failed_reload(service.name):
            return
        try:
            result, _, reason = await self.services.control("reload", service)
        except Refused as error:
            result, reason = "failed", error.sentence
        if result != "done":
            target = f"{self.services.node}/{service.name}"
            fix = f"Fix its configuration, or run `qd stop {target}` and `qd start {target}`"
            raise Refused("reload_failed", f"not restarted, because it may not start again: {reason}. {fix}")

    async def _apply_on_host(self, op: Op, target: FoundService) -> ApplyResult:
        result, state, reason = await self.services.control(op.verb, target)
        return ApplyResult(result, state, reason or f"{target.title} is {state}")

    async def _resolve(self, target: Service) -> Service | FoundService:
        """Returns the daemon, or the unit or container, that has this name."""
        intent = self.engine.loop.state.desired.daemons.get(target.plain)
        is_local_daemon = target.plain in self.engine.daemons.names() or (intent is not None and intent.run)
        if is_local_daemon and target.kind == "daemon":
            return target

        try:
            service = await self.services.find(target)
        except UnknownService as error:
            if target.kind == "daemon":
                try:
                    self.daemons.check(target)
                except Refused as daemon_error:
                    # Prefer this message, which names the nodes that run the daemon.
                    raise Refused(
                        daemon_error.code, "; ".join([daemon_error.sentence, *error.notes])
                    ) from None
            raise
        daemon = self.services.daemon_of(service)
        return service if daemon is None else Service(daemon)
