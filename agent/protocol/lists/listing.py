"""The result of a list request: its rows, and the nodes and data sources that are missing from them."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, cast

import msgspec

from agent.protocol.api.lists import ROWS_PER_NODE as ROWS_PER_NODE
from agent.protocol.api.lists import Count, ListExtras, ListResponse, OwnExtras
from agent.protocol.api.lists import Query as Query
from agent.protocol.lists.list_spec import Listed, ListSpec, Row
from agent.protocol.unanswered import Unanswered
from discovery.wording import some_names, span_text

PART_BYTES = 800_000
"""Maximum size of the rows in one response. A link's frame may not exceed 1 MiB."""
NOTE_NAMES_MAX = 3
"""Maximum number of node names shown for a note that several nodes share."""
CUT: Final = "cut"
"""Note code: a node's rows were truncated."""
INVALID = "invalid"
"""Note code: some of a node's rows couldn't be decoded."""
AWAY = "away"
"""Note code: the node is dead or has left."""
NO_OUTAGES = "no_outages"
"""Note code: the list `failures` lacks the check outages of the named mesh, or of all meshes if none is named."""
UNPLACED = "unplaced"
"""Note code: a daemon runs on too few nodes."""
UNREAD: Final = "unread"
"""Response key of the data sources that couldn't be read, and the note code for such a source."""
PENDING: Final = "pending_meshes"
"""Response key of the meshes that haven't responded yet, in a partial listing of several meshes."""
_COMMON_KEYS = ("rows", "notes", UNREAD, "answered_by", "silent", "old_builds", "refused")


class Note(msgspec.Struct, frozen=True):
    """A message about data that a node couldn't report."""

    node: str
    text: str
    code: str | None = None


class UnreadSource(msgspec.Struct, frozen=True):
    """A data source, such as systemd or Docker, whose last read failed. Its rows show the last known state."""

    source: str
    reason: str
    since_ms: Count = 0
    """Time since the source started failing."""
    age_ms: Count | None = None
    """Time since the last successful read; None if there was none since the agent started."""
    is_absent: bool = False
    """True if the source isn't installed, was stopped, or denies access to the agent. This doesn't count as a failure."""
    node: str = ""
    is_denied: bool = False
    """True if the agent lacks the privileges for the source. `AccessHistory` decides whether that is a failure."""

    @classmethod
    def denied(cls, source: str, reason: str) -> UnreadSource:
        """Returns the entry for a source that exists, but that the agent may not read."""
        return cls(source, reason, is_absent=True, is_denied=True)

    @classmethod
    def parse(cls, value: object) -> list[UnreadSource]:
        """Decodes the `unread` field of a response. Returns an empty list if it is invalid."""
        try:
            return msgspec.convert(value, list[UnreadSource])
        except msgspec.ValidationError:
            return []

    @property
    def text(self) -> str:
        """The message to display: the reason, and the age of the last successful read."""
        return self.reason + (f"; last read {span_text(self.age_ms)} ago" if self.age_ms else "")


class Report[T: msgspec.Struct | Mapping[str, object]](NamedTuple):
    """The rows that one node contributes to a list, most important first, with notes about missing data.

    The rows may omit the fields that identify the node.
    """

    rows: Sequence[T]
    notes: Sequence[str] = ()
    """Messages about missing data that `unread` doesn't cover."""
    more: OwnExtras = OwnExtras()
    """Additional response keys that are specific to this list."""
    unread: Sequence[UnreadSource] = ()

    def lines(self, *, brief: bool = False) -> list[str]:
        """Returns the messages about missing data.

        `brief` omits the data sources that aren't installed, were stopped, or deny access to the agent.
        """
        texts = (source.text for source in self.unread if not (brief and source.is_absent))
        return list(dict.fromkeys([*texts, *self.notes]))


