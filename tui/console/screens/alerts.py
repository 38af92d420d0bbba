"""The view Alerts: firing ones first, then acknowledged, silenced, pending and past ones, with their age and who was
notified."""

from __future__ import annotations

from typing import TYPE_CHECKING

from agent.core.views import alerts
from agent.core.views.alerts import AlertRow
from agent.core.views.spans import Line
from agent.core.views.table import CellContext
from tui.console.screens.base_view import ConsoleView
from tui.console.screens.fleet_answers import FleetAnswersView

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp


class AlertsView(FleetAnswersView):
    """The table of alerts. `ack` and `silence` act on the marked ones, or on the selected one."""

    view = "alerts"
    noun = ("alert", "alerts")
    beats = 2
    model: alerts.Alerts
    facts = staticmethod(alerts.alert_facts)

    @staticmethod
    def lead(item: AlertRow, context: CellContext) -> Line:
        return alerts.alert_lead(item, context.glyphs)

    def new_model(self, app: QuarterdeckApp) -> alerts.Alerts:
        return alerts.Alerts()

    def summary(self) -> Line:
        return alerts.counts_line(self.model.counts(self._mesh()))

    def nothing(self) -> list[Line]:
        return [
            [("   no alerts now or in the last day", "text")],
            [("   [[alert]]", "name"), (" in a spec defines an alert and its contacts;   ", "soft"),
             ("qd apply", "name"), (" applies it", "soft")],
        ]  # fmt: skip


def make(app: QuarterdeckApp) -> ConsoleView:
    """Makes the view."""
    return AlertsView(app)
