"""Holds answers that were gathered from the whole fleet: rows, their age, and the nodes that didn't answer.

A silent node may still have rows. Its last ones stay for a while and age, and the node is named.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Generic, Protocol, TypeVar

from agent.core import formatting
from agent.core.lists.list_spec import ListSpec
from agent.core.lists.listing import PENDING, Listing
from agent.core.lists.problem import Problem
from agent.core.safe_text import clean, elide
from agent.core.unanswered import mesh_source
from agent.views.locator import Locator
from agent.views.spans import Line, line_width

PollResponse = Listing | Mapping[str, object]
ROWS_MAX = 20_000
"""Number of rows of one answer that the console shows."""
SILENT_MAX = 1_000
PERIOD_S = 2.0
"""Seconds between two answers. The fleet is asked once a second, and nodes get one second to answer."""
STALE_S = 3 * PERIOD_S
SILENT_KEPT_S = 60.0
"""Seconds for which the rows of a silent node stay, like those of a dead node."""


class ReportedRow:
    """Base of rows that nodes report themselves. `data` is the row as received, `ago_ms` its age by then.

    Durations count on by the viewer's own clock.
    """

    __slots__ = ("_problems", "_search", "data", "id", "mesh", "node", "node_id", "reason", "received")
    spec: ListSpec

    def __init__(self, data: Mapping[str, object], now: float) -> None:
        self.data = data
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
        """The problems that the list reports for this row, as of `received`."""
        self._problems = self._problems or self.spec.problems(self.data)
        return self._problems

    @property
    def host_ids(self) -> tuple[str, ...]:
        """Ids of the hosts that the row belongs to, whose tags filters use."""
        return (self.node_id,) if self.node_id else ()

    def figure(self, key: str) -> float | None:
        """Returns the number that a column or filter names; None if it is unknown or invalid."""
        return formatting.finite_number(self.data.get(key))

    def text(self, key: str) -> str:
        """Returns such a field as clean text, an array of words with commas; empty if it is unknown."""
        value = self.data.get(key)
        return ", ".join(map(clean, value)) if isinstance(value, list | tuple) else clean(value)

    def opens(self) -> Locator | None:
        """Returns the locator that Enter opens, unless that is the page of its node."""
        return None

    def age_ms(self, now: float) -> float | None:
        """Milliseconds since it began or happened."""
        age = self.figure("age_ms")
        return None if age is None else age + (now - self.received) * 1000

    def paragraph(self, now: float) -> str:
        """Returns the whole row as one paragraph."""
        return self.problems[0].text

    def search_words(self) -> list[str]:
        """Texts for bare words and regular expressions, besides node, mesh and reason."""
        return []

    @property
    def search(self) -> str:
        """All texts of the row in lower case."""
        if self._search is None:
            found = [*self.search_words(), self.node, self.node_id, self.mesh, self.reason]
            self._search = " ".join(word for word in found if word).lower()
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


T = TypeVar("T", bound=PolledRow)


class PolledRows(Generic[T]):
    """Holds rows by id, updated from each answer. `make` reads a row; None for an invalid one."""

    def __init__(self, make: Callable[[Mapping[str, object], float], T | None]) -> None:
        self._make = make
        self.rows: dict[str, T] = {}
        self.version = 0
        """Number of answers that changed anything."""
        self.silent: tuple[str, ...] = ()
        """Names of the nodes that were missing in the last answer."""
        self.loading: tuple[str, ...] = ()
        """Meshes whose first answer is still to come."""
        self._gaps = Listing()
        """Missing nodes and cut rows of the last answer."""
        self._most: int | None = ROWS_MAX
        self._left_out = 0
        self.answered_at: float | None = None
        """Time of the last answer; None before the first."""
        self.error = ""
        """Reason why the latest request failed; empty if it didn't."""

    def fold(self, response: PollResponse, now: float) -> None:
        """Applies a `Listing`, or a response in its wire form. Invalid parts are skipped and never raise."""
        for _ in self.fold_stepwise(response, now):
            pass

    def fold_stepwise(self, response: PollResponse, now: float) -> Iterator[T]:
        """Does the work of `fold`, and yields each new row so that the caller can pause. `rows` changes at the end."""
        given = Listing.join(response)
        found: dict[str, T] = {}
        left_out = max(0, len(given.rows) - (self._most or len(given.rows)))
        for data in given.rows[left_out:]:
            made = self._make(data, now)
            if made is None:
                continue
            name, again = made.id, 1
            while made.id in found:
                again += 1
                made.id = f"{name}~{again}"
            found[made.id] = made
            yield made
        self._left_out = left_out
        self._gaps = Listing(missing=given.missing, notes=given.notes)
        self.silent = tuple(sorted({clean(name) for name in given.missing.names[:SILENT_MAX]} - {""}))
        pending = [mesh_source(mesh) for mesh in formatting.list_of(given.more.get(PENDING))]
        self.loading = tuple(mesh for mesh in pending if self.answered_at is None or mesh in self.loading)
        quiet = set(self.silent) - {row.node for row in found.values()}
        for old in self.rows.values() if quiet or pending else ():
            is_unanswered = old.node in quiet or mesh_source(old.mesh) in quiet
            is_kept = mesh_source(old.mesh) in pending or (
                is_unanswered and now - old.received <= SILENT_KEPT_S
            )
            if is_kept and old.id not in found:
                found[old.id] = old
        self.rows = found
        self.version += 1
        self.answered_at, self.error = now, ""

    @classmethod
    def read(cls, documents: Iterable[object], now: float = 0.0) -> list[T]:
        """Returns rows from documents that are read once, as commands print them."""
        model: Any = cls
        made: PolledRows[T] = model()
        return made.read_once(documents, now)

    def read_once(self, documents: Iterable[object], now: float) -> list[T]:
        """Returns the rows of these documents, however many they are."""
        rows = list(documents)
        if not rows:  # the usual case when alerts poll a healthy mesh
            return []
        self._most = None
        self.fold({"rows": rows}, now)
        return list(self.rows.values())

    def clear(self) -> None:
        """Drops the answer, because another question follows."""
        self.rows, self.silent, self._gaps = {}, (), Listing()
        self.answered_at, self.error = None, ""
        self.version += 1

    def failed(self, reason: str) -> None:
        """Notes that a request failed. The rows stay, and age."""
        self.error = clean(reason) or "no response"

    def is_stale(self, row: T, now: float) -> bool:
        """Returns True if a row is older than three periods."""
        return now - row.received > STALE_S

    def status_line(self, now: float, cells: int) -> Line:
        """Returns the age of the answer and the silent nodes, in at most `cells`. Without room for names,
        only their number is shown."""
        if self.error and self.answered_at is None:
            return _first([[("no response", "hot")]], cells)
        age = (
            "asking…"
            if self.answered_at is None
            else f"{formatting.age((now - self.answered_at) * 1000)} old"
        )
        if self.error:
            return _first([[(f"no response: {self.error}", "hot"), (f", {age}", "soft")],
                           [("no response", "hot"), (f", {age}", "soft")], [("no response", "hot")]], cells)  # fmt: skip
        if not self.silent:
            return _first([[(age, "soft")]], cells)
        count = len(self.silent)
        word = "missing" if self._gaps.missing.old or self._gaps.missing.refused else "silent"
        wordings = []
        for named in range(min(4, count), 0, -1):
            more = f" +{count - named}" if count > named else ""
            names = ", ".join(elide(name, 32) for name in self.silent[:named])
            wordings.append(f"{count} {word}: {names}{more}")
        wordings.append(f"{count} {word}")
        return _first([[(text, "hot"), (f", {age}", "soft")] for text in wordings], cells)

    def missing_text(self) -> str:
        """Returns a sentence about all that the last answer lacks; empty if it is whole."""
        lines = Listing(notes=self._gaps.notes).lines()
        if self.silent:
            lines.insert(0, f"{'; '.join(self._gaps.missing.lines())}: their data is old or missing")
        if self.loading:
            lines.append(f"waiting for {', '.join(self.loading)}")
        if self._left_out:
            lines.append(f"{self._left_out:,} more rows are not shown; `qd view` lists all")
        return clean("; ".join(lines))


def _first(lines: list[Line], cells: int) -> Line:
    """Returns the first line that fits; empty if none does."""
    return next((line for line in lines if line_width(line) <= cells), [])
