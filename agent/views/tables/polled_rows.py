"""Stores the rows of a list that is polled from the whole fleet, and tracks the nodes that didn't respond.

The previous rows of an unresponsive node are retained for a minute.
"""

import logging
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any, Protocol

from agent.protocol.lists.list_spec import AnyRow, Listed, ListSpec
from agent.protocol.lists.listing import CUT, PENDING, Listing
from agent.protocol.lists.problem import Problem
from agent.protocol.unanswered import mesh_source
from agent.text import formatting
from agent.text.safe_text import elide
from agent.views.drawing.spans import Line, line_width
from agent.views.filters.locator import Locator
from discovery.text import clean

logger = logging.getLogger(__name__)


type PollResponse = Listing[Any] | Mapping[str, object]
ROWS_MAX = 20_000
"""Maximum number of rows that the console shows from one response."""
SILENT_MAX = 1_000
PERIOD_S = 2.0
"""Expected time between responses: a poll interval of one second, plus one second for nodes to respond."""
STALE_S = 3 * PERIOD_S
SILENT_RETENTION_S = 60.0
"""Time for which the rows of an unresponsive node are retained."""


class ReportedRow[R: Listed = Any]:
    """Base class for the rows of polled lists, such as disks or services.

    `fields` is the decoded row, and `data` the row as received. `received` is the local time at which the data was
    current: its arrival time, minus the age (`ago_ms`) that it already had. Displayed ages and countdowns advance from
    that time.
    """

    __slots__ = (
        "_problems",
        "_search",
        "data",
        "fields",
        "id",
        "mesh",
        "node",
        "node_id",
        "reason",
        "received",
    )
    spec: ListSpec

    def __init__(self, fields: R, now: float) -> None:
        self.fields = fields
        self.data = data = fields.data
        # These keys mean the same in every list that has them.
        self.received = now - (formatting.finite_number(data.get("ago_ms")) or 0.0) / 1000
        self.node_id = clean(data.get("node_id"))
        self.node = clean(data.get("node")) or self.node_id
        self.mesh = clean(data.get("mesh"))
        self.reason = clean(data.get("reason"))
        self.id = ""
        self._search: str | None = None
        self._problems: list[Problem] = []

    @property
    def problems(self) -> list[Problem]:
        """The problems that the list's rules (`ListSpec.problems`) find in this row, as it was received."""
        self._problems = self._problems or self.spec.problems(self.fields)
        return self._problems

    @property
    def host_ids(self) -> tuple[str, ...]:
        """Ids of the hosts that the row belongs to. A filter such as `tag.zone=a` tests the tags of these hosts."""
        return (self.node_id,) if self.node_id else ()

    def number(self, key: str) -> float | None:
        """Returns a numeric field, or None if it is missing or invalid."""
        return formatting.finite_number(self.data.get(key))

    def text(self, key: str) -> str:
        """Returns a field as text that is safe to print, joining a list with commas. Empty if the field is missing."""
        value = self.data.get(key)
        return ", ".join(map(clean, value)) if isinstance(value, list | tuple) else clean(value)

    def link_target(self) -> Locator | None:
        """Returns the view and filter that Enter opens on this row, or None to open the node's page."""
        return None

    def age_ms(self, now: float) -> float | None:
        """Returns the row's `age_ms` field plus the time since the row was received, or None if it has no age."""
        age = self.number("age_ms")
        return None if age is None else age + (now - self.received) * 1000

    def paragraph(self, now: float) -> str:
        """Returns the whole row as one paragraph."""
        return self.problems[0].text

    def search_words(self) -> list[str]:
        """Returns the row's searchable texts, in addition to its node, mesh and reason."""
        return []

    @property
    def search(self) -> str:
        """The lower-case text that search words and regular expressions are matched against."""
        if self._search is None:
            words = [*self.search_words(), self.node, self.node_id, self.mesh, self.reason]
            self._search = " ".join(word for word in words if word).lower()
        return self._search


class PolledRow(Protocol):
    """The attributes that the rows of every polled view have."""

    id: str
    node: str
    mesh: str
    received: float

    @property
    def data(self) -> Mapping[str, object]: ...

    @property
    def search(self) -> str: ...

    def paragraph(self, now: float) -> str: ...


