"""The Processes view: the busiest processes, with the load of the selected host."""

from agent.protocol.lists.processes import ListedProcess
from agent.views.lists.processes import VIEW, ProcessRow
from discovery.wording import some_names
from tui.console.context import ConsoleContext
from tui.console.screens.service_parts import ServicePartsView


class ProcessesView(ServicePartsView[ProcessRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW)

    def process_targets(self) -> list[ListedProcess]:
        return [row.fields for row in self.table.targets()]

    def selection_ids(self) -> set[str]:
        return {row.id for row in self.table.targets()}

    def chosen_text(self) -> str:
        return some_names([f"{row.node}/pid:{row.fields.pid}" for row in self.table.targets()], 3)
