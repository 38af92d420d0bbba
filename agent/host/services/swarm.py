"""Reads the tasks of Docker Swarm: those of all nodes on a manager, and on a worker those that have a container there."""

from __future__ import annotations

import logging
import signal
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from agent.core.reading import NEVER, Reading
from agent.host.services.container_exit_causes import ExitCauses
from agent.host.services.container_inspection import Container
from agent.host.services.container_state import container_health, error_cause, mapping, parse_time_ms
from agent.host.services.docker_api import DockerApi
from agent.host.services.service import Service, aged
from agent.host.services.swarm_slots import Task, TaskState, crashes, slot_row
from agent.process.event_log import wall_ms
from discovery.errors import Refused

logger = logging.getLogger(__name__)

TASK_NAME_LABEL = "com.docker.swarm.task.name"
ROLE_FRESH_S = 300.0
"""Interval of asking Docker for this host's role in a swarm. That request makes Docker run several programs."""
TASKS_TIMEOUT_S = 10.0
_CONTAINER_STATES: Mapping[str, TaskState] = {"running": "running", "failed": "crashed"}
_TASK_STATES: Mapping[str, TaskState] = {
    "new": "waiting",
    "pending": "waiting",
    "assigned": "waiting",
    "accepted": "waiting",
    "ready": "waiting",
    "preparing": "starting",
    "starting": "starting",
    "running": "running",
    "complete": "completed",
    "failed": "crashed",
    "rejected": "crashed",
}


class _CrashCount(NamedTuple):
    """Crashes of a slot. Swarm keeps only its last five tasks."""

    crashes: int = 0
    last_created_ms: int = 0


class Swarm:
    """Swarm services, as far as one Docker engine knows them."""

    def __init__(self, exit_causes: ExitCauses) -> None:
        self._exit_causes = exit_causes
        self.manager = Reading[list[Task] | None]("docker swarm", None)
        """Tasks of all nodes; None if this host is no manager."""
        self.log_containers: dict[str, str] = {}
        """Name of the container on this host that crashed last, by slot."""
        self._role_read_at = NEVER
        self._had_local_tasks = False
        self._counts: dict[str, _CrashCount] = {}

    async def rows(self, engine: DockerApi, listed: Sequence[tuple[Container, Service]]) -> list[Service]:
        """Returns a row for each slot that has a problem. `listed` holds all containers of the engine."""
        local = [_task_of_container(each, row) for each, row in listed if each.label(TASK_NAME_LABEL)]
        if local and not self._had_local_tasks:  # the host may just have joined a swarm
            self._role_read_at = NEVER
        self._had_local_tasks = bool(local)
        # A manager without a quorum takes long to say so, which must not delay every list of containers.
        wait_s = 0.0 if self.manager.reason else TASKS_TIMEOUT_S
        await self.manager.refresh(partial(self._read_manager, engine), wait_s)

        all_slots = _by_slot(self.manager.value or ())
        has_fresh_tasks = self.manager.value is not None and self.manager.ago_ms is None
        local_slots = {} if has_fresh_tasks else _by_slot(local)
        slots = all_slots | local_slots
        self._count_crashes(slots)
        crashed = _last_crashed(slots, {each.id: each for each, _ in listed})
        self.log_containers = {slot: container.name for slot, container in crashed.items()}
        rows = []
        for slot in slots:
            row = self._row(local_slots.get(slot), has_all_nodes=False)
            if row is None:
                row = self._row(all_slots.get(slot), has_all_nodes=True)
                row = row and aged(row, self.manager.ago_ms)
            if row is not None:
                rows.append(await self._with_log_line(row, crashed.get(slot)))
        return rows

    @staticmethod
    def without_task_failure(container: Container, row: Service) -> Service:
        """Shows a crashed task as stopped. Swarm keeps its container as history, and the slot reports the failure."""
        if row.state == "failed" and container.label(TASK_NAME_LABEL):
            return msgspec.structs.replace(row, state="stopped", bad=False)
        return row

    def _row(self, tasks: Sequence[Task] | None, *, has_all_nodes: bool) -> Service | None:
        if not tasks:
            return None
        return slot_row(tasks, self._counts[tasks[0].slot].crashes, wall_ms(), has_all_nodes=has_all_nodes)

    def _count_crashes(self, slots: Mapping[str, Sequence[Task]]) -> None:
        counts = {}
        for slot, tasks in slots.items():
            count = self._counts.get(slot, _CrashCount())
            for task in crashes(tasks):
                if task.created_ms > count.last_created_ms:
                    logger.debug("a task of the Swarm slot %s has crashed", slot)
                    count = _CrashCount(count.crashes + 1, task.created_ms)
            counts[slot] = count
        self._counts = counts

    async def _with_log_line(self, row: Service, crashed: Container | None) -> Service:
        # A program that was killed without warning had no time to log a cause.
        if crashed is None or crashed.state.get("ExitCode") == 128 + signal.SIGKILL:
            return row
        return msgspec.structs.replace(row, log_line=await self._exit_causes.cause_in_log(crashed))

    async def _read_manager(self, engine: DockerApi) -> None:
        was_manager = self.manager.value is not None
        if not was_manager and time.monotonic() - self._role_read_at < ROLE_FRESH_S:
            return
        if not was_manager and not await self._is_manager(engine):
            self.manager.succeed(None)
            return
        try:
            self.manager.succeed(await _read_tasks(engine))
        except Refused as error:
            if await self._is_manager(engine):
                self.manager.value = self.manager.value or []
                self.manager.fail(f"Swarm's services can't be read: {error}")
            else:
                logger.debug("this host is no longer a Swarm manager")
                self.manager.succeed(None)

    async def _is_manager(self, engine: DockerApi) -> bool:
        try:
            info = mapping(await engine.get("/info"))
        except Refused as error:  # a proxy of the socket may allow only requests for containers
            logger.debug("can't read the role in a swarm: %s", error)
            info = {}
        self._role_read_at = time.monotonic()
        return bool(mapping(info.get("Swarm")).get("ControlAvailable"))


