"""Serves the list `unwatched`: the sources that hosts can't read, and the checks, contacts and hosts without an answer."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from agent.context.node_context import NodeContext
from agent.core.api.lists import OwnExtras
from agent.core.lists.checks import (
    CHECKS,
    COMMAND,
    DISABLED,
    LINE_DOWN,
    PENDING,
    UNKNOWN,
    LineDown,
    ListedCheck,
)
from agent.core.lists.contacts import CONTACTS
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import AWAY, Listing, Query, Report, UnreadSource
from agent.core.lists.unwatched import (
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
from agent.core.noisy_units import matches_any
from agent.core.planned_work import is_planned
from agent.core.reading import READ_TIMEOUT_S
from agent.mesh.federation.fanout import Fanout, node_fields, rows_of
from agent.process.event_log import wall_ms
from agent.rpc.lists import Lists, Reports
from discovery.swim import Swim

AGENT = "agent"
"""Subject of the rows about an agent as a whole."""
PARTS = (
    *(
        AGENT,
        "services",
        "containers",
        "file systems",
        "hardware",
        "arrays and pools",
        "packages",
        "package sources",
    ),
    *("changes", "heartbeats", "mounts"),
)
"""The sources that every host has, and that are known to work only by not having failed."""
FIRST_READINGS_S = 90.0
"""Time after a start by which each source has answered or failed."""
UNANSWERED_MS = 60_000
"""Time for which a message may wait without a failed attempt."""
AS_USER = "it doesn't run as root, so it can't query drives, fetch package lists, or see other users' units and containers"
OF_MESH: Final = "of_mesh"
"""Key of the rows in a host's response that are not about that host."""


class Sources(NamedTuple):
    """What one agent reads."""

    unread: Callable[[], Iterable[UnreadSource]]
    names: Callable[[], Iterable[str]]
    """Those that have answered, beside PARTS."""
    read: Callable[[], Awaitable[object]]
    """Asks systemd and the engines now."""
    twins: Callable[[], Mapping[str, str]]
    """A sentence for each name whose key two hosts have."""
    waiting: Callable[[], Mapping[str, tuple[int, str]]]
    """For each contact that a message or ping waits for here: the milliseconds of that wait, and the last error."""


class Unwatched:
    def __init__(
        self, context: NodeContext, swim: Swim, fanout: Fanout, lists: Lists, sources: Sources
    ) -> None:
        self._context = context
        self._swim = swim
        self._fanout = fanout
        self._lists = lists
        self._sources = sources
        self._started_s = time.monotonic()
        self._seen_since: dict[str, float] = {}
        """For sources that don't say since when they give no answer."""
        self._silent_since: dict[str, float] = {}

    async def own(self, query: Query) -> Report[ListedUnwatched]:
        """Returns this host's rows. With `all` also what it watches or ignores, if it knows that by now."""
        me = self._swim.local.record
        sources = self._sources
        of_mesh = [
            *(
                ListedUnwatched(subject=name, reason=why, lost=True, kind=TWINS)
                for name, why in sources.twins().items()
            ),
            *(
                ListedUnwatched(subject=name, reason=why, since_ms=ms, lost=True, kind=CONTACT)
                for name, (ms, why) in sources.waiting().items()
            ),
        ]
        more: OwnExtras = {OF_MESH: msgspec.to_builtins(of_mesh)}
        if not me.is_host or is_planned(me, me.state):
            return Report(
                [], more=more, unread=[UnreadSource(AGENT, "it is out of service")] if query.all else []
            )
        if not query.brief:
            await sources.read()
        found = list(sources.unread())
        if os.geteuid() != 0:
            found.append(UnreadSource("root", AS_USER, is_absent=True))
        now = time.monotonic()
        self._seen_since = {each.source: self._seen_since.get(each.source, now) for each in found}
        found = [
            replace(each, since_ms=each.since_ms or round((now - self._seen_since[each.source]) * 1000))
            for each in found
        ]
        rows = source_rows(found, self._context.host_settings.current.ignore_unwatched)
        if not query.all:
            return Report([row for row in rows if row.state != IGNORED], more=more)
        is_young = time.monotonic() < self._started_s + FIRST_READINGS_S
        rows += [
            ListedUnwatched(subject=name, state=SEEN)
            for name in (*sources.names(), *(() if is_young else PARTS))
        ]
        return Report(
            rows, more=more, unread=[UnreadSource(AGENT, "it has only just started")] if is_young else []
        )

    async def gather(self, query: Query) -> Listing:
        """Returns the rows of all hosts, and of this mesh's checks and contacts; if brief, maybe only the lost contacts."""
        mesh = self._context.mesh
        is_own_mesh = query.mesh in (None, mesh) and query.nodes is None
        wants_checks = query.mesh in (None, mesh)
        found, checks = await asyncio.gather(
            self._lists.ask(UNWATCHED, query),
            self._lists.gather(CHECKS, Query(mesh=mesh, brief=not query.all)) if wants_checks else _nothing(),
        )
        of_mesh = UNWATCHED.parse(
            row for _, response in found.responses for row in rows_of(response, OF_MESH)
        )
        wants_contacts = is_own_mesh and (not query.brief or any(row.kind == CONTACT for row in of_mesh))
        contacts = await self._lists.gather(CONTACTS, Query()) if wants_contacts else Listing()
        rows = [
            *check_rows(checks, with_undecided=query.all),
            *contact_rows(contacts, of_mesh),
            *(row for row in of_mesh if row.kind == TWINS),
        ]
        if not is_own_mesh:
            rows = [row for row in rows if row.kind == CHECK and row.node_id in (query.nodes or ())]
        listed = Listing.of(row for row in rows if query.all or row.state == UNSEEN).rows
        found.rows += [*({**row, "mesh": mesh} for row in listed), *await self._host_rows(found, query)]
        found.notes = [note for note in found.notes if note.code != AWAY]
        found.missing.old.clear()
        return found

    async def _host_rows(self, found: Reports, query: Query) -> list[Row]:
        """Returns a row for each running host that can't say what it doesn't see."""
        missing, now, rows = found.missing, time.monotonic(), []
        for node, _ in found.responses:
            self._silent_since.pop(node["node_id"], None)
        for member in await self._fanout.live_nodes(query.mesh) if missing.old or missing.silent else ():
            record, node = member.record, node_fields(member)
            if not record.is_host or is_planned(record, member.state):
                continue
            if record.name in missing.old:
                why = "its version doesn't report monitoring gaps; `qd deploy` upgrades it"
                row = ListedUnwatched(subject=AGENT, reason=why, since_ms=round((now - member.since) * 1000))
                rows.append({**msgspec.to_builtins(row), **node})
            elif record.name in missing.silent:
                since_s = max(member.since, self._silent_since.setdefault(node["node_id"], now))
                row = ListedUnwatched(
                    subject=AGENT,
                    reason="it is running but doesn't respond",
                    since_ms=round((now - since_s) * 1000),
                    lost=True,
                )
                rows.append({**msgspec.to_builtins(row), **node})
        return rows


