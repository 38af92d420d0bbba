"""Words for a change that came shortly before trouble. It may be the cause, or not. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from discovery.wording import span_text

NAMED_MAX = 3

Row = Mapping[str, Any]


def hint_text(row: Row, before_ms: int) -> str:
    """Returns `libssl3 3.0.15 → 3.0.17, 4 min before; also on web-2 and web-3, which are well`."""
    what = f"command `{row['text']}`" if row.get("kind") == "command" else row["text"]
    text = f"{what}, {span_text(before_ms)} before"
    if row.get("by"):
        text += f", by {row['by']}"
    well, ill = _names(row.get("well_on")), _names(row.get("ill_on"))
    if well:
        text += f"; also on {_list(well)}, which {'is' if len(well) == 1 else 'are'} well"
    if ill:
        text += f"; also on {_list(ill)}, which {'has' if len(ill) == 1 else 'have'} trouble, too"
    return text


def nearest(rows: Sequence[Row], at_ms: int, within_ms: int) -> str | None:
    """Returns the words for the last change in the time before `at_ms`, or None. A command counts only if nothing else
    changed: a restart shows what an earlier change has broken."""
    before = [row for row in rows if 0 <= at_ms - row["at_ms"] <= within_ms]
    last = max(before, key=lambda row: (row["kind"] != "command", row["at_ms"]), default=None)
    return None if last is None else hint_text(last, at_ms - last["at_ms"])


def _names(value: Any) -> list[str]:
    return [name for name in value if isinstance(name, str)] if isinstance(value, list) else []


def _list(names: Sequence[str]) -> str:
    shown = (
        list(names)
        if len(names) <= NAMED_MAX
        else [*names[: NAMED_MAX - 1], f"{len(names) - NAMED_MAX + 1} more"]
    )
    return " and ".join(filter(None, (", ".join(shown[:-1]), shown[-1])))
