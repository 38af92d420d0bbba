"""Defines the audit view: every operation that a mesh recorded, including refused ones, with result and signature."""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import cast

from agent.protocol.api.audit import AuditRecord
from agent.protocol.lists.listing import Listing
from agent.protocol.ops.message import VERBS
from agent.text import formatting
from agent.text.formatting import finite_number, list_of
from agent.text.safe_text import elide, shorten_reason, width
from agent.views.drawing.spans import Line
from agent.views.events.command_outcome import CommandOutcome
from agent.views.tables.polled_rows import ROWS_MAX, STALE_S, PolledRows, PollResponse
from agent.views.tables.table import CellContext, Column, hidden_column, text_column
from agent.views.tables.view_spec import PolledView

logger = logging.getLogger(__name__)


BAD_RESULTS = frozenset({"refused", "void", "failed"})
"""Results of ops that had no effect."""
REREAD_ROWS = 200
"""Number of newest rows that every poll fetches again, because a recent operation may get its result later."""


class NamedRecord(AuditRecord, total=False):
    """An audit record with node names added. A name is None if the client can't resolve the node's id."""

    target_name: str | None
    node_name: str | None


class AuditFields(CommandOutcome, frozen=True, kw_only=True):
    """A decoded audit record, with text that is safe to print. `AuditRecord` and `NamedRecord` describe the fields."""

    at_ms: float | None = None
    op_id: str | None = None
    target: str | None = None
    target_name: str | None = None
    affects: str | None = None
    operator: str | None = None
    fingerprint: str | None = None
    verified: bool | None = None
    subject: str | None = None
    reason: str | None = None
    node: str = ""
    node_name: str | None = None
    mesh: str = ""


class AuditRow:
    """A row of the audit view. `fields` is the decoded record, and `data` the record as received.

    `target` and `by_node` are node names, or ids if the names are unknown.
    """

    __slots__ = (
        *("affects", "at_ms", "by_node", "data", "fields", "id", "key", "mesh", "node", "op", "reason"),
        *("received", "search", "target"),
    )

    def __init__(self, data: AuditRecord, now: float) -> None:
        self.data = data
        self.fields = record = AuditFields.decode(data)
        self.received = now
        self.id = row_identity(data)
        self.key = (-(record.at_ms or 0.0), self.id)
        # `PolledRows` and the console's search read these attributes from the rows of any view.
        self.at_ms = record.at_ms
        self.node = record.node
        self.mesh = record.mesh

        self.op = record.op.replace("_", " ")
        self.target = record.target_name or record.target or ""
        verb = VERBS.get(record.op)
        self.affects = record.affects or ("mesh" if verb and verb.mesh_wide else self.target)
        """What the op acts on. The `target` of an op on the whole mesh has only committed it."""
        self.reason = ": ".join(filter(None, (record.subject, record.reason)))
        self.by_node = record.node_name or record.node

        words = [self.op, record.op, self.target, record.target, record.operator, record.result]
        words += [self.reason, self.signature, record.op_id, record.fingerprint, self.by_node]
        words += [record.mesh, self.affects, record.outcome]
        self.search = " ".join(word for word in words if word).lower()

    @property
    def signature(self) -> str:
        """The signature's status: `verified`, `NOT VERIFIED`, or a dash if the signed message isn't stored."""
        if self.fields.verified is None:
            return formatting.UNKNOWN
        return "verified" if self.fields.verified else "NOT VERIFIED"

    @property
    def spec_id(self) -> str:
        """Id of the spec that the op applied; empty if it applied none."""
        record = self.fields
        is_applied = record.op == "apply" and record.result not in BAD_RESULTS
        return record.op_id if is_applied and record.op_id else ""

    @property
    def output_log(self) -> str:
        """Name of the log with a failed command's output, as `NODE/run:ID`. Empty for other operations."""
        record = self.fields
        failed = (
            record.op == "run" and record.result != "refused" and record.outcome not in ("", "done", "void")
        )
        return f"{self.target}/run:{record.op_id}" if failed and record.op_id else ""

    @property
    def needs_attention(self) -> bool:
        """True if the op had no effect or failed, or its signature is wrong."""
        record = self.fields
        return record.outcome != record.result or record.result in BAD_RESULTS or record.verified is False

    @property
    def weight(self) -> int:
        """The sort value of the result: problems first, successes last."""
        if self.role != "text":
            return 0
        return 2 if self.fields.result in ("done", "accepted") else 1

    @property
    def role(self) -> str:
        """Colour role of the result."""
        result = self.fields.result
        if self.fields.outcome != result:
            return "hot"
        if result in BAD_RESULTS:
            return "dead" if result == "void" else "hot"
        return "degraded" if result in ("superseded", "unknown") else "text"

    def paragraph(self, now: float) -> str:
        """Returns the whole entry as one paragraph."""
        record = self.fields
        command = self.op or "a command"
        outcome = record.outcome or "no outcome on record"
        signer = record.operator or "an unknown operator"
        if record.fingerprint and record.fingerprint != record.operator:
            signer = f"{record.operator or ''} ({record.fingerprint})"
        parts = [
            f"{command} on {self.affects}" if self.affects else command,
            f"by {signer}",
            f"{outcome}: {self.reason}" if self.reason else outcome,
            "no signature is stored" if record.verified is None else f"signature {self.signature}",
            formatting.date(record.at_ms),
        ]
        if record.op_id:
            parts.append(f"id {record.op_id}")
        if self.by_node:
            parts.append(f"recorded by {self.by_node}")
        return "; ".join(filter(None, parts))


