"""Serves `unwatched`, the list of monitoring gaps.

The gaps are unreadable data sources, checks without results, failing contacts and unresponsive hosts.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout, node_fields, rows_of
from agent.protocol.api.lists import OwnExtras
from agent.protocol.lists.checks import (
    CHECKS,
    COMMAND,
    DISABLED,
    LINE_DOWN,
    PENDING,
    UNKNOWN,
    LineDown,
    ListedCheck,
)
from agent.protocol.lists.contacts import CONTACTS, ListedContact
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import AWAY, Listing, Query, Report, UnreadSource
from agent.protocol.lists.unwatched import (
    CHECK,
    CONTACT,
    IGNORED,
    SAME_CAUSE_MS,
    SEEN,
    TWINS,
    UNSEEN,
    UNWATCHED,
    ListedUnwatched,
)
from agent.protocol.noisy_units import matches_any
from agent.protocol.reading import READ_TIMEOUT_S
from agent.rpc.lists import Lists, Reports
from agent.system.clocks.steady_clock import steady_ms
from discovery.swim import Swim

AGENT = "agent"
"""Subject of the rows about an agent as a whole."""
COMMON_SOURCES = (
    AGENT,
    "services",
    "containers",
    "file systems",
    "hardware",
    "arrays and pools",
    "packages",
    "package sources",
    "changes",
    "heartbeats",
    "mounts",
)
"""Data sources that every host has. They are assumed to work unless they report a failure."""
FIRST_READINGS_S = 90.0
"""Time after the agent's start by which every data source has either been read or failed."""
UNDELIVERED_MS = 60_000
"""Time after which a pending notification marks its contact as failing, even if no attempt has failed."""
OF_MESH: Final = "of_mesh"
"""Response key for rows that concern the whole mesh instead of the responding host."""


class Sources(NamedTuple):
    """Callbacks that report the state of one agent's data sources."""

    unread: Callable[[], Iterable[UnreadSource]]
    """Returns the sources that can't be read."""
    names: Callable[[], Iterable[str]]
    """Returns the names of the sources that were read successfully, apart from COMMON_SOURCES."""
    refresh: Callable[[Query], Awaitable[None]]
    """Updates the state of the sources. A brief query accepts recent results."""
    twins: Callable[[], Mapping[str, str]]
    """Returns a problem description for each node whose key is in use on two hosts, by node name."""
    waiting: Callable[[], Mapping[str, tuple[int, str]]]
    """Returns (milliseconds waited, last error) for each contact with an undelivered notification or ping, by name."""