def _by_slot(tasks: Iterable[Task]) -> dict[str, list[Task]]:
    slots: dict[str, list[Task]] = {}
    for task in sorted(tasks, key=lambda task: task.created_ms):
        slots.setdefault(task.slot, []).append(task)
    return slots


def _last_crashed(
    slots: Mapping[str, Sequence[Task]], containers: Mapping[str, Container]
) -> dict[str, Container]:
    """Returns the container on this host that crashed last, by slot. `containers` is keyed by id."""
    return {
        slot: containers[task.container_id]
        for slot, tasks in slots.items()
        for task in crashes(tasks)
        if task.container_id in containers
    }


def _task_of_container(container: Container, row: Service) -> Task:
    created_ms = parse_time_ms(container.details.get("Created")) or 0
    started_ms = parse_time_ms(container.state.get("StartedAt"))
    ended_ms = parse_time_ms(container.state.get("FinishedAt"))
    state = _CONTAINER_STATES.get(row.state, "stopped")
    reason = row.reason or ""
    _, health_problem = container_health(container.state) or (None, "")
    if state == "stopped" and started_ms is None:
        state = "waiting"
    elif state == "stopped" and health_problem:  # Swarm stops a task that is unhealthy
        state = "crashed"
        reason = health_problem
    elif state == "stopped" and container.state.get("ExitCode") == 0:
        state = "completed"
    slot = container.label(TASK_NAME_LABEL).rpartition(".")[0]
    return Task(slot, state, created_ms, ended_ms or started_ms or created_ms, reason, container.id)


async def _read_tasks(engine: DockerApi) -> list[Task]:
    """Returns the tasks of all nodes. Raises Refused unless the engine is a manager with a quorum."""
    services = map(mapping, await engine.get("/services") or ())
    names = {str(service.get("ID")): str(mapping(service.get("Spec")).get("Name")) for service in services}
    tasks = []
    for task in map(mapping, await engine.get("/tasks") or ()):
        name = names.get(str(task.get("ServiceID")))
        if name is not None:  # else the service is being removed
            tasks.append(_task_of_manager(name, task))
    return tasks


def _task_of_manager(service: str, task: Mapping[str, object]) -> Task:
    status = mapping(task.get("Status"))
    state = _TASK_STATES.get(str(status.get("State")), "stopped")
    error = error_cause(str(status.get("Err") or ""))
    has_ended = state in ("crashed", "completed")
    is_global = not task.get("Slot")
    if task.get("DesiredState") == "remove" or (task.get("DesiredState") == "shutdown" and not has_ended):
        state = "stopped"
    elif status.get("State") == "pending" and error:
        # A global service also gets a task for each node that can't run its image.
        state = "stopped" if is_global and "unsupported platform" in error else "unplaced"
    has_run = status.get("State") == "failed"
    return Task(
        slot=f"{service}.{task.get('NodeID') if is_global else task.get('Slot')}",
        state=state,
        created_ms=parse_time_ms(task.get("CreatedAt")) or 0,
        changed_ms=parse_time_ms(status.get("Timestamp")) or 0,
        reason=error.removeprefix("task: ") if has_run else f"can't start: {error}",
        container_id=str(mapping(status.get("ContainerStatus")).get("ContainerID") or ""),
    )
