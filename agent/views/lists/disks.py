"""Defines the disks view: the file systems of all hosts, problems first and then the fullest."""

from agent.protocol.lists.disks import (
    DAMAGED,
    DISKS,
    FILLING,
    FULL,
    HANGING,
    MISSING,
    OK,
    READ_ONLY,
    STATES,
    ListedDisk,
)
from agent.protocol.lists.list_spec import AnyRow
from agent.text import formatting
from agent.text.safe_text import shorten_reason
from agent.views.drawing.cells import load_role
from agent.views.filters.locator import Locator
from agent.views.lists.du import folder_locator
from agent.views.tables.list_view import Fields, ListRow, States, list_view, or_blank
from agent.views.tables.polled_rows import PolledRows
from agent.views.tables.table import Column
from agent.views.tables.view_spec import PolledView

SIGNS = States(
    {
        MISSING: "dead",
        HANGING: "dead",
        READ_ONLY: "dead",
        FULL: "dead",
        DAMAGED: "dead",
        FILLING: "degraded",
        OK: "alive",
    },
    counted=STATES[:-1],
)


class DiskRow(ListRow[ListedDisk]):
    """A row of the disks view: one file system on one host."""

    __slots__ = ()

    def __init__(self, row: AnyRow, now: float) -> None:
        super().__init__(DISKS, row, now)

    @property
    def is_mounted(self) -> bool:
        """False for a storage pool without a mount point, and for a file system that has disappeared."""
        return self.fields.mount.startswith("/") and self.fields.state != MISSING

    @property
    def level(self) -> float:
        """The used fraction of space or of inodes, whichever is higher."""
        return max(self.fields.used or 0.0, self.fields.inodes_used or 0.0)

    def paragraph(self, now: float) -> str:
        return self.problems[0].text

    def link_target(self) -> Locator | None:
        return folder_locator(self.node, self.fields.mount) if self.is_mounted else None


def disk_key(row: DiskRow) -> tuple[int, float, str, str]:
    """Returns the sort key: problems first, then the fullest. Usage is rounded so that rows rarely swap places."""
    state = row.fields.state
    return STATES.index(state) if state in STATES else 0, -round(row.level, 2), row.node, row.name


def _share(name: str, title: str, priority: int) -> Column[DiskRow]:
    return field(
        name, title, priority=priority,
        cell=lambda row, context, cells: [(formatting.fill(row.number(name)), load_role(row.number(name)))],
    )  # fmt: skip


field: Fields[DiskRow] = Fields(DISKS)
VIEW: PolledView[DiskRow] = list_view(
    DISKS,
    field("node", "", (8, 20, 40), 0, role="name", grows=(1, 3)),
    field.mesh(),
    field("mount", "", (12, 24, 60), 0, grows=(2, 4)),
    field("state", "", (9,), 0, cell=SIGNS.cell, weight=lambda row: disk_key(row)[0]),
    _share("used", "USED", 0),
    field("free_bytes", priority=1),
    field("size_bytes", priority=3),
    _share("inodes_used", "INODES", 3),
    or_blank(field("full_in_ms", priority=2, needs="forecast")),
    field("fstype", "TYPE", (5, 16), 5),
    field("device", "", (8, 40), 6),
    or_blank(field("reason", "", (16, 400), 4, cut=shorten_reason, needs="reason")),
    model=lambda: PolledRows(DiskRow),
    order=disk_key,
    lead=SIGNS.lead,
    summary=SIGNS.summary,
    noun=("file system", "file systems"),
    none="no file systems",
)
