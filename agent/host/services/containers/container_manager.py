"""Starts, stops and observes adopted containers: existing Docker or Podman containers that the spec manages."""

import asyncio
import logging
import time
from collections.abc import Sequence

from agent.host.services.adoption_rules import ObservedState
from agent.host.services.containers.container_control import control_container
from agent.host.services.containers.container_inspection import Container, age_ms
from agent.host.services.containers.container_services import Containers
from agent.host.services.containers.container_state import (
    SECOND_CLEANUP_MS,
    EndEvent,
    container_health,
    container_state,
    end_event,
    ended_on_request,
    is_podman_exit_pending,
    mapping,
    parse_time_ms,
)
from agent.host.services.containers.container_units import (
    ended_with_engine,
    is_engine_stopping,
    running_engines,
)
from agent.host.services.containers.docker_api import RESPONSE_TIMEOUT_S, DockerApi
from agent.host.services.manager_watch import ManagerWatch
from agent.host.services.service import State
from agent.system.runtime.event_log import wall_ms
from discovery.bounded_dict import BoundedDict
from discovery.error_log import log_gathered_errors
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

EVENTS_MAX = 8
"""Number of recent kill, stop and cleanup events that are retained for each container."""


class ContainerManager(ManagerWatch):
    """`ServiceManager` for Docker and Podman containers, driven by the engines' event streams."""

    def __init__(self, containers: Containers) -> None:
        super().__init__()
        self._containers = containers
        self._end_events = BoundedDict[str, list[EndEvent]]()

    async def _receive_changes(self) -> None:
        engines = (await running_engines(first_start=True)).engines
        if not engines:
            return
        tasks = [asyncio.get_running_loop().create_task(self._receive_events(engine)) for engine in engines]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
            log_gathered_errors(logger, "container events", results)

    async def _receive_events(self, engine: DockerApi) -> None:
        asyncio.get_running_loop().call_soon(self._notify_all)
        async for event in engine.events(since_s=int(time.time()), type=["container"]):
            attributes = mapping(mapping(event.get("Actor")).get("Attributes"))
            name = str(attributes.get("name"))
            if name not in self._callbacks:
                continue
            end = end_event(event, wall_ms())
            if end is not None:
                logger.debug("container %s: %s event", name, end.action)
                self._end_events[name] = [*self._end_events.get(name, ()), end][-EVENTS_MAX:]
                if end.action == "cleanup":
                    # After a crash no second cleanup follows, so no event would trigger the next observation.
                    delay_s = SECOND_CLEANUP_MS / 1000
                    asyncio.get_running_loop().call_later(delay_s, self._notify, name)
            self._callbacks[name]()

    async def _find(self, name: str) -> Container | None:
        """Finds a container by name. Raises Unreachable if an engine that may have the container doesn't respond."""
        lookup = await self._containers.look_up(name, RESPONSE_TIMEOUT_S, first_start=True)
        if lookup.container is None and not (lookup.all_responded and lookup.has_engine):
            raise Unreachable("; ".join(lookup.notes) or "this host has no container engine")
        return lookup.container

    async def observe(self, name: str) -> ObservedState:
        """Inspects a container, and returns its state.

        The exit status alone doesn't distinguish a crash from a stop, so the state of an exited container is
        corrected by the cause of the exit.
        """
        container = await self._find(name)
        if container is None:
            return ObservedState(exists=False)
        state, reason, has_failed = container_state(container.state)
        has_exited = state in ("failed", "stopped")
        stopped_on_request, is_exit_cause_pending = await self._classify_exit(name, container, state)

        ended_at = str(container.state.get("FinishedAt") or "")
        # An unknown exit time becomes 0, which never counts as an exit caused by the engine.
        if has_exited and await ended_with_engine(container.engine, parse_time_ms(ended_at) or 0):
            # Docker stops its containers when it shuts down, but that is no request to keep them down.
            state = "failed"
            reason = "its container engine was stopped"
            has_failed = True
            stopped_on_request = False
        elif is_exit_cause_pending:
            state = "stopping"  # Report no crash while the engine may still report a stop request.
        elif stopped_on_request and state == "failed":
            state = "stopped"  # `docker stop` often results in a non-zero exit status.
        return ObservedState(
            exists=True,
            state=state,
            reason=reason or "",
            pid=container.pid,
            since_ms=age_ms(container.state.get("StartedAt" if state == "running" else "FinishedAt")),
            restarts=container.restarts or 0,
            restart_expected=is_exit_cause_pending or state == "restarting",
            clean=stopped_on_request or not has_failed,
            health=container_health(container.state) if state == "running" else None,
            paused=container.paused,
            ended_at=ended_at,
        )

    async def _classify_exit(self, name: str, container: Container, state: State) -> tuple[bool, bool]:
        """Returns (was stopped on request, cause is still unknown) for a container. Both are False unless it has exited."""
        if state not in ("failed", "stopped"):
            return False, False
        # Podman 5 records a stop only in a flag. The other engines send events.
        if state == "failed" and await self._containers.exit_causes.has_podman_stopped(container):
            return True, False

        # The request above can take seconds on a busy host, so the events are read after it.
        events = self._end_events.get(name, ())
        if ended_on_request(container.details, events):
            return True, False
        # Right after an exit, Podman's events don't yet distinguish a stop from a crash.
        if state == "failed" and container.engine.is_libpod:
            return False, is_podman_exit_pending(container.state, events, wall_ms())
        return False, False

    def _notify(self, name: str) -> None:
        callback = self._callbacks.get(name)
        if callback is not None:
            callback()

    async def _control(self, name: str, verb: str) -> None:
        container = await self._find(name)
        if container is None:
            raise Refused("unknown", f"{name}: no such container")
        if verb == "start" and await is_engine_stopping(container.engine):
            raise Unreachable(f"{container.engine.name} is being stopped")
        await control_container(container, verb)

    async def start(self, name: str, triggers: Sequence[str] = ()) -> None:
        await self._control(name, "start")

    async def stop(self, name: str) -> Sequence[str]:
        await self._control(name, "stop")
        return ()

    async def kill(self, name: str) -> None:
        await self._control(name, "kill")