async def _nothing() -> Listing:
    return Listing()


def source_rows(unread: Iterable[UnreadSource], ignored: Sequence[str]) -> list[ListedUnwatched]:
    """Returns a row for each source of a host, the lost ones first."""
    found = {each.source: each for each in sorted(unread, key=lambda each: not each.is_absent)}
    shown = {name: each for name, each in found.items() if not matches_any(name, ignored)}
    lost = [each for each in shown.values() if not each.is_absent]
    rows = [
        ListedUnwatched(
            subject=name,
            reason=each.reason,
            since_ms=each.since_ms,
            lost=each in lost,
            explained=_waits_for_systemd(each, lost),
            others=tuple(
                other.source
                for other in lost
                if each in lost and other is not each and abs(other.since_ms - each.since_ms) <= SAME_CAUSE_MS
            ),
        )
        if name in shown
        else ListedUnwatched(subject=name, reason=each.reason, state=IGNORED)
        for name, each in found.items()
    ]
    return sorted(rows, key=lambda row: not row.lost)


def _waits_for_systemd(gap: UnreadSource, lost: Sequence[UnreadSource]) -> bool:
    """Returns True if a container list is only late, because each list also queries an unresponsive systemd."""
    is_late = gap.source in ("docker", "podman") and (gap.since_ms or 0) <= READ_TIMEOUT_S * 1000
    return is_late and any(each.source in ("systemd", "systemd --user") for each in lost)


def check_rows(checks: Listing, *, with_undecided: bool = False) -> Iterator[ListedUnwatched]:
    """Yields a row for each check, and for each host of a command check.

    `with_undecided` includes the hosts that have no verdict at the moment, so that their alerts don't end."""
    try:
        behind_line = msgspec.convert(checks.more.get(LINE_DOWN), LineDown).checks
    except msgspec.ValidationError:
        behind_line = []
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
            yield ListedUnwatched(
                subject=check.name,
                reason=check.reason or "it has no result",
                since_ms=check.since_ms,
                lost=bool(check.lost),
                kind=CHECK,
                explained=bool(check.away) or check.name in behind_line,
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
    """Yields a row for each contact. `reported`: those for which something waits on a host."""
    waits = {
        row.subject: row for row in sorted(reported, key=lambda row: row.since_ms or 0) if row.kind == CONTACT
    }
    for contact in CONTACTS.parse(contacts.rows):
        wait, is_partial = waits.pop(contact.name, None), contact.last_sent_at_ms == contact.last_tried_at_ms
        row = ListedUnwatched(subject=contact.name, reason=contact.last_error or "", kind=CONTACT)
        if wait is not None and contact.last_error and not is_partial:
            since_ms = min(wait.since_ms or 0, max(0, wall_ms() - (contact.last_sent_at_ms or 0)))
            yield replace(row, since_ms=since_ms, lost=True)
        else:
            since_ms = max(0, wall_ms() - (contact.last_tried_at_ms or contact.at_ms))
            yield replace(row, since_ms=since_ms) if contact.last_error else replace(row, state=SEEN)
    for wait in waits.values():  # those of contact files
        is_failing = wait.reason or (wait.since_ms or 0) > UNANSWERED_MS
        yield wait if is_failing else ListedUnwatched(subject=wait.subject, kind=CONTACT, state=SEEN)
