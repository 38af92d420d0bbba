"""Lists every op that the mesh has on record, with its result and signature. Refused ops are included."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal, cast

from agent.core import formatting
from agent.core.api.audit import AuditRecord
from agent.core.formatting import finite_number, list_of
from agent.core.lists.listing import Listing
from agent.core.safe_text import clean, elide, shorten_reason, width
from agent.views.command_outcome import exit_status, failure_text
from agent.views.polled_rows import ROWS_MAX, STALE_S, PolledRows, PollResponse
from agent.views.spans import Line
from agent.views.table import CellContext, Column, hidden_column, text_column
from agent.views.view_spec import PolledView

BAD_RESULTS = frozenset({"refused", "void", "failed"})
"""Results of ops that had no effect."""
REREAD_ROWS = 200
"""Number of latest rows that are fetched again each time, because the result of a young op arrives later."""


class NamedRecord(AuditRecord, total=False):
    """An audit record with the names of its nodes, where the client knows them."""

    target_name: str | None
    node_name: str | None


class AuditRow:
    """Shows one op. `target` and `by_node` are names if the view knows them, else ids."""

    __slots__ = (
        *("at_ms", "by_node", "data", "id", "key", "mesh", "node", "op", "operator", "reason", "received"),
        *("result", "search", "target", "verified"),
    )

    def __init__(self, data: NamedRecord, now: float) -> None:
        self.data = data
        self.received = now
        self.at_ms = finite_number(data.get("at_ms"))
        self.op = clean(data.get("op")).replace("_", " ")
        self.target = clean(data.get("target_name")) or clean(data.get("target"))
        self.operator = clean(data.get("operator"))
        self.result = clean(data.get("result"))
        self.reason = ": ".join(filter(None, (self.text("subject"), self.text("reason"))))
        self.mesh = clean(data.get("mesh"))
        self.node = clean(data.get("node"))
        self.by_node = clean(data.get("node_name")) or self.node
        verified = data.get("verified")
        self.verified = verified if isinstance(verified, bool) else None
        self.id = row_identity(data)
        self.key = (-(self.at_ms or 0.0), self.id)
        words = [self.op, self.text("op"), self.target, self.text("target"), self.operator, self.result]
        words += [self.reason, self.signature, self.text("op_id"), self.text("fingerprint"), self.by_node]
        words.append(self.mesh)
        self.search = " ".join(word for word in words if word).lower()

    def text(self, key: Literal["fingerprint", "op", "op_id", "reason", "subject", "target"]) -> str:
        """Returns a field as clean text; empty if it is unknown."""
        return clean(self.data.get(key))

    @property
    def signature(self) -> str:
        """Result of the signature check; `–` if no signed message is kept."""
        return (
            formatting.UNKNOWN if self.verified is None else "verified" if self.verified else "NOT VERIFIED"
        )

    @property
    def spec_id(self) -> str:
        """Id of the spec that the op applied; empty if it applied none."""
        return self.text("op_id") if self.op == "apply" and self.result not in BAD_RESULTS else ""

    @property
    def outcome(self) -> str:
        """Result as people read it: `exit 100` for a command that failed, which is recorded as `done`."""
        return failure_text(self.data) or self.result

    @property
    def output_log(self) -> str:
        """NODE/run:ID, the log with the last lines of a command that failed; empty for all others."""
        failed = self.op == "run" and self.outcome not in ("", "done", "refused", "void")
        return f"{self.target}/run:{self.text('op_id')}" if failed and self.text("op_id") else ""

    @property
    def needs_attention(self) -> bool:
        """True if the op had no effect or failed, or its signature is wrong."""
        return self.outcome != self.result or self.result in BAD_RESULTS or self.verified is False

    @property
    def weight(self) -> int:
        """Sort value of the result: trouble first."""
        return 0 if self.role != "text" else 2 if self.result in ("done", "accepted") else 1

    @property
    def role(self) -> str:
        """Colour role of the result."""
        if self.outcome != self.result:
            return "hot"
        if self.result in BAD_RESULTS:
            return "dead" if self.result == "void" else "hot"
        return "degraded" if self.result in ("superseded", "unknown") else "text"

    def paragraph(self, now: float) -> str:
        """Returns the whole entry as one paragraph."""
        key = self.text("fingerprint")
        by = f"{self.operator} ({key})" if key and key != self.operator else self.operator or key
        outcome = self.outcome or "no outcome on record"
        parts = [
            f"{self.op or 'a command'} on {self.target}" if self.target else self.op or "a command",
            f"by {by}" if by else "by an unknown operator",
            f"{outcome}: {self.reason}" if self.reason else outcome,
            "no signature is stored" if self.verified is None else f"signature {self.signature}",
            formatting.date(self.at_ms),
            f"id {self.text('op_id')}" if self.text("op_id") else "",
            f"recorded by {self.by_node}" if self.by_node else "",
        ]
        return "; ".join(part for part in parts if part)


def row_identity(data: AuditRecord) -> str:
    """Returns a key that distinguishes this op from all others, as far as the row allows."""
    return "/".join(str(data.get(key)) for key in ("at_ms", "op_id", "op", "target", "node"))


def with_names(rows: Iterable[AuditRecord], names: Mapping[str, str]) -> list[NamedRecord]:
    """Returns the rows with `target_name` and `node_name` beside the ids, and the exit `status` of commands. `names` maps
    ids to names; unknown ones are None."""
    return [
        {
            **row,
            "target_name": names.get(str(row.get("target"))),
            "node_name": names.get(str(row.get("node"))),
            "status": exit_status(row),
        }
        for row in rows
    ]


class AuditHistory:
    """Holds the latest ops of one mesh, oldest first. After the first answer only the end is fetched again."""

    def __init__(self, mesh: str = "") -> None:
        self.mesh = mesh
        self.rows: list[AuditRecord] = []
        self.answered_by = ""
        """Name of the node that answered. Offsets are valid only for that node."""
        self.gaps = Listing()
        """The nodes that were missing in the last answer."""
        self._dropped = 0
        """Number of older rows that are no longer held."""

    def next_offset(self, by: str) -> int:
        """Returns the offset from which to ask this node."""
        return self._dropped + max(0, len(self.rows) - REREAD_ROWS) if by == self.answered_by else 0

    def apply(self, by: str, offset: int, rows: Iterable[AuditRecord]) -> bool:
        """Adds the rows from `offset` on. Returns False if they don't fit those held, so that all must be
        fetched.

        A record that arrives late is sorted in by its time, which moves the later ones.
        """
        fresh: list[AuditRecord] = [{"mesh": self.mesh, **row} for row in rows if isinstance(row, Mapping)]
        if offset:
            at = offset - self._dropped
            if (
                not 0 <= at < len(self.rows)
                or not fresh
                or row_identity(self.rows[at]) != row_identity(fresh[0])
            ):
                return False
            fresh = [*self.rows[:at], *fresh]
        else:
            self._dropped = 0
        dropped = max(0, len(fresh) - ROWS_MAX)
        self._dropped += dropped
        self.answered_by, fresh = by, fresh[dropped:]
        if fresh != self.rows:
            self.rows = fresh
        return True


def merge_histories(records: Sequence[AuditHistory]) -> list[AuditRecord]:
    """Returns the rows of several meshes, oldest first."""
    if len(records) == 1:
        return records[0].rows
    return sorted(
        (row for record in records for row in record.rows),
        key=lambda row: finite_number(row.get("at_ms")) or 0.0,
    )


class Audit(PolledRows[AuditRow]):
    """Holds the ops of one mesh or several."""

    def __init__(self) -> None:
        # The base class passes back the records that `fold_stepwise` gave it.
        super().__init__(lambda data, now: AuditRow(cast(NamedRecord, data), now))
        self._order: list[AuditRecord] = []
        self._names: Mapping[str, str] = {}

    def clear(self) -> None:
        """Drops all rows, as before the first answer."""
        self._order, self.rows, self.answered_by, self.answered_at, self.error = [], {}, "", None, ""
        self.version += 1

    def fold_stepwise(self, response: PollResponse, now: float) -> Iterator[AuditRow]:
        """Applies `{"rows", "names", "answered_by", "silent"}`: rows oldest first, names by id. If there are
        too many, the newest are kept."""
        fields: Mapping[str, object] = response if isinstance(response, Mapping) else {}
        given: list[AuditRecord] = list_of(fields.get("rows"))
        names = fields.get("names")
        rows = [row for row in given if isinstance(row, Mapping)][-ROWS_MAX:]
        names = dict(names) if isinstance(names, Mapping) else {}
        if (
            self.answered_at is not None
            and rows == self._order
            and names == self._names
            and not (fields.get("silent") or fields.get("notes") or self.missing_text())
        ):
            self.answered_at, self.error = now, ""
            return
        self._order, self._names = rows, names
        yield from super().fold_stepwise({**fields, "rows": with_names(reversed(rows), names)}, now)

    def is_stale(self, row: AuditRow, now: float) -> bool:
        """Returns True if the last answer is old. Records themselves don't age."""
        return self.answered_at is not None and now - self.answered_at > 2 * STALE_S

    def summary(self) -> Line:
        """Returns the number of failed, refused, void and superseded ops, and of wrong signatures."""
        entries = self.rows.values()
        words = [(sum(e.outcome != e.result for e in entries), "failed")]
        words += [
            (sum(e.result == word for e in entries), word) for word in ("refused", "void", "superseded")
        ]
        words.append((sum(e.verified is False for e in entries), "NOT VERIFIED"))
        text = "  ".join(f"{count} {word}" for count, word in words if count)
        return [(text, "hot")] if text else []


