"""The base of the views whose rows can belong to a service: Processes, Ports and Timers."""

from agent.views.tables.polled_rows import ReportedRow
from tui.console.screens.charted_list import ChartedListView


class ServicePartsView[T: ReportedRow](ChartedListView[T]):
    """A table of items that may belong to a service, such as ports, processes or timers.

    Opening a row's details or log applies to its service, or to its host if it has no service.
    """

    def log_names(self) -> list[str]:
        names = (self.log_name(row.node_id, row.node, row.text("service")) for row in self.table.targets())
        return list(dict.fromkeys(names))

    def do_open(self) -> None:
        row = self.table.current
        if row is not None and row.text("service"):
            self.describe_service(row.node_id, row.text("service"))
        else:
            super().do_open()
