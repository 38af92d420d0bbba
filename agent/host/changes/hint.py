"""Words for a change that came shortly before trouble. It may be the cause, or not. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any

from discovery.wording import span_text

NAMED_MAX = 3
NAME_CHARS_MIN = 3
NARROW_KINDS = ("file", "unit", "image")
JUST_BEFORE_MS = 120_000
"""Time in which a change of NARROW_KINDS, which concerns one program, counts for the trouble of another."""
BOOKKEEPING = re.compile(
    r"([-~]|\.(new|old|bak|tmp|swp|lock|cache|(dpkg|ucf)-\w+|rpm(new|save)))$"
    r"|^/etc/(sub[ug]id|mailcap|\.updated|needrestart/conf\.d/quarterdeck\.conf)$"
)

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


def names_service(row: Row, service: str) -> bool:
    name = re.split(r"[.@]", service)[0].lower()
    return len(name) >= NAME_CHARS_MIN and name in str(row["text"]).lower()


def is_named_in(row: Row, error: str) -> bool:
    return row["kind"] == "file" and bool(row.get("subject")) and row["subject"] in error


def nearest(rows: Sequence[Row], at_ms: int, within_ms: int, failed: str = "", error: str = "") -> str | None:
    """Returns the words for the likeliest cause among the changes before `at_ms`, or None. `failed`: the service.

    A change that names the service, or a file that its error names, comes first; then the last one. A command counts only if
    nothing else changed: a restart shows what an earlier change has broken.
    """

    def names_it(row: Row) -> bool:
        return names_service(row, failed) or is_named_in(row, error)

    before = [
        row
        for row in rows
        if 0 <= at_ms - row["at_ms"] <= within_ms
        and not is_bookkeeping(row)
        and (names_it(row) or row["kind"] not in NARROW_KINDS or at_ms - row["at_ms"] <= JUST_BEFORE_MS)
    ]
    last = max(before, key=lambda row: (row["kind"] != "command", names_it(row), row["at_ms"]), default=None)
    return None if last is None else hint_text(last, at_ms - last["at_ms"])


def is_bookkeeping(row: Row) -> bool:
    """Returns True for a file that programs write beside a real change: a backup, a lock, a cache."""
    return row.get("kind") == "file" and BOOKKEEPING.search(str(row.get("subject"))) is not None


def _names(value: Any) -> list[str]:
    return [name for name in value if isinstance(name, str)] if isinstance(value, list) else []


def _list(names: Sequence[str]) -> str:
    shown = (
        list(names)
        if len(names) <= NAMED_MAX
        else [*names[: NAMED_MAX - 1], f"{len(names) - NAMED_MAX + 1} more"]
    )
    return " and ".join(filter(None, (", ".join(shown[:-1]), shown[-1])))
