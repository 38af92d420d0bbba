"""Starts, stops and restarts containers, and restarts the containers that share their namespaces."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from agent.host.services.containers.container_inspection import Container, inspect_all, inspect_container
from agent.host.services.containers.container_owner import find_managing_unit
from agent.host.services.containers.container_services import Containers
from agent.host.services.containers.container_state import container_state
from agent.host.services.containers.container_units import unit_will_restart
from agent.host.services.own_cgroup import own_containers
from agent.host.services.service import START_CHECK_S, VERB_STATES, Outcome
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

COMMAND_TIMEOUT_S = 20.0
"""Time to wait for a start, stop or restart. A slower command is reported as `accepted`, and continues."""
INSPECT_TIMEOUT_S = 5.0
"""Timeout for inspecting an engine's other containers, so that a hung container can't block a start or stop."""
DEPENDENTS_UNKNOWN = "containers that share its network or PID namespace could not be listed"


class ContainerControl:
    """Applies an operator's commands to containers. `control_unit(verb, unit)` applies one to a systemd unit."""

    def __init__(
        self, containers: Containers, node: str, control_unit: Callable[[str, str], Awaitable[Outcome]]
    ) -> None:
        self._containers = containers
        self._node = node
        self._control_unit = control_unit
        self._commands: dict[tuple[str, str], asyncio.Task[None]] = {}
        """Engine commands in flight, by container id and verb."""

    async def control(self, verb: str, name: str) -> Outcome:
        """Starts, stops or restarts a container, through its unit if it has one. Raises Refused if that fails."""
        container = (await self._containers.look_up(name)).required(f"{self._node}/{name}")
        return await self._control(verb, container)

    async def _control(self, verb: str, container: Container) -> Outcome:
        name = container.name
        check_not_own(container)
        if verb == "start" and container.paused:
            return await self._control_via_engine(verb, container)
        if verb == "start" and container_state(container.state)[0] == "running":
            return "done", "running", f"{name} is already running"

        others = await _inspect_others(container)
        unit = await find_managing_unit(container, others or ())
        logger.debug("%s %s through %s", verb, name, unit or container.engine.name)
        if unit is None:
            result, state, reason = await self._control_via_engine(verb, container)
        else:
            result, state, reason = await self._control_via_unit(verb, container, unit)
        if verb == "stop":
            self._containers.release(name)

        if others is None:
            warning = DEPENDENTS_UNKNOWN
        else:
            warning = await self._reconnect(
                container, container.dependents(others), has_started=state == "running"
            )
        if warning:
            summary = reason or f"{name} is {state}"
            reason = f"{summary}; {warning}"
        return result, state, reason

    async def managing_unit(self, name: str) -> str | None:
        """Returns the unit that manages a running container, or None."""
        container = await self._containers.find(name)
        if container is None or container.pid is None:
            return None
        return await find_managing_unit(container, await _inspect_others(container) or ())

    async def dependents_warning(self, verb: str, name: str) -> str:
        """Returns a warning if a command would affect containers that share this container's network or PID namespace.

        Returns an empty string if no other container is affected.
        """
        container = await self._containers.find(name)
        if container is None or (verb == "start" and container.pid is not None):
            return ""
        others = await _inspect_others(container)
        if others is None:
            return DEPENDENTS_UNKNOWN
        return self._lost_namespace_warning(name, container.dependents(others))

    async def _reconnect(
        self, container: Container, dependents: Sequence[Container], *, has_started: bool
    ) -> str:
        """Restarts the containers that shared a namespace of `container`, provided that `container` is running again.

        Returns a message about their state for the operator.
        """
        if not dependents:
            return ""
        others = await _inspect_others(container)
        current = {each.name: each for each in (dependents if others is None else others)}
        stranded = []
        notes = []
        for before in dependents:
            after = current.get(before.name)
            if after is None:  # removed, so only its unit can start it
                fix = f" (`qd start {self._node}/{before.unit}` starts it)" if before.unit else ""
                notes.append(f"{before.name} stopped too{fix}")
            elif after.pid not in (None, before.pid):
                continue  # its unit or engine has restarted it
            elif has_started:
                notes.append(await self._restart_dependent(after))
            else:
                stranded.append(before)
        if stranded:
            notes.append(self._lost_namespace_warning(container.name, stranded))
        return "; ".join(notes)

    async def _restart_dependent(self, container: Container) -> str:
        try:
            _, _, reason = await self._control("restart", container)
        except Refused as error:
            return error.sentence
        return f"restarted {container.name} too" + (f" ({reason})" if reason else "")

    def _lost_namespace_warning(self, name: str, dependents: Sequence[Container]) -> str:
        if not dependents:
            return ""
        names = ", ".join(each.name for each in dependents)
        namespaces = " or ".join(sorted({kind for each in dependents for kind in each.joined_namespaces}))
        targets = " ".join(f"{self._node}/{each.name}" for each in dependents)
        return f"{names} lost the {namespaces} of {name}; run `qd restart {targets}` once {name} runs again"

    async def _control_via_unit(self, verb: str, container: Container, unit: str) -> Outcome:
        if container.paused:  # Podman can't stop a paused container
            await container.engine.post(f"/containers/{container.id}/unpause")
        result, state, reason = await self._control_unit(verb, unit)
        reason = reason or f"{container.name} is {state}, through its unit {unit}"
        if verb == "stop":  # most units remove their container, so its name is unknown from now on
            reason += f"; `qd start {self._node}/{unit}` starts it"
        return result, state, reason

    async def _control_via_engine(self, verb: str, container: Container) -> Outcome:
        name = container.name
        state = container_state(container.state)[0]
        if verb == "stop" and state in ("stopped", "failed"):
            return "done", "stopped", f"{name} was not running"
        if verb == "stop" and state == "stopping":
            return "accepted", state, f"{name} is already stopping"

        note = await self._restart_note(container) if verb == "stop" else None
        command = self._send_once(verb, container)
        await asyncio.wait({command}, timeout=COMMAND_TIMEOUT_S)
        if not command.done():
            return "accepted", VERB_STATES[verb], f"{name}: {container.engine.name} is still working on it"
        await command
        if verb == "stop":
            return "done", "stopped", note
        return await self._check_started(verb, container)

    async def _restart_note(self, container: Container) -> str | None:
        """Returns a warning for the operator if systemd or a restart policy will start a stopped container again."""
        name = container.name
        unit = container.unit
        if unit and await unit_will_restart(container.engine, unit):
            return f"{name} is stopped, but {unit} starts it again; `qd stop {self._node}/{unit}` stops both"
        if container.policy != "always":
            return None
        when = "its host" if container.engine.is_podman else "Docker or its host"
        update = f"{container.engine.name} update --restart unless-stopped {name}"
        return f"{name} is stopped, but its restart policy `always` starts it again with {when}; `{update}` changes that"

    async def _check_started(self, verb: str, container: Container) -> Outcome:
        """Waits briefly after starting a container, and returns a `done` outcome with the container's state.

        Raises Refused with the code `failed` if the container has crashed or was removed in the meantime.
        """
        name = container.name
        started_ms = wall_ms()
        await asyncio.sleep(START_CHECK_S)
        current = await inspect_container(container.engine, container.id)
        if current is None:
            raise Refused(
                "failed",
                f"{name} did not {verb}: the container was removed; run the command or service that creates it",
            )
        state, reason, has_failed = container_state(current.state)
        crash = await self._containers.exit_causes.recent_crash(current, started_ms)
        if crash or has_failed:
            raise Refused(
                "failed",
                f"{name} did not {verb}: {crash or reason}; `qd logs {self._node}/{name}` shows its output",
            )
        return "done", state, None

    def _send_once(self, verb: str, container: Container) -> asyncio.Task[None]:
        """Sends a start, stop or restart to the container engine, and returns the request's task.

        If the same request is still in progress, returns its task instead. A repeated stop would send a second signal,
        which makes some programs exit without a clean shutdown.
        """
        key = (container.id, verb)
        if key not in self._commands:
            command = asyncio.get_running_loop().create_task(control_container(container, verb))
            command.add_done_callback(partial(self._forget_command, key))
            self._commands[key] = command
            self._containers.transitions[key] = VERB_STATES[verb]
        return self._commands[key]

    def _forget_command(self, key: tuple[str, str], command: asyncio.Task[None]) -> None:
        del self._commands[key]
        del self._containers.transitions[key]
        # A command that was reported as accepted is never awaited, so its error would be lost.
        if not command.cancelled() and command.exception() is not None:
            logger.debug("container %s: %s failed: %s", *key, type(command.exception()).__name__)


async def _inspect_others(container: Container) -> list[Container] | None:
    """Returns the other containers of the same engine; None if they can't be read."""
    try:
        async with asyncio.timeout(INSPECT_TIMEOUT_S):
            listed = await inspect_all(container.engine)
    except (Refused, Unreachable, TimeoutError) as error:
        logger.debug("%s: can't list containers: %r", container.engine.name, error)
        return None
    return [each for each in listed if each.id != container.id]


def check_not_own(container: Container) -> None:
    """Raises Refused `off_limits` if the agent itself runs in this container."""
    if container.id in own_containers():
        raise Refused("off_limits", f"{container.name} is the container in which the agent itself runs")


async def control_container(container: Container, verb: str) -> None:
    """Sends a command to the engine and waits until it is done, however long that takes."""
    check_not_own(container)
    if verb == "stop" and container.state.get("Status") == "stopping":
        return  # Podman is already stopping the container, and would send the signal again
    path = f"/containers/{container.id}"
    if container.paused:  # Podman can't stop a paused container
        await container.engine.post(f"{path}/unpause")
    if verb != "start" or not container.paused:
        await container.engine.post(f"{path}/{verb}")
