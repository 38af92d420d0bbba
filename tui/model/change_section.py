"""Changes of a host shortly before its trouble, as the node's page shows them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agent.core.formatting import mappings, number
from agent.core.safe_text import clean
from agent.host.changes.hint import hint_text, is_bookkeeping
from agent.views.spans import Line
from tui.model.node_sections import wrapped

SHOWN_MAX = 8


def changes_before(document: Mapping[str, Any], cells: int) -> list[Line]:
    """Returns the nearest changes, the last one first, each with the hosts that had the same one."""
    rows = [row for row in mappings(document.get("changes")) if not is_bookkeeping(row)]
    lines: list[Line] = []
    for row in rows[:SHOWN_MAX]:
        text = clean(hint_text({**row, "text": row.get("text")}, round(number(row.get("before_ms")) or 0)))
        lines += wrapped(text, cells)
    if len(rows) > SHOWN_MAX:
        lines.append([(f" and {len(rows) - SHOWN_MAX} more; `qd changes` lists them", "soft")])
    return lines
