"""Lists the pending upgrades of all hosts, those with security fixes first."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agent.core import formatting
from agent.core.formatting import mappings
from agent.core.lists.patches import PATCHES, kept_texts
from agent.core.safe_text import clean, shorten
from agent.views.fleet_answers import FleetAnswers
from agent.views.list_view import Fields, ListRow, list_view
from agent.views.spans import Line
from agent.views.table import CellContext, hidden, text_column
from discovery.wording import counted, some_names

NAMES_MAX = 6
LISTS = (
    ("would_remove", "a full upgrade fails, because it would remove"),
    ("restart_needed", "to restart"),
)
"""The fields with names that a row's remarks show, each with its words."""


def package_text(package: Mapping[str, Any]) -> str:
    """Returns `libssl3 3.0.15 → 3.0.17` for an item of `packages`."""
    name, before, after = (clean(package.get(key)) for key in ("name", "from", "to"))
    return f"{name} {before} → {after}" if before else f"{name} {after} (new)"


def count_line(count: float | None, role: str = "text") -> Line:
    """Returns the cell of a number of upgrades; `role` is for one above 0."""
    return [(formatting.UNKNOWN, "soft")] if count is None else [(f"{count:.0f}", role if count else "text")]


def reboot_line(is_needed: object) -> Line:
    """Returns the cell that says if a host needs a reboot."""
    if not isinstance(is_needed, bool):
        return [(formatting.UNKNOWN, "soft")]
    return [("needed", "degraded") if is_needed else ("no", "text")]


class PatchRow(ListRow):
    """Shows the upgrades of one host."""

    __slots__ = ("packages",)

    def __init__(self, data: Mapping[str, Any], now: float) -> None:
        super().__init__(PATCHES, data, now)
        self.name = self.node
        self.packages = mappings(data.get("packages"))

    @property
    def names(self) -> list[str]:
        return [clean(package.get("name")) for package in self.packages]

    @property
    def remarks(self) -> list[str]:
        """Returns why figures are unknown, why a reboot is needed, and what an upgrade leaves or can't do."""
        why = self.text("reboot_reason")
        texts = (
            f"{what}: {some_names(names, NAMES_MAX)}" for key, what in LISTS if (names := self.listed(key))
        )
        kept = kept_texts(self.listed("kept_back"), self.listed("kept_fixes"))
        return [*filter(None, [self.reason, why and f"reboot: {why}"]), *texts, *kept]

    def listed(self, key: str) -> list[str]:
        """Returns the names in a field that is an array."""
        names = self.data.get(key)
        return [clean(name) for name in names] if isinstance(names, list | tuple) else []

    @property
    def note(self) -> str:
        names, remarks = some_names(self.names, NAMES_MAX), self.remarks
        return "; ".join([*remarks, f"pending: {names}"] if names and remarks else remarks or [names])

    @property
    def headline(self) -> str:
        pending, security = self.figure("pending"), self.figure("security")
        if not pending:
            return "pending upgrades are not known" if pending is None else "no upgrade is pending"
        fixes = "security fixes are not known" if security is None else f"{security:.0f} for security"
        return f"{counted(round(pending), 'upgrade')} pending, {fixes}"

    def paragraph(self, now: float) -> str:
        listed = some_names(map(package_text, self.packages[:12]), 12, len(self.packages))
        return "; ".join(filter(None, (f"{self.node}: {self.headline}", *self.remarks, listed)))

    def search_words(self) -> list[str]:
        return [*super().search_words(), *self.names]


def _summary(rows: Sequence[PatchRow]) -> Line:
    counts = (
        (sum(bool(row.figure("security")) for row in rows), "with security fixes", "degraded"),
        (sum(row.data.get("reboot_needed") is True for row in rows), "to reboot", "degraded"),
        (sum(bool(row.listed("restart_needed")) for row in rows), "with units to restart", "degraded"),
        (sum(row.figure("pending") is None for row in rows), "not known", "soft"),
    )
    return [
        span for count, what, role in counts if count for span in ((f"{count} {what}", role), ("  ", "text"))
    ][:-1]


def _reboot(row: PatchRow, context: CellContext, cells: int) -> Line:
    return reboot_line(row.data.get("reboot_needed"))


field = Fields(PATCHES)
VIEW = list_view(
    PATCHES,
    field("node", "", (10, 40), 0, role="name"),
    field.mesh(),
    field("manager", "", (7, 12), 6),
    field("pending", priority=0),
    field("security", priority=0, cell=lambda row, context, cells: count_line(row.figure("security"), "degraded")),
    field("reboot_needed", "REBOOT", (6,), 0, cell=_reboot),
    field("lists_age_ms", "LISTS", (5,), 2),
    text_column(
        "note", "NOTE", (14, 400), 1, lambda row: row.note, "what isn't known, why it needs a reboot, and the packages",
        cut=shorten, grows=(5,),
    ),
    hidden=(
        hidden("packages", "text", "names of the packages", lambda row, now: " ".join(row.names) or None),
        hidden(
            "restart_needed", "text", "units that still run a replaced program or library",
            lambda row, now: " ".join(row.listed("restart_needed")) or None,
        ),
    ),
    model=lambda: FleetAnswers(PatchRow),
    order=lambda row: (not row.figure("security"), row.data.get("reboot_needed") is not True, row.node),
    summary=_summary,
    noun=("host", "hosts"),
    every_s=5,
)  # fmt: skip
