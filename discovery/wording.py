"""Formats counts, lists of names, durations and advice for use in messages. Pure."""

import re
from collections.abc import Iterable

from discovery.time_units import DAY_MS, HOUR_MS, MINUTE_MS

_UNITS = ((1_000, 2 * MINUTE_MS, "s"), (MINUTE_MS, 2 * HOUR_MS, "min"), (HOUR_MS, 2 * DAY_MS, "h"))
"""Size of a unit, the duration from which the next one is used, and its name."""


def install_advice(extra: str) -> str:
    """Returns instructions for installing an optional extra. They name no package index, as Quarterdeck isn't on one."""
    return f"run `uv tool install --reinstall '.[{extra}]'` in your clone of the repository"


def counted(count: int, noun: str) -> str:
    """Returns `1 node` or `3 nodes`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def some_names(names: Iterable[str], limit: int = 8, total: int | None = None) -> str:
    """Joins up to `limit` names, as in `a, b and 3 more`. Pass `total` if `names` is already incomplete."""
    all_names = list(names)
    shown = all_names[:limit]
    if total is None:
        total = len(all_names)
    text = ", ".join(shown)
    return f"{text} and {total - len(shown)} more" if total > len(shown) else text


def with_advice(error: str, advice: str, code: str | None = None) -> str:
    """Formats an error as `problem (code); advice`. Advice that follows an unquoted semicolon in `error` has priority."""
    semicolons = (match.start() for match in re.finditer("; ", error))
    end = next((index for index in semicolons if error.count("`", 0, index) % 2 == 0), len(error))
    problem, existing_advice = error[:end], error[end + 2 :]
    if code:
        problem = f"{problem} ({code})"
    return f"{problem}; {existing_advice or advice}"


def span_text(ms: float) -> str:
    """Returns a duration, rounded and never below a second: `58 s`, `12 min`, `5 h`, `3 days`."""
    for size, limit, unit in _UNITS:
        if ms < limit:
            return f"{max(1, round(ms / size))} {unit}"
    return f"{round(ms / DAY_MS)} days"
