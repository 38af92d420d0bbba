"""The result of a benchmark: samples of one quantity, beside its limit."""

import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Figure:
    """Samples of one quantity. `bar` is the largest median allowed, or with `at_least` the smallest."""

    what: str
    unit: str
    samples: Sequence[float]
    bar: float | None = None
    at_least: bool = False
    note: str = ""
    runs: int | None = field(default=None)
    """Number of runs, if one run gives many samples."""

    @property
    def median(self) -> float:
        return statistics.median(self.samples)

    @property
    def met(self) -> bool | None:
        """Returns True if the median keeps the limit; None without one."""
        if self.bar is None or not self.samples:
            return None
        return self.median >= self.bar if self.at_least else self.median <= self.bar

    def cells(self) -> list[str]:
        """Returns the row for the table."""
        bar = "" if self.bar is None else f"{'≥' if self.at_least else '≤'} {number(self.bar)} {self.unit}"
        if not self.samples:
            return [self.what, "–", "–", "0", bar, "", self.note]
        span = f"{number(min(self.samples))} … {number(max(self.samples))}"
        runs = (
            str(len(self.samples)) if self.runs is None else f"{self.runs} × {len(self.samples) // self.runs}"
        )
        verdict = {True: "met", False: "**over**", None: ""}[self.met]
        return [self.what, f"{number(self.median)} {self.unit}", span, runs, bar, verdict, self.note]

    def line(self) -> str:
        """Returns the line that is printed meanwhile."""
        return " · ".join(cell for cell in self.cells() if cell)

    def document(self) -> dict[str, object]:
        return {
            "what": self.what,
            "unit": self.unit,
            "median": self.median if self.samples else None,
            "samples": [round(s, 6) for s in self.samples],
            "bar": self.bar,
            "at_least": self.at_least,
            "met": self.met,
            "note": self.note,
        }


def number(value: float) -> str:
    """Formats a number with three significant digits and a comma for thousands."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}"


def markdown(figures: Iterable[Figure]) -> str:
    """Formats the figures as a Markdown table."""
    head = ["what", "median", "range", "runs", "bar", "", "note"]
    lines = [head, ["---"] * len(head), *(figure.cells() for figure in figures)]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