def audit_lead(entry: AuditRow, context: CellContext) -> Line:
    """Sign before an op: `!` if it needs attention."""
    return (
        [("!", "dead" if entry.verified is False else "hot")]
        if entry.needs_attention
        else [(context.glyphs.bullet, "text")]
    )


def _when(entry: AuditRow, context: CellContext, cells: int) -> Line:
    text = context.time_text(entry.at_ms) if context.wall_ms is None else formatting.date(entry.at_ms)
    return [(text if width(text) <= cells else formatting.date(entry.at_ms, year=False), "text")]


def _result(entry: AuditRow, context: CellContext, cells: int) -> Line:
    word = entry.outcome
    return (
        [(elide(word, cells, context.glyphs.ellipsis), entry.role)]
        if word
        else [(formatting.UNKNOWN, "soft")]
    )


def _signature(entry: AuditRow, context: CellContext, cells: int) -> Line:
    role = {None: "soft", True: "text", False: "dead"}[entry.verified]
    return [(entry.signature, role)]


AUDIT: tuple[Column[AuditRow], ...] = (
    Column(
        "time", "WHEN", "number", (14, 19), 1, _when, lambda e, now: e.at_ms, "when, by the recording node's clock",
        ideal=lambda e, s: 19, grows=(7,),
    ),
    text_column("op", "COMMAND", (8, 20), 0, lambda e: e.op, "the command", value=lambda e, now: e.text("op"), grows=(0,)),
    text_column("target", "TARGET", (14, 40), 1, lambda e: e.target, "the node that received it", role="name", grows=(1,)),
    text_column("mesh", "MESH", (5, 16), 6, lambda e: e.mesh, "the mesh", kind="word", needs="meshes"),
    Column(
        "result", "RESULT", "word", (8, 20), 0, _result, lambda e, now: e.result or None,
        "done, accepted, refused; `exit 1`: the command failed; void: no longer valid; superseded: replaced by a spec "
        "applied during a network split; sorts the worst first",
        ideal=lambda e, s: width(e.outcome), grows=(1,), weight=lambda e: e.weight,
    ),
    text_column("operator", "OPERATOR", (8, 32), 2, lambda e: e.operator, "who signed it", grows=(4,)),
    Column(
        "signature", "SIGNATURE", "word", (12,), 4, _signature, lambda e, now: e.signature.lower(),
        "verified, NOT VERIFIED, or – if no signature is stored", urgent="unverified",
    ),
    text_column("reason", "REASON", (16, 30, 400), 0, lambda e: e.reason, "why",
        cut=shorten_reason, needs="reason", grows=(1, 4)),
)  # fmt: skip


