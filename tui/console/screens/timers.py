"""The Timers view."""

from agent.views.drawing.spans import Line
from agent.views.lists.timers import VIEW, TimerRow, variable_names
from tui.console.context import ConsoleContext
from tui.console.screens.service_parts import ServicePartsView


class TimersView(ServicePartsView[TimerRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW)

    def detail_fields(self, item: TimerRow) -> list[tuple[str, str | Line]]:
        return [*super().detail_fields(item), ("Environment", variable_names(item))]
