"""Columns of the fleet view for pending upgrades. Each is shown while a host has a value in it."""

from __future__ import annotations

from collections.abc import Sequence

from agent.views.node_row import NodeRow, NumberKey
from agent.views.patches import count_line, reboot_line
from agent.views.table import Column


def _count(key: NumberKey, title: str, priority: int, role: str, about: str) -> Column[NodeRow]:
    return Column(
        key, title, "number", (len(title),), priority, lambda row, context, cells: count_line(row.figure(key), role),
        lambda row, now: row.figure(key), about, right=True, needs=key,
    )  # fmt: skip


SHOWN: tuple[Column[NodeRow], ...] = (
    _count("patches", "PATCHES", 5, "text", "pending upgrades of its host"),
    _count("security_patches", "SEC", 6, "degraded", "pending upgrades with security fixes"),
    Column(
        "reboot_needed", "REBOOT", "flag", (6,), 5, lambda row, context, cells: reboot_line(row.fields.reboot_needed),
        lambda row, now: bool(row.fields.reboot_needed), "whether its host needs a reboot", right=True,
        needs="reboot_needed",
    ),
)  # fmt: skip


def patch_facts(rows: Sequence[NodeRow]) -> set[str]:
    """Returns the keys of the columns that have content."""
    return {column.key for column in SHOWN if any(column.value(row, 0.0) for row in rows)}
