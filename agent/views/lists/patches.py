"""Lists the pending upgrades of all hosts, those with security fixes first."""

from collections.abc import Sequence

from agent.protocol.lists.list_spec import AnyRow
from agent.protocol.lists.patches import PATCHES, ListedPatches, kept_back_texts
from agent.text.safe_text import shorten
from agent.views.drawing.cells import count_line, reboot_line
from agent.views.drawing.spans import Line
from agent.views.tables.list_view import Fields, ListRow, list_view
from agent.views.tables.polled_rows import PolledRows
from agent.views.tables.table import CellContext, hidden_column, text_column
from agent.views.tables.view_spec import PolledView
from discovery.wording import counted, some_names

NAMES_MAX = 6


class PatchRow(ListRow[ListedPatches]):
    """A row of the patches view: one host and its pending upgrades."""

    __slots__ = ()

    def __init__(self, row: AnyRow, now: float) -> None:
        super().__init__(PATCHES, row, now)
        self.name = self.node

    @property
    def names(self) -> list[str]:
        return [package.name for package in self.fields.packages]

    @property
    def remarks(self) -> list[str]:
        """Notes on missing data, a required reboot or restart, and packages that can't be upgraded."""
        host = self.fields
        remarks = [self.reason] if self.reason else []
        if host.reboot_reason:
            remarks.append(f"reboot: {host.reboot_reason}")
        if host.would_remove:
            remarks.append(
                f"a full upgrade fails, because it would remove: {some_names(host.would_remove, NAMES_MAX)}"
            )
        if host.restart_needed:
            remarks.append(f"to restart: {some_names(host.restart_needed, NAMES_MAX)}")
        return [*remarks, *kept_back_texts(host.kept_back, host.kept_fixes or ())]

    @property
    def note(self) -> str:
        names = some_names(self.names, NAMES_MAX)
        remarks = self.remarks
        # That security fixes are unknown is permanent, and the column SECURITY shows it too.
        lasting = [remarks.pop(0)] if names and self.reason and self.fields.security is None else []
        if names:
            remarks.append(f"pending: {names}" if remarks else names)
        return "; ".join([*remarks, *lasting])

    @property
    def headline(self) -> str:
        pending = self.fields.pending
        security = self.fields.security
        if not pending:
            return "pending upgrades are not known" if pending is None else "no upgrade is pending"
        fixes = "security fixes are not known" if security is None else f"{security} for security"
        return f"{counted(pending, 'upgrade')} pending, {fixes}"

    def paragraph(self, now: float) -> str:
        packages = self.fields.packages
        listed = some_names(map(str, packages[:12]), 12, len(packages))
        return "; ".join(filter(None, (f"{self.node}: {self.headline}", *self.remarks, listed)))

    def search_words(self) -> list[str]:
        return [*super().search_words(), *self.names]


def _summary(rows: Sequence[PatchRow]) -> Line:
    counts = (
        (sum(bool(row.fields.security) for row in rows), "with security fixes", "degraded"),
        (sum(row.fields.reboot_needed is True for row in rows), "to reboot", "degraded"),
        (sum(bool(row.fields.restart_needed) for row in rows), "with units to restart", "degraded"),
        (sum(row.fields.pending is None for row in rows), "not known", "soft"),
    )
    line: Line = []
    for count, label, role in counts:
        if count:
            line += [(f"{count} {label}", role), ("  ", "text")]
    return line[:-1]


def _reboot(row: PatchRow, context: CellContext, cells: int) -> Line:
    return reboot_line(row.fields.reboot_needed)


field: Fields[PatchRow] = Fields(PATCHES)
VIEW: PolledView[PatchRow] = list_view(
    PATCHES,
    field("node", "", (10, 40), 0, role="name"),
    field.mesh(),
    field("manager", "", (7, 12), 6),
    field("pending", priority=0),
    field("security", priority=0, cell=lambda row, context, cells: count_line(row.fields.security, "degraded")),
    field("reboot_needed", "REBOOT", (6,), 0, cell=_reboot),
    field("lists_age_ms", "LISTS", (5,), 2),
    text_column(
        "note", "NOTE", (14, 400), 1, lambda row: row.note, "errors, the reason for a reboot, and package names",
        cut=shorten, grows=(5,),
    ),
    hidden=(
        hidden_column("packages", "text", "names of the packages", lambda row, now: " ".join(row.names) or None),
        hidden_column(
            "restart_needed", "text", "units that still run a replaced program or library",
            lambda row, now: " ".join(row.fields.restart_needed or ()) or None,
        ),
    ),
    model=lambda: PolledRows(PatchRow),
    order=lambda row: (not row.fields.security, row.fields.reboot_needed is not True, row.node),
    summary=_summary,
    noun=("host", "hosts"),
    every_s=5,
)  # fmt: skip
