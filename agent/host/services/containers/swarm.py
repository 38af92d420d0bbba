"""Monitors the services of Docker Swarm.

A *slot* is one replica of a service, and a *task* is one attempt to run a slot. A manager node reads the tasks of all
nodes. A worker node reads only the tasks whose containers are on its own host.
"""

import logging
import signal
import time
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from agent.host.services.containers.container_exit_causes import ExitCauses
from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.container_state import (
    container_health,
    error_cause,
    mapping,
    parse_time_ms,
)
from agent.host.services.containers.docker_api import DockerApi
from agent.host.services.containers.swarm_slots import Task, TaskState, crashes, slot_row
from agent.host.services.service import Service, mark_stale
from agent.protocol.reading import NEVER, Reading
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused

logger = logging.getLogger(__name__)

TASK_NAME_LABEL = "com.docker.swarm.task.name"
ROLE_FRESH_S = 300.0
"""Time for which this host's Swarm role is cached. Each request for the role makes Docker run several programs."""
TASKS_TIMEOUT_S = 10.0
RECOVERY_SHOWN_S = 600.0
"""Time for which a recovered replica stays listed. Otherwise its alert would report the service as removed."""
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
    """Running total of a replica's crashes. Counted here, because Swarm retains only the last five tasks."""

    crashes: int = 0
    last_created_ms: int = 0


class Swarm:
    """Tracks the crashes and failures of the Swarm services that one Docker engine reports."""

    def __init__(self, exit_causes: ExitCauses) -> None:
        self._exit_causes = exit_causes
        self.manager = Reading[list[Task] | None]("docker swarm", None)
        """Tasks of all nodes; None if this host isn't a Swarm manager."""
        self._last_crashed: dict[str, Container] = {}
        self._role_read_at = NEVER
        self._had_local_tasks = False
        self._problem_at: dict[str, float] = {}
        self._counts: dict[str, _CrashCount] = {}

    async def rows(self, engine: DockerApi, listed: Sequence[tuple[Container, Service]]) -> list[Service]:
        """Returns a row for each Swarm replica with a recent problem. `listed` has all containers of the engine."""
        local = [_task_of_container(each, row) for each, row in listed if each.label(TASK_NAME_LABEL)]
        if local and not self._had_local_tasks:  # the host may just have joined a swarm
            self._role_read_at = NEVER
        self._had_local_tasks = bool(local)
        # A manager without a quorum responds slowly, which must not delay every list of containers.
        wait_s = 0.0 if self.manager.reason else TASKS_TIMEOUT_S
        await self.manager.refresh(partial(self._read_manager, engine), wait_s)

        all_slots = _by_slot(self.manager.value or ())
        has_fresh_tasks = self.manager.value is not None and self.manager.ago_ms is None
        local_slots = {} if has_fresh_tasks else _by_slot(local)
        slots = all_slots | local_slots
        self._count_crashes(slots)
        self._last_crashed = _last_crashed(slots, {each.id: each for each, _ in listed})
        rows = [self._row(local_slots.get(slot, ()), all_slots.get(slot, ())) for slot in slots]
        return [await self._with_log_line(row) for row in self._with_recent_problems(rows)]

    def log_container(self, slot: str) -> str | None:
        """Returns the name of the last crashed container of a Swarm replica such as `web.1`, to read its log.

        Returns None if there is no such replica. Raises Refused `unsupported` if it hasn't crashed on this host.
        """
        if slot in self._last_crashed:
            return self._last_crashed[slot].name
        if slot not in self._counts:
            return None
        service = slot.rpartition(".")[0]
        raise Refused(
            "unsupported",
            f"{slot}: no crashed task on this host; on a Swarm manager, run "
            f"`docker service ps --no-trunc {service}` or `docker service logs {service}`",
        )

    @staticmethod
    def without_task_failure(container: Container, row: Service) -> Service:
        """Marks the container of a crashed Swarm task as stopped, because the replica's own row reports the failure."""
        if row.state == "failed" and container.label(TASK_NAME_LABEL):
            return msgspec.structs.replace(row, state="stopped", bad=False)
        return row

    def _row(self, local: Sequence[Task], manager_tasks: Sequence[Task]) -> Service:
        """Builds a Swarm replica's row from its tasks, as seen on this host (`local`) and by the Swarm manager.

        A problem that is seen locally takes precedence, because the manager's data may be stale.
        """
        crash_count = self._counts[(local or manager_tasks)[0].slot].crashes
        if local:
            row = slot_row(local, crash_count, wall_ms(), has_all_nodes=False)
            if row.bad or not manager_tasks:
                return row
        return mark_stale(
            slot_row(manager_tasks, crash_count, wall_ms(), has_all_nodes=True), self.manager.ago_ms
        )

    def _with_recent_problems(self, rows: Sequence[Service]) -> list[Service]:
        """Returns the rows that have a problem, or had one within RECOVERY_SHOWN_S."""
        now_s = time.monotonic()
        self._problem_at = {
            slot: at_s for slot, at_s in self._problem_at.items() if now_s - at_s < RECOVERY_SHOWN_S
        }
        self._problem_at |= {row.name: now_s for row in rows if row.bad}
        return [row for row in rows if row.name in self._problem_at]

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

    async def _with_log_line(self, row: Service) -> Service:
        crashed = self._last_crashed.get(row.name)
        # A program that was killed without warning had no time to log a cause.
        if not row.bad or crashed is None or crashed.state.get("ExitCode") == 128 + signal.SIGKILL:
            return row
        return msgspec.structs.replace(row, log_line=await self._exit_causes.cause_in_log(crashed))

    async def _read_manager(self, engine: DockerApi) -> None:
        """Updates `manager` with the tasks of all nodes, or with None if this host isn't a Swarm manager."""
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
                logger.debug("can't read Swarm's services: %s", error.code)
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
    """Returns the last crashed container on this host for each Swarm replica. `containers` is keyed by id."""
    last_crashed = {}
    for slot, tasks in slots.items():
        for task in crashes(tasks):
            if task.container_id in containers:
                last_crashed[slot] = containers[task.container_id]
    return last_crashed


