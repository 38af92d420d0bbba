"""Fetches context for a new alert from other nodes, such as recent changes, log lines or a dead host's last metrics."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, NamedTuple

import msgspec

from agent.alerts.collect.detail_lines import (
    change_lines,
    inode_lines,
    is_about_service,
    kill_lines,
    largest_lines,
    owned_lines,
    report_lines,
    sharing_lines,
    unchecked_lines,
    undo_lines,
)
from agent.alerts.records.alert_record import DETAILS_MAX, LISTED_MAX, Alert
from agent.host.changes.hint import RELATED_WINDOW_MS
from agent.host.changes.problem_start import service_failed_ms
from agent.protocol.api.node_page import LastSeen
from agent.protocol.lists.changes import CHANGES
from agent.protocol.lists.checks import CHECKS, DOWN, UP, ListedCheck, ports_of
from agent.protocol.lists.disks import DISKS, DU, FILLING, FULL, STATE_PHRASES
from agent.protocol.lists.failures import FAILURES
from agent.protocol.lists.list_spec import Listed, ListSpec
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.problem import CUT_OFF, DEAD
from agent.protocol.lists.services import SERVICES, ListedService
from agent.protocol.lists.unconfirmed import UNCONFIRMED
from agent.system.clocks.steady_clock import steady_ms
from agent.text.safe_text import elide, shorten
from agent.text.textfiles import strip_colours
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.text import clean
from discovery.wording import some_names

logger = logging.getLogger(__name__)


WAIT_S = 3.0
"""Timeout for fetching an alert's details. The notification is sent without details that arrive later."""
DEAD_WAIT_S = 1.0
"""Timeout for fetching details about a lost host, which is short because the notification is urgent."""
CONTEXT_WAIT_S = 0.7
"""Timeout for a request that only refines another lookup."""
LINE_CHARS = 240
LINE_BEGIN_CHARS = 40


class DetailSources(NamedTuple):
    """Functions that fetch alert details from other nodes.

    `gather` reads a list. `last_seen(node)` returns a dead node's last replicated status. `cause_in_log(node,
    service)` returns the log line that explains a failure. `failing_now(names)` runs checks immediately.
    """

    gather: Callable[[ListSpec, Query], Awaitable[Listing]]
    last_seen: Callable[[int], Awaitable[LastSeen]]
    cause_in_log: Callable[[int, str], Awaitable[str]]
    failing_now: Callable[[Collection[str]], Awaitable[Mapping[str, str]]]


async def with_details(alert: Alert, sources: DetailSources, ports: Collection[str] = ()) -> Alert:
    """Returns a copy of the alert with detail lines about its likely cause. `ports` are the failed service's ports."""
    if alert.node_id is None:
        return alert
    lookups = _Lookups(alert, alert.node_id, sources, ports)
    tasks = [asyncio.ensure_future(lookup()) for lookup in lookups.relevant()]
    timeout_s = DEAD_WAIT_S if alert.cause in (DEAD, CUT_OFF) else WAIT_S
    try:
        done, _ = await asyncio.wait(tasks, timeout=timeout_s)
    finally:
        for task in tasks:
            task.cancel()
        for request in lookups.requests.values():
            request.cancel()
    logger.debug("alert %s: %d of %d detail lookups finished in time", alert.id, len(done), len(tasks))
    lines: list[str] = []
    for task in tasks:
        if task in done:
            # Details are optional.
            with log_and_ignore(logger, "collecting an alert's details", QuarterdeckError):
                lines += [shorten(clean(strip_colours(line)), LINE_CHARS) for line in task.result()]
    details = list(dict.fromkeys([*lines, *alert.details]))[:DETAILS_MAX]
    return msgspec.structs.replace(alert, details=details, checks=sorted(lookups.checks)[:LISTED_MAX])