def row_identity(data: AuditRecord) -> str:
    """Returns a key for an audit record, made of its time, operation and nodes."""
    return "/".join(str(data.get(key)) for key in ("at_ms", "op_id", "op", "target", "node"))


def json_status(record: AuditRecord) -> int | None:
    """Returns the `status` that `--json` prints for a record: the exit status of a command, and otherwise None."""
    status = record.get("status")
    return status if record.get("op") == "run" and isinstance(status, int) else None


def with_names(rows: Iterable[AuditRecord], names: Mapping[str, str]) -> list[NamedRecord]:
    """Returns copies of the records with node names and exit status added. `names` maps node ids to names."""
    return [
        {
            **row,
            "target_name": names.get(str(row.get("target"))),
            "node_name": names.get(str(row.get("node"))),
            "status": json_status(row),
        }
        for row in rows
    ]


class AuditHistory:
    """A cache of one mesh's audit records, oldest first. After the first poll, only the newest are fetched again."""

    def __init__(self, mesh: str = "") -> None:
        self.mesh = mesh
        self.rows: list[AuditRecord] = []
        self.answered_by = ""
        """Name of the node that sent the records. Offsets are valid only for that node."""
        self.gaps = Listing()
        """The nodes whose records were missing from the latest response."""
        self._dropped = 0
        """Number of old records that were evicted from the cache."""

    def next_offset(self, node_name: str) -> int:
        """Returns the offset of the first record to request from the node."""
        return self._dropped + max(0, len(self.rows) - REREAD_ROWS) if node_name == self.answered_by else 0

    def apply(self, node_name: str, offset: int, rows: Iterable[AuditRecord]) -> bool:
        """Replaces the cached records from `offset` on.

        Returns False if the offsets have shifted, in which case the caller must fetch all records. That happens when the
        node receives a record late and inserts it by its time.
        """
        records: list[AuditRecord] = [{"mesh": self.mesh, **row} for row in rows if isinstance(row, Mapping)]
        if offset:
            index = offset - self._dropped
            overlaps = bool(records) and 0 <= index < len(self.rows)
            if not overlaps or row_identity(self.rows[index]) != row_identity(records[0]):
                logger.debug("audit records of %s don't match the cache at offset %s", node_name, offset)
                return False
            records = [*self.rows[:index], *records]
        else:
            self._dropped = 0

        excess = max(0, len(records) - ROWS_MAX)
        self._dropped += excess
        records = records[excess:]
        self.answered_by = node_name
        if records != self.rows:
            self.rows = records
        return True


