"""Lists the failures of all nodes, newest first."""

from collections.abc import Iterable, Iterator

from agent.protocol.lists.failures import EVENT_SOURCES, FAILURES, ListedFailure
from agent.protocol.lists.list_spec import AnyRow
from agent.text import formatting
from agent.text.formatting import finite_number
from agent.text.safe_text import shorten_reason
from agent.views.drawing.spans import Line
from agent.views.filters.locator import Locator, Term
from agent.views.tables.list_view import Fields, list_view
from agent.views.tables.polled_rows import PolledRows, PollResponse, ReportedRow
from agent.views.tables.table import CellContext, Column, text_column, time_column
from agent.views.tables.view_spec import PolledView


class FailureRow(ReportedRow[ListedFailure]):
    """A row of the failures view. Its age is the age that the node reported, plus the time since it was received."""

    __slots__ = (
        "action",
        "at_ms",
        "changed",
        "from_replica",
        "is_superseded",
        "key",
        "source",
        "target",
    )
    spec = FAILURES

    def __init__(self, row: AnyRow, now: float) -> None:
        failure = ListedFailure.decode(row)
        super().__init__(failure, now)
        self.at_ms = finite_number(self.data.get("at_ms"))  # the struct would have 0 for a missing time
        self.source = failure.source or ""
        self.action = failure.action or ""
        self.target = failure.target or ""
        self.from_replica = failure.from_replica or ""
        self.changed = failure.changed or ""
        """The last change on the host before the failure, which is shown as a possible cause."""
        self.id = f"{self.node_id or self.node}/{self.at_ms}/{self.action}/{self.target}"
        self.key = (-(self.at_ms or 0.0), self.node, self.action, self.target)
        self.is_superseded = False
        """True if a newer failure of the same daemon sets the time of the next start."""

    @property
    def is_event(self) -> bool:
        """True for a one-off failure, which has no recovery."""
        return self.source in EVENT_SOURCES

    @property
    def place(self) -> str:
        """The host's name, or `@mesh` for a check of an external address."""
        return self.node or f"@{self.mesh}"

    def link_target(self) -> Locator | None:
        """Returns the view and filter that Enter opens on this row, or None to open the host's page.

        A failed check that belongs to no host opens the checks view, filtered to that check.
        """
        if self.source != "check" or self.node_id:
            return None
        return Locator("checks", (Term("compare", self.target, "name"),))

    def left_ms(self, now: float) -> float | None:
        """Milliseconds until the next attempt; None if there is none, negative once it is past."""
        until = self.fields.until_ms
        if until is not None:
            return None if self.is_superseded else until - (now - self.received) * 1000
        after = self.fields.retry_after_ms
        age = self.age_ms(now)
        return None if after is None or age is None else after - age

    def retry_text(self, now: float) -> str:
        """Returns a countdown until the failed action may be tried again, or an empty string if there is none.

        The text is like `rests 4:20` if the node reported how long new attempts are blocked (`until_ms`), and like
        `retry 0:03` if it reported only a delay after the failure (`retry_after_ms`).
        """
        left = self.left_ms(now)
        if left is None or left <= 0:
            return ""
        return f"{'retry' if self.fields.until_ms is None else 'rests'} {formatting.countdown(left)}"

    @property
    def reason_text(self) -> str:
        """The reason for the failure. Adds `from the copy on NODE` if a dead node's record was read from a replica."""
        mark = f"from the copy on {self.from_replica}" if self.from_replica else ""
        return ", ".join(part for part in (self.reason, mark) if part)

    def paragraph(self, now: float) -> str:
        """Returns everything about the failure as one paragraph."""
        age = self.age_ms(now)
        parts = [
            f"{self.action} {self.target}".strip() or "failure",
            f"on {self.node}" if self.node else "",
            f"reported by {self.source}" if self.source else "",
            self.reason_text or "no reason given",
            self.retry_text(now),
            "" if age is None else f"{formatting.age(age)} ago",
            f"possible cause: {self.changed}" if self.changed else "",
        ]
        return "; ".join(part for part in parts if part)

    def search_words(self) -> list[str]:
        return [self.source, self.action, self.target, self.from_replica]


class Failures(PolledRows[FailureRow]):
    """The failures from the latest poll."""

    def __init__(self) -> None:
        super().__init__(FailureRow)

    def fold_stepwise(self, response: PollResponse, now: float) -> Iterator[FailureRow]:
        """Applies a poll response, and then marks each daemon's older failures as superseded."""
        yield from super().fold_stepwise(response, now)
        mark_superseded(sorted(self.rows.values(), key=lambda row: row.at_ms or 0.0))


def mark_superseded(failures: Iterable[FailureRow]) -> None:
    """Marks all but each daemon's newest failure as superseded, so that only one shows a countdown.

    `failures` must be sorted oldest first.
    """
    retried = [row for row in failures if row.source == "daemon" or row.fields.until_ms is not None]
    newest = {(row.node_id, row.node, row.target): row for row in retried}
    for failure in retried:
        failure.is_superseded = newest[failure.node_id, failure.node, failure.target] is not failure


def _next_attempt(failure: FailureRow, context: CellContext, cells: int) -> Line:
    text = failure.retry_text(context.now)
    if not context.for_scripts:  # scripts parse the word in a pipe
        text = text.replace("rests", "retry")
    return [(text, "degraded")] if text else []


def failure_lead(failure: FailureRow, context: CellContext) -> Line:
    """Returns the icon in front of a failure, which marks a scheduled retry or a dead node."""
    if failure.retry_text(context.now):
        return [("!", "hot")]
    if failure.from_replica:
        return [(context.glyphs.state("dead"), "dead")]
    return [(context.glyphs.bullet, "text")]


def _possible_causes(failures: list[FailureRow]) -> list[str]:
    """Returns a line for each service, naming the host change that preceded its newest failure."""
    newest = {
        (failure.target or failure.source, failure.node): failure.changed for failure in reversed(failures)
    }
    return [
        f"possible cause of {target} on {node}: {change}"
        for (target, node), change in newest.items()
        if change
    ]


field: Fields[FailureRow] = Fields(FAILURES)
VIEW: PolledView[FailureRow] = list_view(
    FAILURES,
    time_column(lambda row: row.at_ms, 4, FAILURES.fields["at_ms"].about, "soft"),
    field("age_ms", priority=1),
    field("node", "", (14, 40), 1, role="name", grows=(3,)),
    field.mesh(),
    field("source", "", (8, 16), 5, grows=()),
    field("action", "", (10, 30), 3, needs="action"),
    field("target", "", (8, 32), 1),
    Column(
        "next", "NEXT", "duration", (10,), 1, _next_attempt, FailureRow.left_ms, "time until the next attempt", needs="next",
    ),
    text_column(
        "reason", "REASON", (14, 40, 400), 0, lambda row: row.reason_text,
        "cause of the failure", cut=shorten_reason, grows=(2, 3),
    ),
    hidden=(field.hidden("retry_after_ms", "retry"),),
    model=Failures,
    order=lambda row: row.key,
    lead=failure_lead,
    footnotes=_possible_causes,
    every_s=1,
)  # fmt: skip