class _Lookups:
    """The requests for one alert's details. Each lookup returns lines for the notification."""

    def __init__(self, alert: Alert, node_id: str, sources: DetailSources, ports: Collection[str]) -> None:
        self._alert = alert
        self._node_id = node_id
        self._sources = sources
        self._ports = set(ports)
        self._now_ms = steady_ms()
        self.checks = set(alert.checks)
        self.requests: dict[tuple[str, Query], asyncio.Future[list[Any]]] = {}
        """Lookups that need the same list share one request."""

    def relevant(self) -> list[Callable[[], Awaitable[list[str]]]]:
        """Returns the lookups that apply to the alert, in the order in which their lines appear."""
        if self._alert.cause == CUT_OFF:
            return [self._unprobed_checks]
        changes = [self._recent_change, self._unconfirmed_change]
        if self._alert.cause == DEAD:
            return [self._passing_checks, self._host_checks, self._last_status, *changes]
        if self._alert.state in STATE_PHRASES:  # The alert is about a disk.
            return [self._largest_files, self._hosts_with_same_share, *changes]
        return [self._oom_kill, self._log_line, self._find_checks_on_ports, *changes]

    async def _rows[R: Listed](self, spec: ListSpec[R], query: Query) -> list[R]:
        async def gather() -> list[R]:
            listing = await self._sources.gather(spec, query)
            # `with_details` cleans each finished line. Cleaning here would leave the `[31m` of a colour code behind.
            return [spec.row.decode(row, clean_text=False) for row in listing.rows]

        key = (spec.name, query)
        if key not in self.requests:
            self.requests[key] = asyncio.ensure_future(gather())
        await asyncio.wait([self.requests[key]])  # unlike a plain await, doesn't pass a cancellation on
        return self.requests[key].result()

    async def _context_rows[R: Listed](self, spec: ListSpec[R]) -> list[R]:
        """Fetches the brief form of the list `spec` from the alert's host. Returns [] on an error or a timeout."""
        try:
            async with asyncio.timeout(CONTEXT_WAIT_S):
                rows = await self._rows(spec, Query(nodes=(self._node_id,), brief=True))
        except (QuarterdeckError, TimeoutError) as error:
            logger.debug("alert %s: no %s: %s", self._alert.id, spec.name, type(error).__name__)
            return []
        return [row for row in rows if row.data.get("node_id") == self._node_id]

    async def _check_rows(self) -> list[ListedCheck]:
        return await self._rows(CHECKS, Query(nodes=(self._node_id,)))

    async def _recent_change(self) -> list[str]:
        began_ms = await self._failure_began_ms()
        query = Query(nodes=(self._node_id,), since_ms=max(0, began_ms - RELATED_WINDOW_MS), brief=True)
        service = await self._service() if is_about_service(self._alert) else None
        return change_lines(
            await self._rows(CHANGES, query),
            msgspec.structs.replace(self._alert, began_ms=began_ms),
            is_guest=service is not None and service.kind == "guest",
        )

    async def _failure_began_ms(self) -> int:
        """Returns when the problem began. A crash loop or a failing health check starts well before its alert."""
        alert = self._alert
        if alert.state == DOWN:
            return alert.began_ms - await self._check_delay_ms()
        if not is_about_service(alert):
            return alert.began_ms
        service = await self._service()
        if service is not None and service.health == "unhealthy":
            # `qd failures` dates an unhealthy container from its start.
            return min(alert.began_ms, self._now_ms - (service.unhealthy_ms or 0))
        return service_failed_ms(alert.subject, await self._context_rows(FAILURES), alert.began_ms)

    async def _check_delay_ms(self) -> int:
        """Returns the time from a check's first failed probe to the probe that made the check `down`."""
        for check in await self._check_rows():
            if check.name == self._alert.subject and check.every_ms:
                return check.every_ms * ((check.failures or 1) - 1)
        return 0

    async def _service(self) -> ListedService | None:
        rows = await self._context_rows(SERVICES)
        return next((row for row in rows if row.name == self._alert.subject), None)

    async def _unconfirmed_change(self) -> list[str]:
        return undo_lines(await self._rows(UNCONFIRMED, Query()), self._node_id)

    async def _oom_kill(self) -> list[str]:
        failures = await self._rows(FAILURES, Query(nodes=(self._node_id,), brief=True))
        return kill_lines(failures, self._alert, self._now_ms)

    async def _last_status(self) -> list[str]:
        return report_lines(await self._sources.last_seen(int(self._node_id, 16)), self._now_ms)

    async def _host_checks(self) -> list[str]:
        rows = await self._check_rows()
        return [*owned_lines(rows, self._node_id), *unchecked_lines(rows)]

    async def _passing_checks(self) -> list[str]:
        checks = await self._check_rows()
        names = [
            row.name for row in checks if row.every_ms and row.state == UP and row.group == self._node_id
        ]
        if not names:
            return []
        failing = await self._sources.failing_now(names)
        passing = sorted(set(names) - failing.keys())
        if not passing:
            return []
        return [f"Its checks still answer, so only its agent may be gone: {some_names(passing)}"]

    async def _unprobed_checks(self) -> list[str]:
        return unchecked_lines(await self._rows(CHECKS, Query()))

    async def _find_checks_on_ports(self) -> list[str]:
        """Adds the names of the checks that probe the failed service's ports to `self.checks`.

        Always returns an empty list, because unlike the other lookups, this one produces no notification text.
        """
        if self._ports:
            checks = await self._check_rows()
            self.checks.update(row.name for row in checks if not self._ports.isdisjoint(ports_of(row)))
        return []

    async def _log_line(self) -> list[str]:
        """Fetches the log line that explains a container's failure, if the alert's text doesn't have it."""
        if not is_about_service(self._alert):
            return []
        service = await self._service()
        if service is not None and (service.health == "unhealthy" or service.engine is not None):
            # A log doesn't explain a failing health check. A row with `engine` already quotes the log where it helps.
            return []
        line = await self._sources.cause_in_log(int(self._node_id, 16), f"container:{self._alert.subject}")
        if not line.strip() or line[:LINE_BEGIN_CHARS] in self._alert.text:
            return []
        return [f"From its log: {elide(line, LINE_CHARS - 20)}"]

    async def _largest_files(self) -> list[str]:
        if self._alert.state not in (FULL, FILLING):
            return []
        entries, disks = await asyncio.gather(
            self._rows(DU, Query(nodes=(self._node_id,), path=self._alert.subject, brief=True)),
            self._rows(DISKS, Query(nodes=(self._node_id,), brief=True)),
        )
        return [*inode_lines(entries, disks, self._alert), *largest_lines(entries)]

    async def _hosts_with_same_share(self) -> list[str]:
        return sharing_lines(await self._rows(DISKS, Query(brief=True)), self._alert)
