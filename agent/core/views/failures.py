"""Lists the failures of all nodes, newest first."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from agent.core.views import formatting
from agent.core.views.fleet_answers import FleetAnswers, ReportedRow
from agent.core.views.formatting import number
from agent.core.views.safe_text import clean, shorten_reason, width
from agent.core.views.spans import Line
from agent.core.views.table import CellContext, Column, hidden, text_cell, time_column

Cell = Callable[["FailureRow", CellContext, int], Line]


class FailureRow(ReportedRow):
    """Shows one failure. Its age is measured by its node's clock, and then by the viewer's."""

    __slots__ = ("action", "at_ms", "changed", "from_replica", "is_superseded", "key", "source", "target")

    def __init__(self, data: Mapping[str, Any], now: float) -> None:
        super().__init__(data, now)
        self.at_ms = number(data.get("at_ms"))
        self.source = clean(data.get("source"))
        self.action = clean(data.get("action"))
        self.target = clean(data.get("target"))
        self.from_replica = clean(data.get("from_replica"))
        self.changed = clean(data.get("changed"))
        """The nearest change of the host before it, as a hint."""
        self.id = f"{self.node_id or self.node}/{self.at_ms}/{self.action}/{self.target}"
        self.key = (-(self.at_ms or 0.0), self.node, self.action, self.target)
        self.is_superseded = False
        """True if a newer failure of the same daemon sets the time of the next start."""

    def left_ms(self, now: float) -> float | None:
        """Milliseconds until the next attempt; None if there is none, negative once it is past."""
        until = self.figure("until_ms")
        if until is not None:
            return None if self.is_superseded else until - (now - self.received) * 1000
        after, age = self.figure("retry_after_ms"), self.age_ms(now)
        return None if after is None or age is None else after - age

    def retry_text(self, now: float) -> str:
        """Returns `rests 4:20` or `retry 0:03`; empty if no attempt is waited for."""
        left = self.left_ms(now)
        if left is None or left <= 0:
            return ""
        return f"{'retry' if self.figure('until_ms') is None else 'rests'} {formatting.countdown(left)}"

    @property
    def reason_text(self) -> str:
        """Reason, and the node whose replica it was read from if its own node is dead."""
        mark = f"from the copy on {self.from_replica}" if self.from_replica else ""
        return ", ".join(part for part in (self.reason, mark) if part)

    def paragraph(self, now: float) -> str:
        """Returns everything about the failure as one paragraph."""
        age = self.age_ms(now)
        parts = [
            f"{self.action} {self.target}".strip() or "failure",
            f"on {self.node}",
            f"reported by {self.source}" if self.source else "",
            self.reason_text or "no reason given",
            self.retry_text(now),
            "" if age is None else f"{formatting.age(age)} ago",
            f"possible cause: {self.changed}" if self.changed else "",
        ]
        return "; ".join(part for part in parts if part)

    def search_words(self) -> list[str]:
        return [self.source, self.action, self.target, self.from_replica]


class Failures(FleetAnswers[FailureRow]):
    """Holds the failures of the last answer."""

    def __init__(self) -> None:
        super().__init__(FailureRow)

    def fold(self, answer: object, now: float) -> None:
        """Applies an answer."""
        super().fold(answer, now)
        drop_old_rests(sorted(self.rows.values(), key=lambda f: f.at_ms or 0.0))


def drop_old_rests(failures: Iterable[FailureRow]) -> None:
    """Marks all but the newest failure of each daemon as superseded, so that one countdown is shown. The
    oldest comes first."""
    resting = [f for f in failures if f.source == "daemon" or f.figure("until_ms") is not None]
    newest = {(f.node_id, f.node, f.target): f for f in resting}
    for failure in resting:
        failure.is_superseded = newest[failure.node_id, failure.node, failure.target] is not failure


def _age(failure: FailureRow, context: CellContext, cells: int) -> Line:
    return [(formatting.age(failure.age_ms(context.now)), "text")]


def _then(failure: FailureRow, context: CellContext, cells: int) -> Line:
    return [(failure.retry_text(context.now), "hot")] if failure.retry_text(context.now) else []


FAILURES: tuple[Column[FailureRow], ...] = (
    time_column(lambda f: f.at_ms, 4, "when, by the clock of its node"),
    Column("age", "AGE", "duration", (4,), 1, _age, lambda f, now: f.age_ms(now), "how long ago", right=True),
    Column(
        "node", "NODE", "text", (14, 40), 1, text_cell(lambda f: f.node, "name"), lambda f, now: f.node or None,
        "the node where it failed", ideal=lambda f, s: width(f.node), grows=(3,),
    ),
    Column(
        "mesh", "MESH", "word", (5, 16), 6, text_cell(lambda f: f.mesh), lambda f, now: f.mesh or None,
        "the mesh it is in", needs="meshes", ideal=lambda f, s: width(f.mesh),
    ),
    Column(
        "source", "SOURCE", "word", (8, 16), 5, text_cell(lambda f: f.source), lambda f, now: f.source or None,
        "the part of the agent that reported it", ideal=lambda f, s: width(f.source),
    ),
    Column(
        "action", "ACTION", "word", (10, 30), 3, text_cell(lambda f: f.action), lambda f, now: f.action or None,
        "what the node tried to do", needs="action", ideal=lambda f, s: width(f.action), grows=(3,),
    ),
    Column(
        "target", "TARGET", "text", (8, 32), 1, text_cell(lambda f: f.target), lambda f, now: f.target or None,
        "the service, file or node concerned", ideal=lambda f, s: width(f.target), grows=(1,),
    ),
    Column(
        "next", "NEXT", "duration", (10,), 1, _then, lambda f, now: f.left_ms(now),
        "time until the next attempt", needs="next",
    ),
    Column(
        "reason", "REASON", "text", (14, 40, 400), 0, text_cell(lambda f: f.reason_text, cut=shorten_reason),
        lambda f, now: f.reason_text or None,
        "the reason, and the node whose copy reported it", ideal=lambda f, s: width(f.reason_text), grows=(2, 3),
    ),
)  # fmt: skip


FAILURES_HIDDEN: tuple[Column[FailureRow], ...] = (
    hidden("id", "word", "the id of its node", lambda f, now: f.node_id or None),
    hidden("from_replica", "text", "the node whose copy reported it", lambda f, now: f.from_replica or None),
    hidden("changed", "text", "the nearest change of the host before it", lambda f, now: f.changed or None),
    hidden(
        "retry", "duration", "the pause before the next attempt", lambda f, now: f.figure("retry_after_ms")
    ),
)


def failure_facts(rows: list[FailureRow]) -> frozenset[str]:
    """Returns the optional columns that have content."""
    facts = {"meshes"} if len({failure.mesh for failure in rows}) > 1 else set()
    facts |= {"action"} if any(failure.action for failure in rows) else set()
    return frozenset(facts | ({"next"} if any(f.retry_text(f.received) for f in rows) else set()))


def failure_lead(failure: FailureRow, context: CellContext) -> Line:
    """Sign before a failure: an attempt is due, its node is dead, or neither."""
    if failure.retry_text(context.now):
        return [("!", "hot")]
    return (
        [(context.glyphs.state("dead"), "dead")]
        if failure.from_replica
        else [(context.glyphs.bullet, "text")]
    )
