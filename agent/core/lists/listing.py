"""The rows of a list, together with what is missing from them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Generic, NamedTuple, TypeVar, cast

import msgspec

from agent.core.api.lists import ROWS_PER_NODE as ROWS_PER_NODE
from agent.core.api.lists import Count, ListExtras, ListResponse, OwnExtras
from agent.core.api.lists import Query as Query
from agent.core.lists.decode_row import decode_row
from agent.core.lists.list_spec import Listed, R, Row
from agent.core.unanswered import Unanswered
from discovery.wording import some_names, span_text

PART_BYTES = 800_000
"""Size of the rows in one answer. A frame of a link may not exceed 1 MiB."""
NAMED = 3
"""At most this many nodes are named that have the same note."""
CUT: Final = "cut"
INVALID = "invalid"
AWAY = "away"
"""Codes of notes: a node has more rows than it listed; some of its rows could not be read; it is dead or has left."""
NO_OUTAGES = "no_outages"
"""Code of a note that the failures lack the outages of checks: those of the mesh that the note names, or else all."""
UNPLACED = "unplaced"
"""Code of a note about a daemon that runs on too few nodes."""
UNREAD: Final = "unread"
"""Key of the sources that gave no answer, and code of the note about one that has failed."""
PENDING: Final = "pending_meshes"
"""Key of the meshes that have yet to answer, in a partial listing of several."""
_COMMON_KEYS = ("rows", "notes", UNREAD, "answered_by", "silent", "old_builds", "refused")
Other = TypeVar("Other", bound=Listed)
T = TypeVar("T", bound=msgspec.Struct | Mapping[str, object], covariant=True)


class Note(msgspec.Struct, frozen=True):
    """Something that a node could not report."""

    node: str
    text: str
    code: str | None = None


class UnreadSource(msgspec.Struct, frozen=True):
    """A source that gave no answer when it was last asked. Its rows are the last known ones."""

    source: str
    reason: str
    since_ms: Count = 0
    """Time for which it has given none."""
    age_ms: Count | None = None
    """Age of its last good answer; None if there was none since the agent started."""
    is_absent: bool = False
    """True if it isn't there, was stopped, or is closed to this agent. That is no failure."""
    node: str = ""

    @classmethod
    def parse(cls, given: object) -> list[UnreadSource]:
        """Returns the entries in an answer; none if they are invalid."""
        try:
            return msgspec.convert(given, list[UnreadSource])
        except msgspec.ValidationError:
            return []

    @property
    def text(self) -> str:
        """The note for people."""
        return self.reason + (f"; last read {span_text(self.age_ms)} ago" if self.age_ms else "")


class Report(NamedTuple, Generic[T]):
    """The rows of one node itself, the most wanted first. The keys that name the node may be left out."""

    rows: Sequence[T]
    notes: Sequence[str] = ()
    """Sentences about what else is missing in the rows."""
    more: OwnExtras = OwnExtras()
    """Further keys of the answer, which only this list has."""
    unread: Sequence[UnreadSource] = ()

    def lines(self, *, brief: bool = False) -> list[str]:
        """Returns all notes for people. `brief` leaves out the sources that are absent."""
        texts = (each.text for each in self.unread if not (brief and each.is_absent))
        return list(dict.fromkeys([*texts, *self.notes]))


