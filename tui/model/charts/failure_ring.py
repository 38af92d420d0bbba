"""Formats the recent failures of one host: as a timeline, and as a list."""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from agent.protocol.lists.listing import NO_OUTAGES, Note
from agent.protocol.unanswered import is_mesh_source, mesh_source
from agent.text import formatting
from agent.text.safe_text import shorten_reason, width
from agent.views.drawing.glyphs import UNICODE, Glyphs
from agent.views.drawing.spans import Line, line_width, merge_spans
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.failures import FailureRow, Failures
from agent.views.tables.polled_rows import PollResponse
from discovery.text import clean
from discovery.time_units import HOUR_MS
from tui.model.page_parts import column_cells, name_cell

TIMELINE_MS = HOUR_MS
REASON_MIN_CELLS = 12


@dataclass(frozen=True)
class HostFailures:
    """The failures of one host, as far as they are known."""

    name: str
    rows: Sequence[FailureRow] = ()
    is_loading: bool = False
    is_offline: bool = False
    error: str = ""
    warning: str = ""
    """The reason why the outages of checks are missing from `rows`."""

    @property
    def is_complete(self) -> bool:
        """True if the host itself has responded, in which case an empty `rows` means that nothing failed."""
        return not (self.is_loading or self.is_offline or self.error)


class FleetFailures(Failures):
    """The failures of the whole fleet, indexed by host."""

    def __init__(self) -> None:
        super().__init__()
        self._by_host: dict[str, list[FailureRow]] = {}
        self._indexed_version = self.version
        self._outage_notes: list[Note] = []

    def fold_stepwise(self, response: PollResponse, now: float) -> Iterator[FailureRow]:
        yield from super().fold_stepwise(response, now)
        self._outage_notes = [note for note in self._gaps.notes if note.code == NO_OUTAGES]
        self.version += 1

    def of_host(self, host: NodeRow) -> HostFailures:
        """Returns the failures of a host, without sending a request."""
        if self._indexed_version != self.version:
            self._indexed_version = self.version
            self._by_host = {}
            for failure in self.rows.values():
                self._by_host.setdefault(failure.node_id, []).append(failure)

        mesh = mesh_source(host.mesh)
        error = self.error
        if not error and host.present and (host.name in self.silent or mesh in self.silent):
            error = f"{host.name} didn't respond"
        notes = [note for note in self._outage_notes if note.node == mesh or not is_mesh_source(note.node)]
        return HostFailures(
            name=host.name,
            rows=self._by_host.get(host.id, ()),
            is_loading=self.last_response_at is None or mesh in self.loading,
            is_offline=not host.present,
            error=error,
            warning=clean(notes[0].text) if notes else "",
        )


def quiet_mark(glyphs: Glyphs) -> str:
    """Returns the dot that a timeline shows for a period without failures.

    ASCII terminals get `.`, because the automatic conversion to ASCII would turn `·` into the separator `|`.
    """
    return "·" if glyphs is UNICODE else "."


def timeline(host: HostFailures, now: float, cells: int, glyphs: Glyphs = UNICODE) -> Line:
    """Draws a timeline of the host's last hour, such as `···■··■■`. A square is a failure, a dot none, a blank no data."""
    quiet = (quiet_mark(glyphs) if host.is_complete else " ", "dim")
    marks = [quiet] * cells
    for failure in host.rows:
        # Ages don't depend on whether the host's clock is right.
        age_ms = failure.age_ms(now)
        if age_ms is not None and age_ms < TIMELINE_MS:
            cells_ago = int(max(0.0, age_ms) * cells / TIMELINE_MS)
            marks[-1 - cells_ago] = ("■", "dead")
    return list(merge_spans(marks))


@dataclass
class FailureGroup:
    """Repetitions of one failure: the same subject has failed `count` times for the same reason."""

    newest: FailureRow
    count: int = 0

    @property
    def subject(self) -> str:
        return self.newest.target.removesuffix(".service") or self.newest.source

    @property
    def reason(self) -> str:
        reason = self.newest.reason_text or "no reason given"
        if self.newest.source == "action" and self.newest.action:
            return f"{self.newest.action.replace('_', ' ')}: {reason}"
        return reason


def group_failures(failures: Iterable[FailureRow]) -> list[FailureGroup]:
    """Groups repeated failures, newest first, so that a crash loop doesn't push other failures out of view."""
    groups: dict[tuple[str, ...], FailureGroup] = {}
    for failure in sorted(failures, key=lambda failure: failure.key):
        key = (failure.source, failure.action, failure.target, failure.reason)
        groups.setdefault(key, FailureGroup(failure)).count += 1
    return list(groups.values())


def failure_lines(
    groups: Sequence[FailureGroup], now: float, wall_ms: float, cells: int, glyphs: Glyphs = UNICODE
) -> list[Line]:
    """Returns a line for each group: time, subject, reason, repetitions and the next attempt."""
    times = [formatting.moment(group.newest.at_ms, wall_ms) for group in groups]
    time_cells = max(map(width, times), default=0)
    subject_cells = column_cells((group.subject for group in groups), cells // 4)
    lines = []
    for time, group in zip(times, groups, strict=True):
        subject = name_cell(group.subject, subject_cells, glyphs)
        line: Line = [(f"{time:>{time_cells}}  ", "soft"), (f"{subject}  ", "dead")]
        suffix = f"  ×{group.count}" if group.count > 1 else ""
        left_ms = group.newest.left_ms(now)
        if left_ms is not None and left_ms > 0:
            suffix += f"  retry in {formatting.countdown(left_ms)}"
        room = max(REASON_MIN_CELLS, cells - line_width(line) - width(suffix))
        line += [(shorten_cause(group.reason, room, glyphs.ellipsis), "text"), (suffix, "soft")]
        lines.append(line)
    return lines


def without_exit_status(reason: str) -> str:
    return re.sub(r"^exit status \d+: ", "", reason)


def shorten_cause(reason: str, cells: int, ellipsis: str) -> str:
    """Shortens the reason of a crash. The exit status is dropped first, because the error message says more."""
    if width(reason) > cells:
        reason = without_exit_status(reason)
    return shorten_reason(reason, cells, ellipsis)
