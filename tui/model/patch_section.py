"""Pending upgrades of a host, as the node's page shows them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agent.core import formatting
from agent.core.formatting import mappings
from agent.core.safe_text import shorten
from agent.views.patches import PatchRow, package_text
from agent.views.spans import Line
from tui.model.node_sections import wrapped

SHOWN_MAX = 8


def patch_lines(document: Mapping[str, Any], cells: int) -> list[Line]:
    """Returns the counts and the first packages; nothing before the host has read its packages."""
    found = [data for data in mappings(document.get("patches")) if data.get("reboot_needed") is not None]
    if not found:
        return []
    row = PatchRow(found[0], 0.0)
    age_ms = row.figure("lists_age_ms")
    lines = wrapped(
        row.headline + ("" if age_ms is None else f", by lists of {formatting.age(age_ms)} ago"), cells
    )
    lines += [line for remark in row.remarks for line in wrapped(remark, cells)]
    for package in row.packages[:SHOWN_MAX]:
        mark: Line = [("  security", "degraded")] if package.get("security") else []
        lines.append([(f"   {shorten(package_text(package), cells - 14)}", "text"), *mark])
    if (more := len(row.packages) - SHOWN_MAX) > 0:
        lines.append([(f"   and {more} more; `qd patches {row.node}` lists them", "soft")])
    return lines