class PolledRows[T: PolledRow]:
    """The rows of a polled list, by id. `parse_row` converts each received row, and returns None to skip it."""

    def __init__(self, parse_row: Callable[[Any, float], T | None]) -> None:
        self._parse_row = parse_row
        self.rows: dict[str, T] = {}
        self.version = 0
        """Increases whenever `rows` is replaced."""
        self.silent: tuple[str, ...] = ()
        """Names of the nodes that are missing from the latest response."""
        self.loading: tuple[str, ...] = ()
        """The meshes whose first response is still pending."""
        self._gaps = Listing()
        """The latest response's missing nodes and notes, without its rows."""
        self._max_rows: int | None = ROWS_MAX
        self._omitted_rows = 0
        self.last_response_at: float | None = None
        """Time of the latest successful poll, or None before the first."""
        self.error = ""
        """Reason why the latest request failed; empty if it didn't."""

    def fold(self, response: PollResponse, now: float) -> None:
        """Updates the rows from a poll's response, either a `Listing` or a raw dict. Invalid parts are skipped."""
        for _ in self.fold_stepwise(response, now):
            pass

    def fold_stepwise(self, response: PollResponse, now: float) -> Iterator[T]:
        """Applies a response like `fold`, but yields after each parsed row, so that the caller can let the UI run.

        Nothing changes until the iterator is exhausted.
        """
        listing: Listing[AnyRow] = Listing.join(response)
        excess = max(0, len(listing.rows) - self._max_rows) if self._max_rows else 0
        rows: dict[str, T] = {}
        for data in listing.rows[excess:]:
            row = self._parse_row(data, now)
            if row is None:
                continue
            if row.id in rows:
                row.id = _unique_id(row.id, rows)
            rows[row.id] = row
            yield row

        pending_meshes = [mesh_source(mesh) for mesh in formatting.list_of(listing.more.get(PENDING))]
        self._record_gaps(listing, pending_meshes)
        self._retain_previous_rows(rows, pending_meshes, now)
        self.rows = rows
        self._omitted_rows = excess
        self.version += 1
        self.last_response_at = now
        self.error = ""

    def _record_gaps(self, listing: Listing[AnyRow], pending_meshes: list[str]) -> None:
        """Records the nodes and meshes that are missing from a response."""
        self._gaps = Listing(missing=listing.missing, notes=listing.notes)
        silent = tuple(sorted({clean(name) for name in listing.missing.names[:SILENT_MAX]} - {""}))
        if silent != self.silent:
            logger.debug("%s nodes are missing from the poll, previously %s", len(silent), len(self.silent))
        self.silent = silent

        # A mesh that has responded before is only slow, and doesn't count as loading again.
        is_first_poll = self.last_response_at is None
        self.loading = tuple(mesh for mesh in pending_meshes if is_first_poll or mesh in self.loading)

    def _retain_previous_rows(self, new_rows: dict[str, T], pending_meshes: list[str], now: float) -> None:
        """Copies rows from the previous poll to `new_rows`, to fill the gaps in a response.

        It keeps all rows of meshes that are still being queried, and the recent rows of unresponsive nodes and meshes.
        """
        unresponsive = set(self.silent) - {row.node for row in new_rows.values()}
        if not unresponsive and not pending_meshes:
            return

        for row in self.rows.values():
            mesh = mesh_source(row.mesh)
            is_unresponsive = row.node in unresponsive or mesh in unresponsive
            is_recent = now - row.received <= SILENT_RETENTION_S
            if mesh in pending_meshes or (is_unresponsive and is_recent):
                new_rows.setdefault(row.id, row)

    @classmethod
    def read(cls, documents: Iterable[object], now: float = 0.0) -> list[T]:
        """Parses received rows with a temporary instance, for a command that prints them once."""
        model: Any = cls
        instance: PolledRows[T] = model()
        return instance.read_once(documents, now)

    def read_once(self, documents: Iterable[object], now: float) -> list[T]:
        """Parses and returns received rows, without the limit `ROWS_MAX`."""
        rows = [row for row in documents if isinstance(row, dict | Listed)]
        if not rows:  # the usual case when alerts poll a healthy mesh
            return []
        self._max_rows = None
        self.fold(Listing(rows), now)
        return list(self.rows.values())

    def clear(self) -> None:
        """Drops the rows and the poll status, before polling with a different query."""
        self.rows = {}
        self.silent = ()
        self._gaps = Listing()
        self.last_response_at = None
        self.error = ""
        self.version += 1

    def failed(self, reason: str) -> None:
        """Records that a poll failed. The existing rows are retained."""
        self.error = clean(reason) or "no response"

    def is_stale(self, row: T, now: float) -> bool:
        """Returns True if the row is older than three polling periods."""
        return now - row.received > STALE_S

    def status_line(self, now: float, cells: int) -> Line:
        """Describes the data's age and any poll error or unresponsive nodes, in as much detail as fits in `cells`."""
        return next((line for line in self._status_variants(now) if line_width(line) <= cells), [])

    def _status_variants(self, now: float) -> Iterator[Line]:
        """Yields versions of the status line, from the most detailed to the shortest."""
        age = "asking…"
        if self.last_response_at is not None:
            age = f"{formatting.age((now - self.last_response_at) * 1000)} old"
        age_suffix = (f", {age}", "soft")

        if self.error:
            if self.last_response_at is not None:
                yield [(f"no response: {self.error}", "hot"), age_suffix]
                yield [("no response", "hot"), age_suffix]
            yield [("no response", "hot")]
        elif self.silent:
            count = len(self.silent)
            label = "missing" if self._gaps.missing.old or self._gaps.missing.refused else "silent"
            for name_count in range(min(4, count), 0, -1):
                names = ", ".join(elide(name, 32) for name in self.silent[:name_count])
                more = f" +{count - name_count}" if count > name_count else ""
                yield [(f"{count} {label}: {names}{more}", "hot"), age_suffix]
            yield [(f"{count} {label}", "hot"), age_suffix]
        else:
            yield [(age, "soft")]

    def missing_text(self, node: str = "") -> str:
        """Describes the data that is missing from the latest response. Empty if the response was complete.

        With `node`, omits the notes about other nodes and about a truncated list.
        """
        notes = [note for note in self._gaps.notes if not node or (note.node == node and note.code != CUT)]
        lines = Listing(notes=notes).lines()
        if self.silent:
            lines.insert(0, f"{'; '.join(self._gaps.missing.lines())}: their data is old or missing")
        if self.loading:
            lines.append(f"waiting for {', '.join(self.loading)}")
        if self._omitted_rows:
            lines.append(f"{self._omitted_rows:,} more rows are not shown; `qd view` lists all")
        return clean("; ".join(lines))


def _unique_id(row_id: str, used_ids: Container[str]) -> str:
    """Returns the id with the first unused suffix of `~2`, `~3` and so on."""
    number = 2
    while f"{row_id}~{number}" in used_ids:
        number += 1
    return f"{row_id}~{number}"
