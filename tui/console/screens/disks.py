"""The Disks view: a meter for each file system, and the disk history of the selected host."""

from dataclasses import replace

from agent.text import formatting
from agent.views.drawing.spans import Line
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.disks import VIEW, DiskRow
from agent.views.tables.table import CellContext, Column
from tui.console.context import ConsoleContext
from tui.console.screens.charted_list import ChartedListView
from tui.model.charts.history_charts import DISK_READS, DISK_WRITES, FULLEST_DISK
from tui.model.charts.meters import labelled_meter

DETAIL_METER_CELLS = 36


def _used_cell(row: DiskRow, context: CellContext, cells: int) -> Line:
    return labelled_meter(row.fields.used, cells, "disk", context.glyphs)


def _with_meter(column: Column[DiskRow]) -> Column[DiskRow]:
    if column.key != "used":
        return column
    return replace(column, cell=_used_cell, widths=(4, 14, 22, 44), grows=(2, 4), right=False)


class DisksView(ChartedListView[DiskRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        spec = replace(VIEW, columns=tuple(map(_with_meter, VIEW.columns)))
        super().__init__(ctx, spec, (FULLEST_DISK, DISK_READS, DISK_WRITES))

    def current_metrics(self, host: NodeRow) -> dict[str, float]:
        """Returns the host's latest metrics. The fullest disk's usage comes from the table if it is higher there.

        The table's data can be newer than the metrics in `host`.
        """
        metrics = super().current_metrics(host)
        for disk in self.table.items.values():
            used = disk.fields.used
            if disk.node_id == host.id and used is not None:
                metrics[FULLEST_DISK.key] = max(used, metrics.get(FULLEST_DISK.key, 0.0))
        return metrics

    def folder(self) -> str:
        disk = self.table.current
        return disk.fields.mount if disk and disk.is_mounted else ""

    def detail_fields(self, item: DiskRow) -> list[tuple[str, str | Line]]:
        disk = item.fields
        glyphs = self.ctx.glyphs
        return [
            ("Status", item.paragraph(self.ctx.now())),
            ("Space", labelled_meter(disk.used, DETAIL_METER_CELLS, "disk", glyphs)),
            ("Inodes", labelled_meter(disk.inodes_used, DETAIL_METER_CELLS, "disk", glyphs)),
            ("Free", f"{formatting.size(disk.free_bytes)} of {formatting.size(disk.size_bytes)}"),
            ("Full in", "" if disk.full_in_ms is None else formatting.age(disk.full_in_ms)),
        ]
