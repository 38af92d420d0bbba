"""The view Failures: the recent failures of all nodes, newest first. Enter opens the node's page."""

from collections.abc import Iterator

from textual.widget import Widget

from agent.protocol.lists.failures import ListedFailure
from agent.protocol.lists.listing import Listing
from agent.text import formatting
from agent.views.drawing.spans import Line
from agent.views.lists.daemons import DaemonRow
from agent.views.lists.failures import VIEW, FailureRow
from tui.client.client import Client
from tui.client.failure_history import fetch_failure_history
from tui.console import action_labels
from tui.console.context import ConsoleContext
from tui.console.keymap import Action
from tui.console.panels.timeline import TimelinePanel
from tui.console.screens.list_view import ListView
from tui.model.charts.host_timelines import Occurrence
from tui.model.line_layout import labelled_lines


class FailuresView(ListView[FailureRow]):
    """The table of failures, with the selected one in full and a timeline below."""

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx, VIEW)
        self._timeline = TimelinePanel()
        self._timeline_revision = -1

    async def ask(self, client: Client) -> Listing[ListedFailure]:
        query = self.table.locator.query(self._mesh())
        return await fetch_failure_history(client, query, self.poll.show_partial)

    def lower_panels(self) -> list[Widget]:
        return [self.whole, self._timeline]

    def update_details(self) -> None:
        super().update_details()
        if self.model.last_response_at is None and self.model.error:
            self._timeline.show_error("No response")
        elif self.model.last_response_at is not None and self._timeline_revision != self.table.revision:
            self._timeline_revision = self.table.revision
            self._timeline.show(self._occurrences())

    def _occurrences(self) -> Iterator[Occurrence]:
        for key in self.table.order:
            failure = self.table.items[key]
            age_ms = failure.age_ms(self.ctx.now())
            if age_ms is not None:
                yield Occurrence(failure.place, age_ms, "dead", failure.mesh)

    def detail_lines(self, item: FailureRow, width: int) -> list[Line]:
        if not self.has_tall_details():
            return super().detail_lines(item, width)
        fields = [
            ("Failed", f"{item.action} {item.target}".strip()),
            ("Reason", item.reason_text or "no reason given"),
            ("Possible cause", item.changed),
            ("Time", formatting.date(item.at_ms)),
            ("Source", item.source),
        ]
        return labelled_lines(fields, width)

    def daemon_targets(self) -> list[DaemonRow]:
        """Returns the daemons that the selected failures concern, each once."""
        daemons = filter(None, map(self._daemon, self.table.targets()))
        return list({daemon.id: daemon for daemon in daemons}.values())

    def log_names(self) -> list[str]:
        names = [self.log_name(each.node_id, each.node, each.op_name) for each in self.daemon_targets()]
        return names or super().log_names()

    def label(self, action: Action) -> str:
        row = self.table.current
        daemon = self._daemon(row) if row else None
        if daemon is None:
            return "" if action.verb else action.label
        return action.label if self.table.marks else action_labels.of_service(action, daemon)

    def _daemon(self, failure: FailureRow) -> DaemonRow | None:
        """Returns the daemon that a failure concerns; None for other failures, or if the node is gone."""
        if failure.from_replica or not (failure.source == "daemon" or failure.action.endswith("_daemon")):
            return None
        known = self.ctx.daemons.rows.get(f"{failure.node_id}/{failure.target}")
        if known is not None:
            return known
        left_ms = failure.left_ms(self.ctx.now()) or 0
        daemon_fields = {"name": failure.target, "state": "backing_off" if left_ms > 0 else "unknown"}
        return DaemonRow({**failure.data, **daemon_fields}, failure.received)

    def nothing(self) -> list[Line]:
        key = self.ctx.key_of
        return [
            [("   no recent failures on any reachable host", "text")],
            [("   ", "text"), (key("view_daemons"), "key"), (" shows the services,  ", "soft"),
             (key("view_events"), "key"), (" shows what happened", "soft")],
        ]  # fmt: skip