@dataclass
class Listing(Generic[R]):
    """Rows, and all that is missing in them."""

    rows: list[Row] = field(default_factory=list)
    missing: Unanswered = field(default_factory=Unanswered)
    notes: list[Note] = field(default_factory=list)
    answered_by: str = ""
    """Name of the node that gathered it; empty if several did."""
    more: ListExtras = field(default_factory=ListExtras)
    """Further keys of the answer, which only this list has."""
    unread: list[UnreadSource] = field(default_factory=list)
    more_by_mesh: dict[str, ListExtras] = field(default_factory=dict)
    """`more` of each mesh, in a listing that a client has joined from several."""
    row_type: type[R] | None = field(default=None, compare=False, kw_only=True)
    """The struct that `typed_rows` decodes. `of`, `of_type` and `join` set it."""

    @classmethod
    def of(cls, rows: Iterable[R]) -> Listing[R]:
        structs = list(rows)
        return cls(msgspec.to_builtins(structs), row_type=type(structs[0]) if structs else None)

    def of_type(self, row_type: type[Other]) -> Listing[Other]:
        """Returns a shallow copy whose `typed_rows` are of this type."""
        return Listing(
            self.rows,
            self.missing,
            self.notes,
            self.answered_by,
            self.more,
            self.unread,
            self.more_by_mesh,
            row_type=row_type,
        )

    def typed_rows(self) -> list[R]:
        """Returns a struct for each of `rows`. An invalid field has its default, and text isn't cleaned."""
        if not self.rows:
            return []
        if self.row_type is None:
            raise TypeError("the listing has no row type; call `of_type` where the listing is built")
        return [decode_row(self.row_type, row) for row in self.rows]

    @classmethod
    def join(cls, *parts: Listing[R] | Mapping[str, object]) -> Listing[R]:
        """Merges listings and responses, skipping invalid values. The first part with a row type sets the result's."""
        found = [part if isinstance(part, Listing) else cls._read(part) for part in parts]
        responders = {part.answered_by for part in found} - {""}
        more = ListExtras()
        for part in found:
            more.update(part.more)
        return cls(
            [row for part in found for row in part.rows],
            Unanswered.read(*(part.missing.fields() for part in found)),
            list(dict.fromkeys(note for part in found for note in part.notes)),
            responders.pop() if len(responders) == 1 else "",
            more,
            list(dict.fromkeys(each for part in found for each in part.unread)),
            row_type=next((part.row_type for part in found if part.row_type), None),
        )

    @classmethod
    def _read(cls, response: object) -> Listing[R]:
        given = response if isinstance(response, Mapping) else {}
        notes = _maps(given.get("notes"))
        # Like every TypedDict response, the extras aren't validated, and keep the keys of later versions.
        more = cast(ListExtras, {key: value for key, value in given.items() if key not in _COMMON_KEYS})
        return cls(
            _maps(given.get("rows")),
            Unanswered.read(given),
            [Note(str(note.get("node")), str(note.get("text")), _text(note.get("code"))) for note in notes],
            _text(given.get("answered_by")) or "",
            more,
            UnreadSource.parse(_maps(given.get(UNREAD))),
        )

    def parts(self, most: int) -> Iterator[ListResponse]:
        """Yields the response in at least one part, with at most `most` rows in each."""
        rows = rows_that_fit(self.rows[:most])
        first = ListResponse(rows=rows, answered_by=self.answered_by, notes=msgspec.to_builtins(self.notes))
        first = {**first, **self.missing.fields(), **self.more}
        if self.unread:
            first[UNREAD] = msgspec.to_builtins(self.unread)
        yield first
        sent = len(rows)
        while sent < len(self.rows):
            rows = rows_that_fit(self.rows[sent : sent + most])
            yield {"rows": rows, "silent": [], "answered_by": self.answered_by}
            sent += len(rows)

    def lines(self, most_names: int = NAMED) -> list[str]:
        """Returns a line for people about each thing that is missing."""
        nodes: dict[str, list[str]] = {}
        for note in self.notes:
            nodes.setdefault(note.text, []).append(note.node)
        return [
            *self.missing.lines(),
            *(f"{some_names(by, most_names)}: {text}" for text, by in nodes.items()),
        ]


def rows_that_fit(rows: list[Row]) -> list[Row]:
    """Returns as many of the first rows as fit into one answer."""
    while len(rows) > 1 and (size := len(msgspec.msgpack.encode(rows))) > PART_BYTES:
        rows = rows[: max(1, len(rows) * PART_BYTES // size)]
    return rows


def _maps(given: object) -> list[Row]:
    return [item for item in given if isinstance(item, dict)] if isinstance(given, list) else []


def _text(given: object) -> str | None:
    return given if isinstance(given, str) else None
