"""The Ports view."""

from agent.views.drawing.spans import Line
from agent.views.lists.ports import VIEW, PortRow
from tui.console.context import ConsoleContext
from tui.console.screens.service_parts import ServicePartsView


class PortsView(ServicePartsView[PortRow]):
    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW)

    def panel_footer(self) -> Line:
        hint = "EXPOSED (filter exposed:yes) ignores firewalls; `qd reach` tests a port"
        return super().panel_footer() or [(hint, "soft")]
