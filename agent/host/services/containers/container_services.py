"""Lists the Docker and Podman containers of this host, and finds them by name."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Collection, Set
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from agent.host.services.containers.compose import (
    all_dependencies,
    compose_files,
    start_orders,
    with_dependencies,
)
from agent.host.services.containers.container_ends import ExitTracker
from agent.host.services.containers.container_exit_causes import ExitCauses, is_unsettled
from agent.host.services.containers.container_inspection import (
    STORAGE_ID,
    Container,
    inspect_all,
    inspect_container,
)
from agent.host.services.containers.container_logs import read_container_log
from agent.host.services.containers.container_rows import ContainerDescriber, with_start_error
from agent.host.services.containers.container_units import (
    BootRules,
    has_program,
    is_asleep,
    read_boot_rules,
    running_engines,
    was_stopped_cleanly,
)
from agent.host.services.containers.docker_api import DockerApi
from agent.host.services.containers.engine_sockets import ANY_ENGINE, status_hint
from agent.host.services.expectations import Expectations
from agent.host.services.service import (
    ABRUPT_KILL_REASONS,
    Service,
    State,
    lookup_error,
    mark_stale,
    with_crash,
)
from agent.protocol.api.logs import SentLine
from agent.protocol.lists.listing import Report, UnreadSource
from agent.protocol.reading import NEVER, READ_TIMEOUT_S, Reading
from agent.system.files.path_calls import find_program
from discovery.errors import Refused, Unreachable
lazy from agent.host.services.containers.container_changes import ContainerChanges
lazy from agent.host.services.containers.container_expectations import ExpectedContainers
lazy from agent.host.services.containers.swarm import Swarm

logger = logging.getLogger(__name__)

LIST_TIMEOUT_S = 3.0
"""Timeout for listing containers or looking one up. After a timeout, the host's other services are still shown."""
LOGS_BUDGET_S = 2.0
"""Time after which a poll leaves the logs of further crashed containers to the next poll."""
OWNER_WAIT_S = 0.4
"""Timeout for listing containers when `qd du` looks up the owner of a path. Short, because alerts wait for it."""
NAMES_FRESH_S = 60.0
"""Time for which container names are cached for the process list."""


class _CachedContainer(NamedTuple):
    """Cached container from the last successful poll. `id` and `image` are empty for a Swarm service's replica."""

    id: str
    image: str
    row: Service
    storage_ids: tuple[str, ...]
    compose_files: tuple[str, ...] = ()


class LookupResult(NamedTuple):
    """Result of searching all container engines for a container name."""

    container: Container | None
    notes: list[str]
    """If no container was found: a message for each engine that could not be queried."""
    all_responded: bool
    """False if an engine is stopped or unresponsive, so the container may exist although it wasn't found."""
    has_engine: bool = True

    def required(self, name: str) -> Container:
        """Returns the container that was found, or raises Refused.

        The error code is `no_answer` if a container engine didn't respond, and `unknown` if no such container exists.
        """
        if self.container is not None:
            return self.container
        if not self.all_responded:
            raise lookup_error(name, self.notes)
        raise Refused("unknown", "; ".join([f"{name}: no such container", *self.notes]))


