"""Counts, lists of names, durations and advice as they stand in a sentence. Pure."""

from __future__ import annotations

from collections.abc import Iterable

_UNITS = ((1_000, 120_000, "s"), (60_000, 7_200_000, "min"), (3_600_000, 172_800_000, "h"))
"""Size of a unit, the duration from which the next one is used, and its name."""


def install_advice(extra: str) -> str:
    """Returns how to install an optional extra. It names no package index, because Quarterdeck is published on none."""
    return f"run `uv tool install --reinstall '.[{extra}]'` in your clone of the repository"


def counted(count: int, noun: str) -> str:
    """Returns `1 node` or `3 nodes`."""
    return f"{count} {noun}{'s' * (count != 1)}"


def some_names(names: Iterable[str], most: int = 8, total: int | None = None) -> str:
    """Returns `a, b and 3 more`, with `most` names at most. `total` also counts those whose names aren't known."""
    listed = list(names)
    more = (len(listed) if total is None else total) - len(listed[:most])
    return ", ".join(listed[:most]) + (f" and {more} more" if more > 0 else "")


def with_advice(error: str, advice: str, code: str | None = None) -> str:
    """Returns an error in the form `what: why (code); what to do`. Advice that the error has already is kept, in place
    of `advice`."""
    why, _, own = error.partition("; ")
    return f"{why} ({code}); {own or advice}" if code else f"{why}; {own or advice}"


def span_text(ms: float) -> str:
    """Returns a duration, rounded and never below a second: `58 s`, `12 min`, `5 h`, `3 days`."""
    for size, limit, unit in _UNITS:
        if ms < limit:
            return f"{max(1, round(ms / size))} {unit}"
    return f"{round(ms / 86_400_000)} days"