def merge_histories(histories: Sequence[AuditHistory]) -> list[AuditRecord]:
    """Returns the rows of several meshes, oldest first."""
    if len(histories) == 1:
        return histories[0].rows
    return sorted(
        (row for history in histories for row in history.rows),
        key=lambda row: finite_number(row.get("at_ms")) or 0.0,
    )


class Audit(PolledRows[AuditRow]):
    """The audit rows from the latest poll, of one or more meshes."""

    def __init__(self) -> None:
        # The base class passes back the records that `fold_stepwise` gave it.
        super().__init__(lambda data, now: AuditRow(cast(NamedRecord, data), now))
        self._records: list[AuditRecord] = []
        self._names: Mapping[str, str] = {}

    def clear(self) -> None:
        """Drops all rows, as before the first poll."""
        self._records = []
        self.rows = {}
        self.last_response_at = None
        self.error = ""
        self.version += 1

    def fold_stepwise(self, response: PollResponse, now: float) -> Iterator[AuditRow]:
        """Applies a poll response, keeping the newest `ROWS_MAX` records.

        The response has `rows`, oldest first, and `names`, which maps node ids to names.
        """
        if isinstance(response, Listing):  # from `read_once`
            response = {"rows": response.rows}
        fields: Mapping[str, object] = response if isinstance(response, Mapping) else {}
        received: list[AuditRecord] = list_of(fields.get("rows"))
        records = [record for record in received if isinstance(record, Mapping)][-ROWS_MAX:]
        names = fields.get("names")
        names = dict(names) if isinstance(names, Mapping) else {}

        is_unchanged = self.last_response_at is not None and records == self._records and names == self._names
        if is_unchanged and not (fields.get("silent") or fields.get("notes") or self.missing_text()):
            # The same complete response as last time needs no new rows.
            self.last_response_at = now
            self.error = ""
            return

        self._records = records
        self._names = names
        yield from super().fold_stepwise({**fields, "rows": with_names(reversed(records), names)}, now)

    def is_stale(self, row: AuditRow, now: float) -> bool:
        """Returns True if the latest successful poll is too old. The age of the record doesn't matter."""
        return self.last_response_at is not None and now - self.last_response_at > 2 * STALE_S

    def summary(self) -> Line:
        """Counts the failed, refused, void and superseded operations, and the invalid signatures, for display."""
        records = [entry.fields for entry in self.rows.values()]
        counts = [(sum(record.outcome != record.result for record in records), "failed")]
        counts += [
            (sum(record.outcome == label for record in records), label)
            for label in ("refused", "void", "superseded")
        ]
        counts.append((sum(record.verified is False for record in records), "NOT VERIFIED"))
        text = "  ".join(f"{count} {label}" for count, label in counts if count)
        return [(text, "hot")] if text else []


def audit_lead(entry: AuditRow, context: CellContext) -> Line:
    """Returns the icon in front of an audit row: `!` if the operation needs attention."""
    if not entry.needs_attention:
        return [(context.glyphs.bullet, "text")]
    return [("!", "dead" if entry.fields.verified is False else "hot")]


def _when(entry: AuditRow, context: CellContext, cells: int) -> Line:
    text = context.time_text(entry.at_ms) if context.wall_ms is None else formatting.date(entry.at_ms)
    return [(text if width(text) <= cells else formatting.date(entry.at_ms, year=False), "text")]


def _target(entry: AuditRow, context: CellContext, cells: int) -> Line:
    text = entry.target if context.for_scripts else entry.affects
    return [(elide(text, cells, context.glyphs.ellipsis), "name")] if text else [(formatting.UNKNOWN, "soft")]


