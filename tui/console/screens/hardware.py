"""The Hardware view: drives, arrays and sensors, with the history of the selected host."""

from agent.views.drawing.spans import Line
from agent.views.lists.hardware import VIEW, HardwareRow
from tui.console.context import ConsoleContext
from tui.console.screens.charted_list import ChartedListView
from tui.model.charts.history_charts import DISK_READS, DISK_WRITES, TEMPERATURE


class HardwareView(ChartedListView[HardwareRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW, (TEMPERATURE, DISK_READS, DISK_WRITES))

    def detail_fields(self, item: HardwareRow) -> list[tuple[str, str | Line]]:
        return [
            ("Status", item.paragraph(self.ctx.now())),
            ("Model", item.fields.model or ""),
            ("Serial", item.fields.serial or ""),
            ("Temperature", item.degrees),
        ]
