"""Finds failed units, containers and guests outside the spec. They appear in `qd failures` and the node's status.

The services are polled after one has started or stopped, when a client requests the list, and periodically, because some
failures cause no event.
"""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypedDict

import msgspec

from agent.host.services.containers.engine_sockets import (
    FOLDERS,
    UNUSABLE_DOCKER_HOST,
    engine_name,
    find_engines,
)
from agent.host.services.host_services import HostServices
from agent.host.services.service import FoundService, Service, is_only_noted
from agent.host.services.service_events import ServiceEvents
from agent.host.services.systemd.systemd_dbus import Bus, runtime_folder
from agent.host.services.systemd.systemd_services import NO_SYSTEMD
from agent.host.services.systemd.unit_crashes import unit_folders, units_changed_ns
from agent.host.sysfs import sorted_glob
from agent.protocol.lists.listing import Report, UnreadSource
from agent.protocol.reading import unread_if_stuck
from agent.system.files.path_calls import call_on_path
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.ticker import is_node_quiet
from discovery.error_log import log_and_ignore
from discovery.topic import Topic

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 10.0
CONTAINERS_INTERVAL_S = 30.0
"""Interval of polling container engines, and everything on a quiet node. Only a poll detects a hung engine."""
UNITS_INTERVAL_S = 60.0
"""Interval of polling systemd while no unit starts or stops. Only a poll detects a failed timer or socket."""
UNSETTLED_S = 1.0
"""Delay before Podman's containers are read again, while it is too early to tell whether one has failed."""
STUCK_S = 180.0
"""Time without a completed poll after which the services are reported as unmonitored."""
FRESH_S = 2.0
"""Time for which the result of a poll for failed services is reused."""
REQUEST_TIMEOUT_S = 0.5
"""Time that a client's request waits for a new poll before the previous result is returned."""
FIRST_POLL_TIMEOUT_S = 3.0
"""Time that a request waits for the first poll after the agent's start."""
PODMAN_EXITS = Path("/run/libpod/exits")
PODMAN_CONTAINERS = Path("/run/containers/storage")
MUST_REREAD = -1
"""Placeholder for a change time. It equals no real timestamp, so the next poll reads the services again."""


class ServiceFailure(TypedDict):
    """The row of `qd failures` for a failed unit or container, without the keys that name the node."""

    at_ms: int
    age_ms: int | None
    source: str
    action: None
    target: str
    reason: str
    retry_after_ms: None
    until_ms: None
    from_replica: None


class _Stamps(NamedTuple):
    """The times at which a unit and a Podman container last started or stopped; None if unknown."""

    units_ns: int | None = None
    podman_ns: int | None = None
    podman_sockets: Sequence[Path] = ()
    """The engines that `podman_ns` covers."""
    has_other_engine: bool = True