def _result(entry: AuditRow, context: CellContext, cells: int) -> Line:
    record = entry.fields
    outcome = (record.failure_text or record.result) if context.for_scripts else record.outcome
    if not outcome:
        return [(formatting.UNKNOWN, "soft")]
    return [(elide(outcome, cells, context.glyphs.ellipsis), entry.role)]


def _signature(entry: AuditRow, context: CellContext, cells: int) -> Line:
    role = {None: "soft", True: "text", False: "dead"}[entry.fields.verified]
    return [(entry.signature, role)]


AUDIT: tuple[Column[AuditRow], ...] = (
    Column(
        "time", "WHEN", "number", (14, 19), 1, _when, lambda row, now: row.at_ms, "when, by the recording host's clock",
        ideal=lambda row, context: 19, grows=(7,),
    ),
    text_column(
        "op", "COMMAND", (8, 20), 0, lambda row: row.op, "the command", value=lambda row, now: row.fields.op, grows=(0,),
    ),
    Column(
        "target", "TARGET", "text", (14, 40), 1, _target, lambda row, now: row.target or None,
        "what it acts on; filters and piped output use the host that received it",
        ideal=lambda row, context: width(row.target if context.for_scripts else row.affects), grows=(1,),
    ),
    text_column("mesh", "MESH", (5, 16), 6, lambda row: row.mesh, "the mesh", kind="word", needs="meshes"),
    Column(
        "result", "RESULT", "word", (8, 20), 0, _result, lambda row, now: row.fields.result or None,
        "done, accepted, refused, failed, `exit N`, void or superseded. A void command is invalid, as when its key was "
        "revoked. A superseded spec was overridden by one applied during a network split",
        ideal=lambda row, context: width(row.fields.outcome), grows=(1,), weight=lambda row: row.weight,
    ),
    text_column("operator", "OPERATOR", (8, 32), 2, lambda row: row.fields.operator or "", "who signed it", grows=(4,)),
    Column(
        "signature", "SIGNATURE", "word", (12,), 4, _signature, lambda row, now: row.signature.lower(),
        "verified, NOT VERIFIED, or – if no signature is stored", urgent="unverified",
    ),
    text_column("reason", "REASON", (16, 30, 400), 0, lambda row: row.reason, "why",
        cut=shorten_reason, needs="reason", grows=(1, 4)),
)  # fmt: skip


AUDIT_HIDDEN: tuple[Column[AuditRow], ...] = (
    hidden_column("op_id", "word", "the id of the command", lambda row, now: row.fields.op_id or None),
    hidden_column("id", "word", "the target's id", lambda row, now: row.fields.target or None),
    hidden_column("by", "text", "the host that recorded the command", lambda row, now: row.by_node or None),
    hidden_column(
        "fingerprint", "word", "the key that signed it", lambda row, now: row.fields.fingerprint or None
    ),
    hidden_column(
        "status", "number", "the exit status of a command", lambda row, now: row.fields.exit_status
    ),
    hidden_column("verified", "flag", "whether its signature is valid", lambda row, now: row.fields.verified),
    hidden_column(
        "trouble",
        "flag",
        "whether the command failed, had no effect or has an invalid signature",
        lambda row, now: row.needs_attention,
    ),
)


def _facts(rows: list[AuditRow], me: str) -> frozenset[str]:
    """Returns the flags, such as `reason`, that enable optional columns for these rows (see `Column.needs`)."""
    conditions = {
        "reason": any(entry.reason for entry in rows),
        "unverified": any(entry.fields.verified is False for entry in rows),
        "meshes": len({entry.mesh for entry in rows}) > 1,
    }
    return frozenset(fact for fact, is_true in conditions.items() if is_true)


AUDIT_VIEW: PolledView[AuditRow] = PolledView(
    name="audit", about="all recorded commands, with their results and signatures",
    columns=AUDIT, hidden=AUDIT_HIDDEN, items=Audit.read, order=lambda entry: entry.key,
    facts=_facts, model=Audit, noun=("command", "commands"), every_s=3,
    lead=audit_lead,
)  # fmt: skip