@dataclass
class Unwatched:
    """Finds what this host currently can't monitor, and gathers the same from all hosts for `qd unwatched`."""

    context: NodeContext
    swim: Swim
    fanout: Fanout
    lists: Lists
    sources: Sources

    def __post_init__(self) -> None:
        self._started_s = time.monotonic()
        self._unread_since: dict[str, float] = {}
        """When each source was first seen to be unreadable. Used for sources that don't report this time themselves."""
        self._silent_since: dict[str, float] = {}
        """When each live host first failed to respond, by node id."""

    async def own(self, query: Query) -> Report[ListedUnwatched]:
        """Returns the data sources that this host can't monitor. `query.all` adds the monitored and the ignored ones."""
        more: OwnExtras = {OF_MESH: msgspec.to_builtins(self._own_mesh_rows())}
        if not self.swim.local.record.is_host:
            unread = [UnreadSource(AGENT, "it is not a host")] if query.all else []
            return Report([], more=more, unread=unread)

        await self.sources.refresh(query)
        rows = source_rows(self._unread_sources(), self.context.host_settings.current.ignore_unwatched)
        if not query.all:
            return Report([row for row in rows if row.state != IGNORED], more=more)

        rows += [ListedUnwatched(subject=name, state=SEEN) for name in self.sources.names()]
        if time.monotonic() < self._started_s + FIRST_READINGS_S:
            # It is too early to conclude that a source without a failure works.
            return Report(rows, more=more, unread=[UnreadSource(AGENT, "it has only just started")])
        rows += [ListedUnwatched(subject=name, state=SEEN) for name in COMMON_SOURCES]
        return Report(rows, more=more, unread=[])

    def _own_mesh_rows(self) -> list[ListedUnwatched]:
        """Returns the mesh-wide monitoring problems seen here: nodes that share a key, and undelivered notifications."""
        rows = []
        for name, reason in self.sources.twins().items():
            rows.append(ListedUnwatched(subject=name, reason=reason, lost=True, kind=TWINS))
        for name, (waited_ms, reason) in self.sources.waiting().items():
            rows.append(
                ListedUnwatched(subject=name, reason=reason, since_ms=waited_ms, lost=True, kind=CONTACT)
            )
        return rows

    def _unread_sources(self) -> list[UnreadSource]:
        """Returns the data sources, such as systemd, that this host can't read, each with how long that has lasted."""
        gaps = list(self.sources.unread())
        now = time.monotonic()
        self._unread_since = {gap.source: self._unread_since.get(gap.source, now) for gap in gaps}
        return [
            replace(gap, since_ms=gap.since_ms or round((now - self._unread_since[gap.source]) * 1000))
            for gap in gaps
        ]

    async def gather(self, query: Query) -> Listing:
        """Returns the rows of `qd unwatched`: everything that currently can't raise or deliver an alert.

        These are the hosts' unreadable data sources, unresponsive hosts, and this mesh's checks without results and
        failing contacts. `query.all` adds the items that work or are ignored. With `query.brief`, contacts are included
        only if some node has an undelivered notification.
        """
        mesh = self.context.mesh
        includes_own_mesh = query.mesh in (None, mesh)

        async def gather_checks() -> Listing:
            if not includes_own_mesh:
                return Listing()
            return await self.lists.gather(CHECKS, Query(mesh=mesh, brief=not query.all))

        reports, checks = await asyncio.gather(self.lists.ask(UNWATCHED, query), gather_checks())

        if includes_own_mesh and query.nodes is None:
            rows = await self._mesh_rows(reports, checks, query)
        else:
            # Of the mesh-wide rows, only those of command checks belong to a host.
            selected = query.nodes or ()
            rows = [row for row in check_rows(checks, with_undecided=query.all) if row.node_id in selected]
        # UNSEEN marks the items that aren't being monitored.
        listed = Listing.of(row for row in rows if query.all or row.state == UNSEEN).rows
        reports.rows += [*({**row, "mesh": mesh} for row in listed), *await self._host_rows(reports, query)]
        # Drop the notes about offline nodes.
        reports.notes = [note for note in reports.notes if note.code != AWAY]
        return reports

    async def _mesh_rows(self, reports: Reports, checks: Listing, query: Query) -> list[ListedUnwatched]:
        """Returns the `qd unwatched` rows for this mesh's checks and alert contacts, and for nodes that share a key."""
        reported = UNWATCHED.parse(
            row for _, response in reports.responses for row in rows_of(response, OF_MESH)
        )
        wants_contacts = not query.brief or any(row.kind == CONTACT for row in reported)
        contacts = await self.lists.gather(CONTACTS, Query()) if wants_contacts else Listing()
        return [
            *check_rows(checks, UNWATCHED.parse(reports.rows), with_undecided=query.all),
            *contact_rows(contacts, reported),
            *(row for row in reported if row.kind == TWINS),
        ]

    async def _host_rows(self, reports: Reports, query: Query) -> list[Row]:
        """Returns a `qd unwatched` row for each live host that didn't respond."""
        missing = reports.missing
        now = time.monotonic()
        for node, _ in reports.responses:
            self._silent_since.pop(node["node_id"], None)
        if not missing.silent:
            return []

        rows = []
        for member in await self.fanout.live_nodes(query.mesh):
            record = member.record
            node = node_fields(member)
            if record.name not in missing.silent or not record.is_host:
                continue
            since_s = max(member.since, self._silent_since.setdefault(node["node_id"], now))
            row = ListedUnwatched(
                subject=AGENT,
                reason="it is running but doesn't respond",
                since_ms=round((now - since_s) * 1000),
                lost=True,
            )
            rows.append({**msgspec.to_builtins(row), **node})
        return rows


def source_rows(unread: Iterable[UnreadSource], ignored: Sequence[str]) -> list[ListedUnwatched]:
    """Returns a row for each unreadable source of a host, with failed (`lost`) sources before absent or ignored ones."""
    # If a source is reported both as absent and as failed, the failure wins.
    gaps = {gap.source: gap for gap in sorted(unread, key=lambda gap: not gap.is_absent)}
    shown = {name: gap for name, gap in gaps.items() if not matches_any(name, ignored)}
    lost = [gap for gap in shown.values() if not gap.is_absent]

    rows = []
    for name, gap in gaps.items():
        if name in shown:
            rows.append(_gap_row(gap, lost))
        else:
            rows.append(ListedUnwatched(subject=name, reason=gap.reason, state=IGNORED))
    return sorted(rows, key=lambda row: not row.lost)


def _gap_row(gap: UnreadSource, lost: Sequence[UnreadSource]) -> ListedUnwatched:
    is_lost = gap in lost
    others = [other for other in lost if is_lost and other is not gap]
    lost_together = [other.source for other in others if abs(other.since_ms - gap.since_ms) <= SAME_CAUSE_MS]
    return ListedUnwatched(
        subject=gap.source,
        reason=gap.reason,
        since_ms=gap.since_ms,
        lost=is_lost,
        explained=_waits_for_systemd(gap, lost),
        others=tuple(lost_together),
    )


