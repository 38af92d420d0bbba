"""Defines the checks view: a mesh's checks, problems first, each with a bar of its recent results."""

from itertools import groupby

from agent.protocol.lists.checks import (
    CHECKS,
    COMMAND,
    DISABLED,
    DOWN,
    PARTIAL,
    PENDING,
    UNKNOWN,
    UP,
    WARNING,
    ListedCheck,
    expiry_text,
    rows_per_host,
)
from agent.protocol.lists.checks import STATES as STATE_WORDS
from agent.protocol.lists.list_spec import AnyRow
from agent.text import formatting
from agent.text.safe_text import shorten
from agent.views.drawing.glyphs import Glyphs
from agent.views.drawing.spans import Line
from agent.views.tables.list_view import Fields, States, list_view
from agent.views.tables.polled_rows import PolledRows, ReportedRow
from agent.views.tables.table import CellContext, hidden_column
from agent.views.tables.view_spec import PolledView
from discovery.text import clean

STATES = States(
    {
        DOWN: "dead",
        PARTIAL: "degraded",
        UNKNOWN: "unseen",
        PENDING: "joining",
        UP: "alive",
        WARNING: "degraded",
        DISABLED: "draining",
    },
    counted=(DOWN, PARTIAL, UNKNOWN, WARNING, PENDING, DISABLED),
)
IN_PAUSE = "within its pause, so no new alert fires"
_BAR_STYLES = {"d": (7, "dead"), "p": (4, "degraded"), "u": (1, "alive")}
"""Bar height and colour for down, partial and up. The heights differ so that the bar is readable without colour."""


class CheckRow(ReportedRow[ListedCheck]):
    """A row of the checks view. `node` is the check's first responsive host, or else its first host."""

    __slots__ = ("name", "state")
    spec = CHECKS

    def __init__(self, row: AnyRow, now: float) -> None:
        check = ListedCheck.decode(row)
        super().__init__(check, now)
        self.name = check.name
        self.state = check.state
        self.id = f"{self.mesh}/{clean(self.data.get('id')) or self.name}"
        if check.hosts:
            first = min(check.hosts, key=lambda host: host.absent)
            self.node = first.node
            self.node_id = first.node_id

    @property
    def host_ids(self) -> tuple[str, ...]:
        return tuple(host.node_id for host in self.fields.hosts)

    def belongs_to(self, node_id: str) -> bool:
        return node_id in self.host_ids

    def on_host(self, node_id: str) -> CheckRow:
        """Returns this check's row with only the result of the host `node_id`.

        Only checks that run a command have a result per host. Any other row is returned unchanged.
        """
        if self.fields.kind == COMMAND:
            for host, data in zip(self.fields.hosts, rows_per_host(dict(self.data)), strict=False):
                if host.node_id == node_id:
                    return CheckRow(data | {"id": self.name}, self.received)
        return self

    def age_ms(self, now: float) -> float | None:
        since_ms = self.fields.since_ms
        return None if since_ms is None else since_ms + (now - self.received) * 1000

    def detail(self, now: float) -> str:
        """Explains a failure, an expiring certificate or a pause. Empty if there is nothing to explain."""
        check = self.fields
        is_complete = len(check.results) == len(check.hosts)
        if check.kind == COMMAND and self.state == UP and is_complete and not check.paused:
            return ""
        has_expired = check.cert_left_ms is not None and check.cert_left_ms <= 0
        if has_expired and self.state in (DOWN, PARTIAL):
            return self.reason  # the reason usually names the expiry already, as does the column CERT
        parts = [self.reason]
        if check.expiring:
            parts.append(expiry_text(check))
        if check.paused:
            parts.append(IN_PAUSE)
        return "; ".join(filter(None, parts))

    def paragraph(self, now: float) -> str:
        check = self.fields
        detail = self.detail(now)
        results = ", ".join(
            f"{result.node} {took_text(result.took_ms) if result.ok else 'fails'}" for result in check.results
        )
        verdict = detail if detail.startswith(self.state) else "; ".join(filter(None, (self.state, detail)))
        return "; ".join(filter(None, (f"{self.name} ({check.target}) is {verdict}", results)))

    def search_words(self) -> list[str]:
        check = self.fields
        return [self.name, self.state, check.kind, check.target, *(host.node for host in check.hosts)]


def took_text(ms: float | None) -> str:
    """Formats the duration of a check, which ranges from milliseconds for a probe to hours for a job."""
    return formatting.age(ms) if ms is not None and ms >= 100_000 else formatting.rtt(ms)


def uptime_text(share: float | None) -> str:
    """Returns `99.93%`, rounded down, so that `100%` means no failure at all."""
    if share is None:
        return formatting.UNKNOWN
    return "100%" if share >= 1 else f"{int(max(0.0, share) * 10_000) / 100:.2f}%"


def state_bar(letters: str, glyphs: Glyphs, cells_each: int = 1) -> Line:
    """Draws a check's history as a bar. `letters` has one letter per interval: `u` up, `p` partial or `d` down."""
    line: Line = []
    for letter, run in groupby(letters):
        level, role = _BAR_STYLES.get(letter, (None, "track"))
        glyph = glyphs.separator if level is None and glyphs.name != "ascii" else glyphs.spark[level or 0]
        line.append((glyph * cells_each * len(list(run)), role))
    return line


def _recent(row: CheckRow, context: CellContext, cells: int) -> Line:
    return state_bar(row.fields.recent[-cells:], context.glyphs)


def _certificate(row: CheckRow, context: CellContext, cells: int) -> Line:
    left_ms = row.fields.cert_left_ms
    if left_ms is None:
        return []
    return [(formatting.age(left_ms) if left_ms > 0 else "over", "hot" if row.fields.expiring else "text")]


def _rank(row: CheckRow) -> int:
    return STATE_WORDS.index(row.state) if row.state in STATE_WORDS else 0


def _facts(rows: list[CheckRow], me: str) -> frozenset[str]:
    conditions = {
        "certificates": any(row.fields.cert_left_ms is not None for row in rows),
        "meshes": len({row.mesh for row in rows}) > 1,
    }
    return frozenset(fact for fact, is_true in conditions.items() if is_true)


field: Fields[CheckRow] = Fields(CHECKS)
VIEW: PolledView[CheckRow] = list_view(
    CHECKS,
    field("name", "", (8, 40), 0, role="name"),
    field.mesh(1),
    field("state", "", (8,), 0, cell=STATES.cell, weight=_rank),
    field("since_ms", "FOR", (4,), 1),
    field(
        "took_ms", "TOOK", (5,), 2, kind="number", cell=lambda row, context, cells: [(took_text(row.fields.took_ms),
        "text")],
    ),
    field("recent", "LAST HOURS", (12, 24), 1, cell=_recent, ideal=None, grows=(5,)),
    field("uptime", "", (6,), 3, cell=lambda row, context, cells: [(uptime_text(row.fields.uptime), "text")]),
    field("cert_left_ms", "CERT", (4,), 4, cell=_certificate, needs="certificates"),
    field("target", "", (14, 80), 2, cut=shorten, grows=(3,)),
    hidden=(hidden_column("node", "text", "the host of the checked service or job", lambda row, now: row.node or None),),
    model=lambda: PolledRows(CheckRow),
    order=lambda row: (_rank(row), not row.fields.expiring, row.mesh, row.name),
    detail=CheckRow.detail,
    facts=_facts,
    lead=STATES.lead,
    summary=STATES.summary,
    every_s=2,
    none="no checks; add one with `qd checks add NAME URL`",
    empty=("no checks", "`qd checks add NAME URL` adds one for a website or a port"),
)  # fmt: skip
