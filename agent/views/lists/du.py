"""Defines the disk usage view: the entries of a folder on a host, largest first."""

from functools import partial

from agent.protocol.lists.disks import DELETED, DU, FOLDER, ListedEntry
from agent.text import formatting
from agent.views.filters.locator import Locator, Term
from agent.views.tables.list_view import Fields, ListRow, list_view, or_blank
from agent.views.tables.polled_rows import PolledRows
from agent.views.tables.table import Column, text_column
from agent.views.tables.view_spec import PolledView
from discovery.time_units import HOUR_S


def folder_locator(node: str, folder: str) -> Locator:
    """Returns the view and filter that show the disk usage of a folder on a node."""
    return Locator(DU.name, (Term("compare", node, "node"), Term("compare", folder, "folder")))


class EntryRow(ListRow[ListedEntry]):
    """A row of the disk usage view: one folder or file."""

    __slots__ = ()

    @property
    def is_folder(self) -> bool:
        return self.fields.kind == FOLDER

    @property
    def size_text(self) -> str:
        size = formatting.size(self.fields.size_bytes)
        return f"> {size}" if self.fields.partial else size

    @property
    def remark(self) -> str:
        if self.fields.kind == DELETED:
            return f"deleted, but still open in {self.fields.held_by or ''}"
        if self.fields.container:
            owner = f"container {self.fields.container}"
            return f"mostly {owner}: {self.fields.mostly}" if self.fields.mostly else owner
        return f"mostly {self.fields.mostly}" if self.fields.mostly else ""

    def paragraph(self, now: float) -> str:
        return ", ".join(filter(None, (f"{self.name} on {self.node}: {self.size_text}", self.remark)))

    def link_target(self) -> Locator | None:
        return folder_locator(self.node, self.fields.path) if self.is_folder else None


field: Fields[EntryRow] = Fields(DU)
SIZE = field("size_bytes", "", (12,), 0, cell=lambda row, context, cells: [(row.size_text, "text")])
FILES = or_blank(field("files", priority=3))
PATH: Column[EntryRow] = text_column(
    "path", "PATH", (20, 400), 0, lambda row: row.fields.path + ("/" if row.is_folder else ""), DU.fields["path"].about,
    grows=(1,),
)  # fmt: skip
REMARK: Column[EntryRow] = or_blank(
    text_column(
        "note",
        "NOTE",
        (12, 400),
        2,
        lambda row: row.remark,
        "the subfolder with most of the data, or the process that keeps a deleted file open",
        needs="note",
        grows=(2,),
    )
)

VIEW: PolledView[EntryRow] = list_view(
    DU,
    *(SIZE, PATH, FILES, REMARK, field("node", priority=3, role="name")),
    printed=(SIZE, PATH, FILES, REMARK),
    model=lambda: PolledRows(partial(EntryRow, DU)),
    order=lambda row: (-(row.fields.size_bytes or 0), row.id),
    noun=("entry", "entries"),
    every_s=HOUR_S,
    none="the folder is empty; file systems mounted below it don't count",
    empty=("nothing to show", "Enter on a file system of `:disks` shows what fills it"),
)