def _waits_for_systemd(gap: UnreadSource, lost: Sequence[UnreadSource]) -> bool:
    """Returns True if a container engine seems unreadable only because listing its containers waits for a hung systemd."""
    is_late = gap.source in ("docker", "podman") and (gap.since_ms or 0) <= READ_TIMEOUT_S * 1000
    return is_late and any(each.source in ("systemd", "systemd --user") for each in lost)


def check_rows(
    checks: Listing, host_gaps: Iterable[ListedUnwatched] = (), *, with_undecided: bool = False
) -> Iterator[ListedUnwatched]:
    """Yields `qd unwatched` rows that say whether each check is producing results.

    A row's state is SEEN if it is, IGNORED if the check is disabled, and by default UNSEEN. A check that runs a command
    also gets rows for its hosts. `with_undecided` includes the hosts that have no verdict at the moment, because an
    open alert would resolve if its row disappeared.
    """
    try:
        behind_uplink = msgspec.convert(checks.more.get(LINE_DOWN), LineDown).checks
    except msgspec.ValidationError:  # the key is missing while the uplink works
        behind_uplink = []
    lost_on_hosts = {(gap.node_id, gap.reason) for gap in host_gaps if gap.lost}
    for check in CHECKS.parse(checks.rows):
        if check.kind == COMMAND:
            yield from _command_rows(check, with_undecided)
        has_host_rows = check.kind == COMMAND and bool(check.results)
        if check.state == DISABLED:
            yield ListedUnwatched(subject=check.name, kind=CHECK, state=IGNORED)
        elif check.kind == COMMAND and check.state == PENDING:
            if with_undecided:
                yield ListedUnwatched(subject=check.name, kind=CHECK)
        elif check.state == UNKNOWN and not has_host_rows:
            has_host_gap = any((each.node_id, each.detail) in lost_on_hosts for each in check.results)
            yield ListedUnwatched(
                subject=check.name,
                reason=check.reason or "it has no result",
                since_ms=check.since_ms,
                lost=bool(check.lost),
                kind=CHECK,
                # Another alert already reports the cause: an offline host, a failed uplink or a lost permission.
                explained=bool(check.away) or check.name in behind_uplink or has_host_gap,
            )
        else:
            yield ListedUnwatched(subject=check.name, kind=CHECK, state=SEEN)


def _command_rows(check: ListedCheck, with_undecided: bool) -> Iterator[ListedUnwatched]:
    results = {result.node_id: result for result in check.results}
    for host in check.hosts:
        row = ListedUnwatched(subject=check.name, kind=CHECK, node=host.node, node_id=host.node_id)
        result = results.get(host.node_id)
        if check.state == DISABLED:
            yield replace(row, state=IGNORED)
        elif result is None or result.state == PENDING or (result.state == UNKNOWN and check.paused):
            if with_undecided:
                yield row
        elif result.state == UNKNOWN:
            yield replace(row, reason=result.detail or "", since_ms=result.since_ms, lost=True)
        else:
            yield replace(row, state=SEEN)


def contact_rows(contacts: Listing, reported: Iterable[ListedUnwatched]) -> Iterator[ListedUnwatched]:
    """Yields a `qd unwatched` row for each alert contact, which says whether notifications reach it.

    `reported` has the hosts' rows about undelivered notifications.
    """
    # If several hosts report the same contact, the longest wait wins.
    by_wait = sorted(reported, key=lambda row: row.since_ms or 0)
    waits = {row.subject: row for row in by_wait if row.kind == CONTACT}
    for contact in CONTACTS.parse(contacts.rows):
        yield _contact_row(contact, waits.pop(contact.name, None))

    # The remaining contacts are defined in files, so the list `contacts` doesn't include them.
    for wait in waits.values():
        is_failing = wait.reason or (wait.since_ms or 0) > UNDELIVERED_MS
        yield wait if is_failing else ListedUnwatched(subject=wait.subject, kind=CONTACT, state=SEEN)


def _contact_row(contact: ListedContact, wait: ListedUnwatched | None) -> ListedUnwatched:
    row = ListedUnwatched(subject=contact.name, reason=contact.last_error or "", kind=CONTACT)
    if not contact.last_error:
        return replace(row, state=SEEN)

    # An attempt that both counts as sent and has an error was delivered in part.
    is_partial = contact.last_sent_at_ms == contact.last_tried_at_ms
    if wait is not None and not is_partial:
        since_sent_ms = max(0, steady_ms() - (contact.last_sent_at_ms or 0))
        return replace(row, since_ms=min(wait.since_ms or 0, since_sent_ms), lost=True)
    return replace(row, since_ms=max(0, steady_ms() - (contact.last_tried_at_ms or contact.at_ms)))