class FailedServices:
    """Failed units and containers of one host.

    `is_reporter()` is False while another node of the mesh reports this host. `on_change` is called with the (kind, name)
    of all failed services whenever that set changes.
    """

    def __init__(
        self,
        host_services: HostServices,
        *,
        is_reporter: Callable[[], bool],
        on_change: Callable[[Sequence[tuple[str, str]]], None],
    ) -> None:
        self._host_services = host_services
        self.is_reporter = is_reporter
        self._on_change = on_change
        self._lock = asyncio.Lock()
        self._events = ServiceEvents()
        self._has_unit_events = False
        self._requested_poll: asyncio.Task[None] | None = None
        self._checked_at = float("-inf")
        self._containers_changed_ns: int | None = MUST_REREAD
        self._containers_at = float("-inf")
        self._pinged_at = float("-inf")
        self._containers: list[Service] = []
        self._units_changed_ns: int | None = None
        self._units_at = float("-inf")
        self._units: list[Service] = []
        self._services: Sequence[Service] | None = None
        self._failed: dict[tuple[str, str], ServiceFailure] = {}
        self.polled: Topic[[Sequence[ServiceFailure]]] = Topic()
        """Publishes the failed services after each poll. The reasons omit a timer's status, which changes with time."""

    async def run(self) -> None:
        """Polls for failed services as long as the node runs."""
        containers = self._host_services.containers
        while True:
            has_failed_container = any(not row.one_off and not is_only_noted(row) for row in self._containers)
            await self.check(force=has_failed_container)
            self._events.follow_docker(containers.docker_sockets)
            if containers.unsettled:
                asyncio.get_running_loop().call_later(UNSETTLED_S, self._events.add, "container")
            await self._host_services.update_port_owners(
                (self._units_changed_ns, self._containers_changed_ns)
            )
            await self._events.wait(self._interval_s())

    async def close(self) -> None:
        await self._events.close()

    def _interval_s(self) -> float:
        """Returns the time until the next poll, which is longer while only an event can change the result."""
        services = self._host_services
        needs_polls = self._failed or services.has_guests or services.are_units_due or self._has_gap()
        may_rest = is_node_quiet() and self._has_unit_events and not needs_polls
        return CONTAINERS_INTERVAL_S if may_rest else POLL_INTERVAL_S

    def _has_gap(self) -> bool:
        return any(not each.is_absent for each in self._host_services.unread(None))

    def _is_due(self, polled_at: float, every_s: float) -> bool:
        """Returns True if waiting for the next poll would stretch the interval `every_s`."""
        return time.monotonic() + self._interval_s() - FRESH_S > polled_at + every_s

    async def services(self) -> Report[Service]:
        """Returns the failed services as of the last poll. Waits for the first poll: an empty list would resolve alerts."""
        if self._services is None:
            await self.request_poll(FIRST_POLL_TIMEOUT_S)
        return Report(self._services or (), unread=self.unread())

    def unread(self) -> list[UnreadSource]:
        """Returns the systemd instances and container engines that didn't respond to the last poll."""
        if self._services is None:
            return [UnreadSource("services", "its services are still being read; try again")]
        return self._host_services.unread() if self.is_reporter() else []

    async def rows(self, *, brief: bool = False) -> list[ServiceFailure]:
        """Returns a `qd failures` row for each failed service, oldest first. With `brief`, reuses the last poll."""
        if not brief or self._services is None:
            await self.request_poll(REQUEST_TIMEOUT_S)
        now_ms = wall_ms()
        rows: list[ServiceFailure] = [
            {**row, "age_ms": max(0, now_ms - row["at_ms"])} for row in self._failed.values()
        ]
        return sorted(rows, key=lambda row: row["at_ms"])

    def unit_names(self) -> dict[str, str]:
        """Maps each failed unit to its name in alerts, latest failure first. A unit in the spec has its daemon's name."""
        units = sorted((row for row in self._units if row.bad), key=lambda row: row.since_ms or 0)
        return {
            row.name: self._host_services.daemon_of(FoundService("unit", row.name)) or row.name
            for row in units
        }

    async def request_poll(self, wait_s: float) -> None:
        """Starts a poll for failed services and waits up to `wait_s`. A slower poll continues in the background."""
        if self._requested_poll is None or self._requested_poll.done():
            self._requested_poll = asyncio.create_task(self.check(force=True))
        await asyncio.wait([self._requested_poll], timeout=wait_s)

    def invalidate(self) -> None:
        """Makes the next poll reread all services, even if none has changed."""
        self._units_at = float("-inf")
        self._containers_changed_ns = MUST_REREAD

    def unwatched(self) -> list[UnreadSource]:
        """Returns the reasons why failed services could currently go unnoticed on this host.

        There is one entry for each systemd instance or container engine that exists but can't be read, and one if no
        poll has completed for STUCK_S.
        """
        unread = self._host_services.unread(None)
        if not self.is_reporter():
            return []
        # A manager that doesn't exist on this host is not a gap. `AccessWatch` reports one that should exist.
        # The reason identifies it, because a further field of `UnreadSource` would be sent to clients.
        absence_reasons = (NO_SYSTEMD, UNUSABLE_DOCKER_HOST)
        gaps = [each for each in unread if not (each.is_absent and each.reason.startswith(absence_reasons))]
        return [*gaps, *unread_if_stuck("services", self._checked_at, STUCK_S)]

    async def check(self, *, force: bool) -> None:
        """Polls for failed services, unless the last result is fresh. `force` overrides the regular polling intervals."""
        async with self._lock:
            changed = self._events.take()
            if "unit" in changed:
                self._units_changed_ns = MUST_REREAD
            if "container" in changed:
                self._containers_changed_ns = MUST_REREAD
            if changed or time.monotonic() - self._checked_at > FRESH_S:
                services = await self._poll_failed(force) if self.is_reporter() else []
                self._update(services)
                self._checked_at = time.monotonic()

    async def _poll_failed(self, force: bool) -> list[Service]:
        """Polls the units and containers that are due, and returns the failed ones that the spec doesn't manage."""
        now = time.monotonic()
        stamps = _Stamps()
        with log_and_ignore(logger, "checking for started or stopped services", OSError):
            watch = partial(self._watch_folders, self._host_services.user_buses())
            stamps = await call_on_path(FOLDERS, watch)
        await asyncio.gather(
            self._poll_containers(stamps, now, force), self._poll_units(stamps.units_ns, now, force)
        )
        # Guests are read last, so that a guest is known to be down when its unit is seen as failed.
        guests = await self._host_services.failed_guests(force=force or any(unit.bad for unit in self._units))
        failed = self._host_services.without_duplicate_alerts([*self._units, *self._containers, *guests])
        rows = []
        for row in failed:
            daemon = self._host_services.daemon_of(FoundService(row.kind, row.name))
            if daemon is None or row.is_unreliable:
                rows.append(msgspec.structs.replace(row, wanted_as=daemon))
        return rows

    def _watch_folders(self, user_buses: Sequence[Bus]) -> _Stamps:
        """Renews the watches on the folders of systemd and Podman, and returns their times. Does blocking I/O."""
        self._has_unit_events = self._events.watch_folders("unit", unit_folders(user_buses))
        sockets = find_engines(explain_missing=False).found
        podman_sockets = [socket for socket in sockets if engine_name(socket) == "podman"]
        folders = _podman_folders(podman_sockets)
        if folders is None:
            return _Stamps(units_changed_ns())
        self._events.watch_folders("container", folders)
        return _Stamps(
            units_changed_ns(), _last_change_ns(folders), podman_sockets, sockets != podman_sockets
        )

    async def _poll_containers(self, stamps: _Stamps, now: float, force: bool) -> None:
        """Rereads the failed containers if they may have changed.

        An event or a new time of Podman's folders triggers a read. Docker sends no event for a failed start, so its
        containers are also compared every CONTAINERS_INTERVAL_S. `force` skips the wait for that interval.
        """
        containers = self._host_services.containers
        changed_ns = stamps.podman_ns
        needs_polling = stamps.has_other_engine or containers.needs_polling
        is_due = force or self._is_due(self._containers_at, CONTAINERS_INTERVAL_S)
        if not needs_polling and self._is_due(self._pinged_at, CONTAINERS_INTERVAL_S):
            # Neither `podman start` of a failed container nor a hung engine changes a directory.
            may_run_again = any(row.failing for row in self._containers)
            needs_polling = may_run_again or await containers.has_unresponsive_engine()
            self._pinged_at = now

        # A failed one-off container isn't polled, but another request may have seen it run again.
        running = {row.name for row in containers.last_rows() if row.state == "running"}
        is_outdated = any(row.state == "failed" and row.name in running for row in self._containers)
        has_changed = changed_ns != self._containers_changed_ns or is_outdated
        if has_changed or (needs_polling and is_due):
            self._containers_at = now
            self._containers = await self._host_services.failed_containers(
                force=force or has_changed, watched=stamps.podman_sockets
            )
            # Right after a container's exit, it is too early to tell whether it failed, so the next poll rereads it.
            self._containers_changed_ns = MUST_REREAD if containers.unsettled else changed_ns

    async def _poll_units(self, changed_ns: int | None, now: float, force: bool) -> None:
        """Rereads the failed units if they may have changed. `changed_ns` is when a unit last started or stopped."""
        is_unchanged = changed_ns is not None and changed_ns == self._units_changed_ns
        has_problem = not all(map(is_only_noted, self._units)) or self._has_gap()
        is_due = force or self._is_due(self._units_at, UNITS_INTERVAL_S) or self._host_services.are_units_due
        if is_due or has_problem or not is_unchanged:
            self._units = await self._host_services.failed_units(is_unchanged=is_unchanged and not force)
            self._units_changed_ns = changed_ns
            self._units_at = now

    def _update(self, services: Sequence[Service]) -> None:
        """Stores and publishes the result of a poll. A service that had already failed keeps its failure time."""
        before = self._failed
        now_ms = wall_ms()
        self._services = services
        self._failed = {}
        published: dict[tuple[str, str], ServiceFailure] = {}
        for service in services:
            if is_only_noted(service):
                continue
            key = (service.kind, service.label)
            # Rounded to seconds, so that alerts recognise the same failure after an agent restart.
            began_ms = round(now_ms - (service.since_ms or 0) - (service.ago_ms or 0), -3)
            reason = service.reason or service.state
            self._failed[key] = {
                "at_ms": before[key]["at_ms"] if key in before else began_ms,
                "age_ms": None,
                "source": service.kind,
                "action": None,
                "target": service.label,
                "reason": reason,
                "retry_after_ms": None,
                "until_ms": None,
                "from_replica": None,
            }
            published[key] = {**self._failed[key], "reason": reason.removesuffix(f"; {service.timer_status}")}

        self.polled.publish(list(published.values()))
        if before.keys() != self._failed.keys():
            logger.debug("failed services are now: %s", list(self._failed))
            self._on_change(list(self._failed))


def _podman_folders(podman_sockets: Sequence[Path]) -> list[Path] | None:
    """Returns the folders that change when a Podman container is created, removed, started or exits.

    Returns None if they are private to another user, whose Podman must be polled. Polling Podman is avoided, because each
    request starts its service and adds lines to the journal.
    """
    if os.geteuid() == 0:
        return [PODMAN_EXITS, *sorted_glob(PODMAN_CONTAINERS, "*-containers")]
    runtime = runtime_folder()
    if all(socket.is_relative_to(runtime) for socket in podman_sockets):
        return [runtime / "libpod/tmp/exits", *sorted_glob(runtime / "containers", "*-containers")]
    return None


def _last_change_ns(folders: Sequence[Path]) -> int:
    changed_ns = 0
    for folder in folders:
        with contextlib.suppress(OSError):
            changed_ns = max(changed_ns, folder.stat().st_mtime_ns)
    return changed_ns