AUDIT_HIDDEN: tuple[Column[AuditRow], ...] = (
    hidden_column("op_id", "word", "the id of the command", lambda e, now: e.text("op_id") or None),
    hidden_column("id", "word", "the id of its target", lambda e, now: e.text("target") or None),
    hidden_column("by", "text", "the node that recorded it", lambda e, now: e.by_node or None),
    hidden_column(
        "fingerprint", "word", "the key that signed it", lambda e, now: e.text("fingerprint") or None
    ),
    hidden_column("status", "number", "the exit status of a command", lambda e, now: exit_status(e.data)),
    hidden_column("verified", "flag", "whether its signature is valid", lambda e, now: e.verified),
    hidden_column(
        "trouble",
        "flag",
        "whether it had no effect or failed, or its signature is not valid",
        lambda e, now: e.needs_attention,
    ),
)


def audit_facts(rows: list[AuditRow]) -> frozenset[str]:
    """Returns the optional columns that have content."""
    facts = {"reason"} if any(entry.reason for entry in rows) else set()
    facts |= {"unverified"} if any(entry.verified is False for entry in rows) else set()
    return frozenset(facts | ({"meshes"} if len({entry.mesh for entry in rows}) > 1 else set()))


AUDIT_VIEW: PolledView[AuditRow] = PolledView(
    name="audit", about="all recorded commands, with their results and signatures",
    columns=AUDIT, hidden=AUDIT_HIDDEN, items=Audit.read, order=lambda entry: entry.key,
    facts=lambda found, me: audit_facts(found), model=Audit, noun=("command", "commands"), every_s=3,
    lead=audit_lead,
)  # fmt: skip