class Containers:
    """Lists, caches and looks up the containers of all engines that the agent's user may access."""

    def __init__(
        self,
        wanted_as: Callable[[], dict[str, str]],
        stopped_by: Callable[[str], str | None],
        ends: ExitTracker | None = None,
        expectations: Expectations | None = None,
    ) -> None:
        self._expectations = expectations or Expectations()
        self._expected: dict[Path, ExpectedContainers] = {}
        self._swarms: dict[Path, Swarm] = {}
        self._had_program: dict[Path, bool] = {}
        """True for each engine whose executable was found at its first response. An agent in a container finds none."""
        self._watched_ends = ends or ExitTracker()
        self._stopped_by = stopped_by
        self.exit_causes = ExitCauses(self._watched_ends, self._expectations)
        self._needs_polling = False
        """True if an engine didn't respond to the last poll, or a container has a health check or crashed recently."""
        self.images: dict[str, str] = {}
        """Image of each container as of the last poll, by container name."""
        self.compose_files: frozenset[str] = frozenset()
        """The Compose files and environment files of the containers as of the last poll."""
        self.publishing: list[Service] = []
        """The running containers that publish ports, as of the last poll."""
        self.names: dict[str, str] = {}
        """Name of each container as of the last poll, by container id."""
        self.docker_sockets: set[Path] = set()
        """The sockets at which Docker, not Podman, responded to the last poll."""
        self._discovery = Reading[list[UnreadSource]](ANY_ENGINE, [])
        """Result of engine discovery: an entry for each engine that is stopped or that the agent may not access."""
        self._engines: dict[Path, Reading[list[_CachedContainer]]] = {}
        self._unsettled_by_engine: dict[Path, set[str]] = {}
        self._changes: ContainerChanges | None = None
        self._listed_failures: list[Service] = []
        self._failed: list[Service] = []
        """Last result of `failed`. `_listed_failures` is newer if another caller has listed the containers since."""
        self.transitions: dict[tuple[str, str], State] = {}
        """State to show while a command of `ContainerControl` is in flight, by container id and verb."""
        self._describer = ContainerDescriber(wanted_as, stopped_by, self.transitions)

    @property
    def needs_polling(self) -> bool:
        """True if the containers must be polled again even without a start or exit, as when a grace period ends."""
        return self._needs_polling or self._has_grace_ended() or self._has_unreported_change()

    def _has_grace_ended(self) -> bool:
        return any(each.due_s <= time.monotonic() for each in self._expected.values())

    def release(self, name: str) -> None:
        """Stops expecting a container to run, because an operator has stopped it."""
        for expected in self._expected.values():
            expected.release(name)

    async def owner_of(self, path: str) -> str | None:
        """Returns the name of the container whose log, writable layer or anonymous volume is at a path, or None."""
        ids = set(STORAGE_ID.findall(path))
        if not ids:
            return None
        if time.monotonic() - self._discovery.tried_at >= LIST_TIMEOUT_S:
            await self.rows(OWNER_WAIT_S)
        listed = (each for reading in self._engines.values() for each in reading.value)
        return next((each.row.name for each in listed if not ids.isdisjoint(each.storage_ids)), None)

    @property
    def unsettled(self) -> set[str]:
        """Names of Podman containers whose exit is too recent to distinguish a crash from a requested stop."""
        return {name for names in self._unsettled_by_engine.values() for name in names}

    async def rows(self, wait_s: float | None = None) -> Report[Service]:
        """Lists all containers. For an engine that doesn't respond, returns its last known containers."""
        await self._poll_engines(wait_s or LIST_TIMEOUT_S)

        rows: dict[str, _CachedContainer] = {}
        self.names = {}
        for reading in self._engines.values():
            for each in reading.value:
                rows.setdefault(each.row.name, each._replace(row=mark_stale(each.row, reading.ago_ms)))
                if each.id:
                    self.names[each.id] = each.row.name
        self.images = {name: each.image for name, each in rows.items() if each.id}
        self.compose_files = frozenset(path for each in rows.values() for path in each.compose_files)
        self.publishing = [
            each.row for each in rows.values() if each.row.ports and each.row.state == "running"
        ]

        has_stale_engine = any(reading.ago_ms for reading in self._engines.values())
        has_health_status = any(each.row.health for each in rows.values())
        self._needs_polling = bool(self._discovery.reason) or has_stale_engine or has_health_status
        self.exit_causes.retain(self.names.keys())
        listed = [each.row for each in rows.values()]
        self._listed_failures = [
            row for row in listed if (row.bad or row.note) and row.name not in self.unsettled
        ]
        return Report(listed, unread=self.unread())

    def last_rows(self) -> list[Service]:
        """Returns the containers as they were last listed, without a request to an engine."""
        return [each.row for reading in self._engines.values() for each in reading.value]

    async def _poll_engines(self, wait_s: float) -> None:
        """Discovers the running engines, then refreshes the container list of every engine seen so far."""
        with self._discovery.attempt():
            engines, gaps, _ = await running_engines()
            self._discovery.succeed(gaps)
            running = {engine.socket: engine for engine in engines}
            for engine in engines:
                self._engines.setdefault(engine.socket, Reading(engine.name, []))
            refreshes = (
                reading.refresh(partial(self._read, socket, running.get(socket)), wait_s)
                for socket, reading in self._engines.items()
            )
            await asyncio.gather(*refreshes)

    async def _read(self, socket: Path, engine: DockerApi | None) -> None:
        """Reads the containers of the engine at `socket`. `engine` is None if that engine no longer runs."""
        reading = self._engines.get(socket)
        if reading is None:  # a concurrent poll has dropped the engine
            return
        self.docker_sockets.discard(socket)
        try:
            if engine is None:
                raise Unreachable(f"{reading.source}: it has stopped; {status_hint(socket)}")
            containers = await inspect_all(engine)
        except Unreachable as error:
            logger.debug("%s: can't list containers: %s", reading.source, error)
            if await self._handle_unreachable(socket, reading, error, has_socket=engine is not None):
                return
            raise

        self._watched_ends.mark_engine_up(socket)
        if not engine.is_libpod:
            self.docker_sockets.add(socket)
        if socket not in self._had_program:
            self._had_program[socket] = await has_program(engine.name)
        unsettled = {each.name for each in containers if await is_unsettled(each)}
        listed = await self._describe_all(engine, containers)
        self._unsettled_by_engine[socket] = unsettled - self._confirmed_failures(reading.value, containers)
        reading.succeed(listed)

    async def _handle_unreachable(
        self, socket: Path, reading: Reading[list[_CachedContainer]], error: Unreachable, *, has_socket: bool
    ) -> bool:
        """Records that an engine can't be reached. Returns True if it was uninstalled or stopped deliberately."""
        # An unreadable engine reports no stop, so its exited containers count as failed.
        self._unsettled_by_engine.pop(socket, None)
        # A timeout doesn't show that the engine has exited, but a refused connection does.
        if not has_socket or isinstance(error.__cause__, ConnectionRefusedError):
            self._watched_ends.mark_engine_down(socket)
            if await self._is_uninstalled(socket, has_socket=has_socket):
                self._drop_engine(socket)
                return True
        if has_socket and reading.read_at == NEVER:
            return False  # The socket may belong to an engine that systemd doesn't run.
        return await self._retire_engine(socket)

    def _confirmed_failures(self, previous: list[_CachedContainer], containers: list[Container]) -> set[str]:
        """Returns the names of containers whose exit counts as a failure without waiting for a late stop event.

        These containers had already failed at the previous poll, or were restarted automatically since then.
        """
        failed = {each.row.name for each in previous if each.row.bad} - self.unsettled
        restarts = {each.id: each.row.restarts or 0 for each in previous}
        # A container that crashes several times a second has always just exited, and would never settle.
        restarted = {each.name for each in containers if (each.restarts or 0) > restarts.get(each.id, inf)}
        return failed | restarted

    async def _is_uninstalled(self, socket: Path, *, has_socket: bool) -> bool:
        """Returns True if an engine that is down was uninstalled. Removing its package may leave the socket behind."""
        name = DockerApi(socket).name
        if await has_program(name):
            return False
        if self._had_program.get(socket, True):
            return True
        # The server program was never visible, so its absence proves nothing.
        return not has_socket and not await find_program(name)

    def _drop_engine(self, socket: Path) -> None:
        logger.debug("the engine at %s is not installed; dropping its containers", socket)
        self._engines.pop(socket, None)
        self._had_program.pop(socket, None)
        self._swarms.pop(socket, None)
        if socket in self._expected:
            self._expected.pop(socket).forget()

    async def _retire_engine(self, socket: Path) -> bool:
        """Handles an unreachable container engine that was stopped deliberately. Returns False if it wasn't.

        Such an engine is recorded as absent, which isn't a failure. Only its containers that had already failed stay
        listed.
        """
        reading = self._engines[socket]
        engine = DockerApi(socket)
        if await was_stopped_cleanly(engine):
            if not reading.is_absent:
                logger.debug("%s was stopped on request; keeping only its failed containers", engine.name)
            reading.value = [each for each in reading.value if each.row.bad]
            self._swarms.pop(socket, None)
            reading.fail(f"{engine.name} is stopped, so its containers are not shown", is_absent=True)
            return True
        return False

    def unread(self) -> list[UnreadSource]:
        """Returns an entry for each container engine that could not be read at the last poll."""
        engines = (each for reading in self._readings() for each in reading.unread())
        by_source = {each.source: each for each in (*self._discovery.unread(), *engines)}
        for gap in self._discovery.value:
            known = by_source.get(gap.source)
            if known is None or known.is_absent:
                # Several gaps can name no engine, so each of those gets its own key.
                by_source[gap.reason if gap.source == ANY_ENGINE else gap.source] = gap
            elif gap.is_denied:
                # Discovery explains the failure better: a socket in a private folder looks like a stopped engine.
                by_source[gap.source] = msgspec.structs.replace(known, reason=gap.reason)
        return list(by_source.values())

    def sources(self) -> list[str]:
        return [each.source for each in self._readings() if each.read_at != NEVER]

    def _readings(self) -> list[Reading[Any]]:
        managers = [swarm.manager for swarm in self._swarms.values() if swarm.manager.value is not None]
        return [*self._engines.values(), *managers]

    def log_container(self, slot: str) -> str | None:
        """Returns the name of the last crashed container of a Swarm replica such as `web.1`, or None."""
        names = (swarm.log_container(slot) for swarm in self._swarms.values())
        return next(filter(None, names), None)

    async def has_unresponsive_engine(self) -> bool:
        """Pings the container engines, and returns True if one fails to respond.

        A hung engine changes no file, so only a request detects it.
        """
        for socket, reading in list(self._engines.items()):
            engine = DockerApi(socket)
            if reading.reason:  # already known to be unreadable
                continue
            if is_asleep(engine):
                continue
            try:
                async with asyncio.timeout(LIST_TIMEOUT_S):
                    await engine.get("/containers/json", limit="1")
            except Refused, Unreachable, TimeoutError:
                logger.debug("%s didn't respond to a ping", engine.name)
                return True
        return False

    async def refresh_names(self, ids: Set[str]) -> list[UnreadSource]:
        """Refreshes the cache of container names by id, if it is stale or lacks one of `ids`.

        If an id is still unknown afterwards, returns the container engines that couldn't be read. Names are cached
        because an API request would start Podman's socket-activated service.
        """
        is_stale = time.monotonic() - self._discovery.tried_at >= NAMES_FRESH_S
        has_unknown_id = bool(ids - self.names.keys())
        if ids and (has_unknown_id or is_stale):
            await self.rows()
        return self.unread() if ids - self.names.keys() else []

    async def failed(self, *, force: bool = True, watched: Collection[Path] = ()) -> list[Service]:
        """Returns the containers that crashed, are unexpectedly down or unhealthy, or have a notice like "paused".

        Without `force`, the previous result is reused if the engines' lists show no change. `watched` has the
        sockets of the Podman engines whose starts and exits make the caller pass `force`.
        """
        if not (force or self._needs_inspection() or await self._may_have_changed(watched)):
            return self._failed
        await self.rows(READ_TIMEOUT_S + 1)
        if self._needs_inspection():
            self._changes = None  # the last list doesn't belong to this result
        self._failed = self._listed_failures
        return self._failed

    def _has_unreported_change(self) -> bool:
        """Returns True if a newer listing, as for a client, found failures that differ from the result of `failed`."""
        listed = {(row.name, row.reason) for row in self._listed_failures}
        return listed != {(row.name, row.reason) for row in self._failed}

    def _needs_inspection(self) -> bool:
        """Returns True if each container must be inspected, because the engines' lists may not show a change in failures."""
        is_stale = bool(self._discovery.reason) or any(reading.ago_ms for reading in self._readings())
        is_swarm_manager = any(swarm.manager.value is not None for swarm in self._swarms.values())
        return is_stale or is_swarm_manager or self._has_grace_ended() or self._has_unreported_change()

    async def _may_have_changed(self, watched: Collection[Path]) -> bool:
        self._changes = self._changes or ContainerChanges()
        rows = {
            socket: {each.id: each.row for each in reading.value} for socket, reading in self._engines.items()
        }
        return await self._changes.may_have_changed(rows, watched)

    async def _describe_all(self, engine: DockerApi, listed: list[Container]) -> list[_CachedContainer]:
        """Builds the service row of each inspected container of one engine."""
        units = {container.unit for container in listed if container.unit}
        may_start_at_boot = bool(units) or any(container.policy != "no" for container in listed)
        rules = await read_boot_rules(engine, units) if may_start_at_boot else BootRules(None)
        stopped = await asyncio.gather(*map(self.exit_causes.was_stopped, listed))
        crashes = await asyncio.gather(*map(self.exit_causes.recent_crash, listed))
        namespace_users = [container for container in listed if container.joined_namespaces]
        orders = start_orders(listed)

        described = []
        logs_deadline = time.monotonic() + LOGS_BUDGET_S
        for each, was_stopped, crash in zip(listed, stopped, crashes, strict=True):
            row = with_crash(self._describer.describe(each, rules, was_stopped), crash)
            row = self.exit_causes.with_repeated_crashes(each, row)
            dependents = tuple(other.name for other in each.dependents(namespace_users))
            row = msgspec.structs.replace(row, dependents=dependents, start_order=orders.get(each.id))
            row = await self._with_failure_details(each, row, may_read_log=time.monotonic() < logs_deadline)
            described.append((each, row))

        # Docker Swarm replicas (slots) get rows of their own, which report the failures of their containers.
        slots: list[Service] = []
        if not engine.is_podman:
            swarm = self._swarm_of(engine)
            slots = await swarm.rows(engine, described)
            described = [(each, swarm.without_task_failure(each, row)) for each, row in described]

        # Mark the containers that should be running, but aren't.
        rows = await self._expected_of(engine).apply(described, rules)
        rows = with_dependencies(rows, all_dependencies(listed, orders))
        containers = [
            _CachedContainer(each.id, each.image, row, each.storage_ids, compose_files(each))
            for each, row in zip(listed, rows, strict=True)
        ]
        # A Swarm replica has no container id, image or storage.
        return containers + [_CachedContainer("", "", row, ()) for row in slots]

    def _swarm_of(self, engine: DockerApi) -> Swarm:
        if engine.socket not in self._swarms:
            self._swarms[engine.socket] = Swarm(self.exit_causes)
        return self._swarms[engine.socket]

    def _expected_of(self, engine: DockerApi) -> ExpectedContainers:

        if engine.socket not in self._expected:
            self._expected[engine.socket] = ExpectedContainers(f"engine {engine.socket}", self._expectations)
        return self._expected[engine.socket]

    async def _with_failure_details(
        self, container: Container, row: Service, *, may_read_log: bool
    ) -> Service:
        """Returns a container's row with details of any failure: the start error, or an explanatory log line.

        A container without a restart policy is flagged `one_off`, which suppresses alerts. The flag is cleared if the
        failed container appears to be a permanent service.
        """
        error = await self.exit_causes.start_error(container) if row.wanted_as is None else None
        if error is not None and not self._stopped_by(row.name):
            return with_start_error(row, error)

        if row.one_off and row.state == "failed":
            is_established = self._expected_of(container.engine).is_established(row.name)
            if not await self._watched_ends.should_alert(container, is_established=is_established):
                return row
            row = msgspec.structs.replace(row, one_off=False)
        if row.state == "failed":
            self._watched_ends.record_alert(container)

        if row.health == "unhealthy":  # the reason already quotes the health check
            return row
        # A program that was killed without warning had no time to log a cause.
        if row.bad and row.reason and not row.reason.endswith(ABRUPT_KILL_REASONS):
            log_line = await self.exit_causes.cause_in_log(container, may_read=may_read_log)
            return msgspec.structs.replace(row, log_line=log_line)
        return row

    async def find(self, name: str) -> Container | None:
        """Finds a container by name in any engine that responds."""
        return (await self.look_up(name)).container

    async def look_up(
        self, name: str, timeout_s: float = LIST_TIMEOUT_S, *, first_start: bool = False
    ) -> LookupResult:
        """Searches all engines for a container name, with a timeout of `timeout_s` per engine.

        With `first_start`, the request may socket-activate a Docker that hasn't run since the boot.
        """
        try:
            engines, gaps, all_responded = await running_engines(first_start=first_start)
        except OSError as error:
            logger.debug("can't find the container engines: %s", type(error).__name__)
            return LookupResult(None, [str(error)], all_responded=False)

        notes = [gap.reason for gap in gaps]
        uninstalled_count = 0
        for engine in engines:
            try:
                async with asyncio.timeout(timeout_s):
                    container = await inspect_container(engine, name)
            except (Refused, Unreachable) as error:
                logger.debug("%s: can't look up a container: %s", engine.name, type(error).__name__)
                is_down = isinstance(error.__cause__, ConnectionRefusedError)
                if is_down and await self._is_uninstalled(engine.socket, has_socket=True):
                    uninstalled_count += 1
                    continue
                if not isinstance(error, Refused):
                    all_responded = False
                notes.append(str(error))
            except TimeoutError:
                logger.debug("%s: looking up a container timed out", engine.name)
                all_responded = False
                notes.append(f"{engine.name}: no answer within {timeout_s:g} s; {status_hint(engine.socket)}")
            else:
                # The engine also matches id prefixes, so compare the name.
                if container is not None and container.name == name:
                    return LookupResult(container, [], all_responded=True)
        return LookupResult(None, notes, all_responded, has_engine=len(engines) > uninstalled_count)

    async def read_log(
        self, name: str, limit: int, follow: bool, since_ms: int | None = None
    ) -> AsyncIterator[SentLine]:
        """Yields the log lines of a container, oldest first."""
        container = (await self.look_up(name)).required(name)
        async for line in read_container_log(container, self.find, limit, follow, since_ms):
            yield line