@dataclass
class Listing[Item = Row]:
    """The rows of a list from one or more nodes, with the nodes and data sources that are missing from them.

    Agents merge and forward the rows in their wire form. `Client.fetch` returns them decoded.
    """

    rows: list[Item] = field(default_factory=list)
    missing: Unanswered = field(default_factory=Unanswered)
    notes: list[Note] = field(default_factory=list)
    answered_by: str = ""
    """Name of the node that collected the rows; empty if several nodes did."""
    more: ListExtras = field(default_factory=ListExtras)
    """Additional response keys that are specific to this list."""
    unread: list[UnreadSource] = field(default_factory=list)
    more_by_mesh: dict[str, ListExtras] = field(default_factory=dict)
    """`more` of each mesh, in a listing that a client has joined from several."""

    @staticmethod
    def of(rows: Iterable[Listed]) -> Listing:
        """Returns a listing of `rows`, converted to the plain dicts that are sent over the network."""
        return Listing([row.data for row in rows])

    def with_rows[Other](self, rows: list[Other]) -> Listing[Other]:
        """Returns a shallow copy with other rows."""
        return Listing(
            rows, self.missing, self.notes, self.answered_by, self.more, self.unread, self.more_by_mesh
        )

    def decoded[R: Listed](self: Listing, spec: ListSpec[R]) -> Listing[R]:
        return self.with_rows(spec.decode(self.rows))

    def wire_form[R: Listed](self: Listing[R]) -> Listing:
        """Returns a shallow copy in which each decoded row is replaced by the raw dict that was received."""
        return self.with_rows([row.data for row in self.rows])

    @classmethod
    def join(cls, *parts: Listing[Item] | Mapping[str, object]) -> Listing[Item]:
        """Merges listings and raw list responses into one listing, skipping invalid values.

        The rows of a raw response are not decoded.
        """
        listings = [part if isinstance(part, Listing) else cls._from_response(part) for part in parts]
        merged = cls(missing=Unanswered.read(*(listing.missing.fields() for listing in listings)))
        for listing in listings:
            merged.rows += listing.rows
            merged.notes += listing.notes
            merged.unread += listing.unread
            merged.more.update(listing.more)
        merged.notes = list(dict.fromkeys(merged.notes))
        merged.unread = list(dict.fromkeys(merged.unread))

        responders = {listing.answered_by for listing in listings} - {""}
        if len(responders) == 1:
            merged.answered_by = responders.pop()
        return merged

    @staticmethod
    def _from_response(response: object) -> Listing[Any]:
        fields = response if isinstance(response, Mapping) else {}
        notes = _dicts_in(fields.get("notes"))
        # Like every TypedDict response, the extras aren't validated, and keep the keys of later versions.
        more = cast(ListExtras, {key: value for key, value in fields.items() if key not in _COMMON_KEYS})
        return Listing(
            _dicts_in(fields.get("rows")),
            Unanswered.read(fields),
            [
                Note(str(note.get("node")), str(note.get("text")), _str_or_none(note.get("code")))
                for note in notes
            ],
            _str_or_none(fields.get("answered_by")) or "",
            more,
            UnreadSource.parse(_dicts_in(fields.get(UNREAD))),
        )

    def parts(self: Listing, max_rows: int) -> Iterator[ListResponse]:
        """Splits the listing into one or more responses of up to `max_rows` rows. Only the first has the notes."""
        rows = rows_that_fit(self.rows[:max_rows])
        first = ListResponse(rows=rows, answered_by=self.answered_by, notes=msgspec.to_builtins(self.notes))
        first = {**first, **self.missing.fields(), **self.more}
        if self.unread:
            first[UNREAD] = msgspec.to_builtins(self.unread)
        yield first
        sent = len(rows)
        while sent < len(self.rows):
            rows = rows_that_fit(self.rows[sent : sent + max_rows])
            yield {"rows": rows, "silent": [], "answered_by": self.answered_by}
            sent += len(rows)

    def lines(self, max_names: int = NOTE_NAMES_MAX) -> list[str]:
        """Returns a message for each group of missing nodes, and for each distinct note."""
        nodes: dict[str, list[str]] = {}
        for note in self.notes:
            nodes.setdefault(note.text, []).append(note.node)
        return [
            *self.missing.lines(),
            *(f"{some_names(names, max_names)}: {text}" for text, names in nodes.items()),
        ]


def rows_that_fit(rows: list[Row]) -> list[Row]:
    """Returns the leading rows that fit into one response. The first row is always included."""
    while len(rows) > 1 and (size := len(msgspec.msgpack.encode(rows))) > PART_BYTES:
        rows = rows[: max(1, len(rows) * PART_BYTES // size)]
    return rows


def _dicts_in(value: object) -> list[Row]:
    return [item for item in value if isinstance(item, dict)] if isinstance(value, list) else []


def _str_or_none(value: object) -> str | None:
    return value if isinstance(value, str) else None