def _task_of_container(container: Container, row: Service) -> Task:
    """Derives a Swarm task from its container on this host."""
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
    services = await engine.get("/services") or ()
    by_service: dict[object, list[Mapping[str, object]]] = {}
    for task in map(mapping, await engine.get("/tasks") or ()):
        by_service.setdefault(task.get("ServiceID"), []).append(task)
    tasks = []
    for service in map(mapping, services):
        spec = mapping(service.get("Spec"))
        for task in _without_retired_slots(spec, by_service.get(service.get("ID"), [])):
            tasks.append(_parse_task(str(spec.get("Name")), task))
    return tasks


def _without_retired_slots(
    spec: Mapping[str, object], tasks: Sequence[Mapping[str, object]]
) -> Sequence[Mapping[str, object]]:
    """Returns a Swarm service's tasks, without those of replicas that were removed by scaling down.

    Swarm still lists the old tasks of such replicas.
    """
    replicas = mapping(mapping(spec.get("Mode")).get("Replicated")).get("Replicas")
    live_slots = {task.get("Slot") for task in tasks if task.get("DesiredState") in ("ready", "running")}
    if not isinstance(replicas, int) or len(live_slots) < replicas:
        return tasks
    return [task for task in tasks if task.get("Slot") in live_slots]


def _parse_task(service: str, task: Mapping[str, object]) -> Task:
    """Parses one entry of a Swarm manager's `/tasks` response. A task is one attempt to run a replica.

    Replicas are named `SERVICE.NUMBER`. A global service has one unnumbered replica per node, named `SERVICE.NODE_ID`.
    """
    status = mapping(task.get("Status"))
    state = _TASK_STATES.get(str(status.get("State")), "stopped")
    error = error_cause(str(status.get("Err") or ""))
    has_ended = state in ("crashed", "completed")
    is_global = not task.get("Slot")
    # Swarm is ending the task on purpose. A task that has already crashed or completed is also marked
    # `shutdown`, and keeps its state.
    if task.get("DesiredState") == "remove" or (task.get("DesiredState") == "shutdown" and not has_ended):
        state = "stopped"
    elif status.get("State") == "pending" and error:
        # A global service also gets a task for each node that can't run its image.
        state = "stopped" if is_global and "unsupported platform" in error else "unplaced"
    has_run = status.get("State") == "failed"  # In other states, an error means that the task never started.
    return Task(
        slot=f"{service}.{task.get('NodeID') if is_global else task.get('Slot')}",
        state=state,
        created_ms=parse_time_ms(task.get("CreatedAt")) or 0,
        changed_ms=parse_time_ms(status.get("Timestamp")) or 0,
        reason=error.removeprefix("task: ") if has_run else f"can't start: {error}",
        container_id=str(mapping(status.get("ContainerStatus")).get("ContainerID") or ""),
    )
