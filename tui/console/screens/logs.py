"""The Logs view: panels around the log table, and actions on the services whose logs are open."""

from textual.app import ComposeResult

from agent.protocol.api.logs import JOURNAL, log_name
from agent.text.safe_text import fold
from agent.views.drawing.spans import Line, line_width
from agent.views.events.logs import sources_locator
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.daemon_columns import daemon_lead
from agent.views.lists.daemons import DaemonRow, daemon_key
from tui.console import action_labels
from tui.console.context import ConsoleContext
from tui.console.keymap import Action
from tui.console.polls.log_services import LogServices
from tui.console.screens.list_view import BORDER_CELLS, MIN_HEIGHT_WITH_DETAILS
from tui.console.screens.log_table import LogTable
from tui.console.screens.tables import MIN_BORDERED_HEIGHT
from tui.console.widgets.detail_panel import DetailPanel
from tui.model import log_labels
from tui.model.line_layout import as_line, clip, join, wrapped
from tui.model.services.compose_projects import ProjectRow, project_id
from tui.model.services.service_details import state_label

MAX_ERRORS_SHOWN = 8
MIN_SUBJECT_CELLS = 12


class LogsView(LogTable):
    """Shows merged logs, with the selected line in full below."""

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx)
        self.whole = DetailPanel(self._detail_lines, title="Line")
        self._services = LogServices(ctx, self._on_services)

    def compose(self) -> ComposeResult:
        yield self.table_panel
        yield self.whole

    def on_mount(self) -> None:
        self._fit_panels()

    def on_resize(self) -> None:
        self._fit_panels()
        self.update_labels()

    def on_unmount(self) -> None:
        self._services.stop()

    def left(self) -> None:
        super().left()
        self._services.stop()

    def follow_logs(self) -> None:
        super().follow_logs()
        if self.display:
            self._services.follow(self.streams.sources)

    def _on_services(self) -> None:
        """Handles new service data by expanding each Compose project in the open logs to its containers' logs."""
        names = []
        for name in self.names:
            source = self.streams.source(name)
            service = None if source is None else self._services.find(source)
            if isinstance(service, ProjectRow):
                names += [self.log_name(row.node_id, row.node, row.op_name) for row in service.members]
            else:
                names.append(name)
        if names != self.names:
            self.names = names
            self.set_locator(self.whole_locator())
        self.ctx.request_repaint()

    # -- actions

    def row(self) -> NodeRow | None:
        line = self.table.current
        sources = self.streams.sources
        if line is not None and line.source in sources:
            return self.ctx.fleet.rows.get(line.source.node_id)
        return self.ctx.fleet.rows.get(sources[0].node_id) if sources else None

    def daemon_targets(self) -> list[DaemonRow]:
        # Not the service of the selected line: that changes with every new line.
        return self._services.targets()

    def selection_ids(self) -> set[str]:
        return set(self.names)

    def chosen_text(self) -> str:
        return self._subject()

    def label(self, action: Action) -> str:
        if action.id == "log":
            return "events" if self._shows_journal() else "journal"
        if action.id == "open":
            return "host"
        if action.verb in (None, "run"):
            return action.label
        services = self.daemon_targets()
        if any(not service.state for service in services):
            return action.label
        return action_labels.of_services(action, services)

    def _shows_journal(self) -> bool:
        return any(source.daemon == JOURNAL for source in self.streams.sources)

    def do_log(self) -> None:
        """Opens the host's systemd journal. If the journal is already open, opens the agent's event log instead."""
        host = self.row()
        if host is None:
            self.ctx.show_status("no log of a live host is open")
        elif self._shows_journal():
            self.set_locator(sources_locator([self.log_name(host.id, host.name)]))
        else:
            self.set_locator(sources_locator([self.log_name(host.id, host.name, JOURNAL)]))

    # -- panels

    def _fit_panels(self) -> None:
        height = self.app.size.height
        is_borderless = height < MIN_BORDERED_HEIGHT
        self.table_panel.set_borderless(is_borderless)
        self.whole.set_borderless(is_borderless)
        self.whole.display = height >= MIN_HEIGHT_WITH_DETAILS
        self.whole.styles.height = 3 if is_borderless else 5

    def _subject(self) -> str:
        services = self.daemon_targets()
        is_one_project = len({project_id(service) or service.id for service in services}) == 1
        if is_one_project and len(services) == len(self.names) > 1:
            return f"{services[0].fields.project or services[0].name} on {services[0].node}"
        return log_labels.describe_logs(self.streams.labels(self.names)) if self.names else ""

    def update_labels(self) -> None:
        title = self.panel_title()
        note = self.panel_note()
        detail = self.panel_detail()
        room = self.app.size.width - BORDER_CELLS - len(title) - line_width(note)
        subject_cells = max(MIN_SUBJECT_CELLS, room - line_width(detail) - 2)
        subject = clip(as_line(self._subject(), "accent"), subject_cells)
        self.table_panel.set_title(title, clip(join([subject, detail]), room))
        self.table_panel.set_note(note)
        self.table_panel.set_footer(self.panel_footer())
        line = self.table.current
        if line is not None and line.file:
            self.whole.set_title("Line", log_name(line.source.node, line.file))
        else:
            self.whole.set_title("Line", "" if line is None else line.source.name)

    def panel_count(self) -> Line:
        if not self.table.items:
            return []
        numbers = self.history.numbers if self.history else None
        count = log_labels.lines_shown(
            len(self.table.items), len(self.table.order), self.has_older_lines, numbers
        )
        return [(count, "soft")]

    def summary(self) -> Line:
        return [(f"find {self.find}", "accent")] if self.find else []

    def panel_note(self) -> Line:
        if not self.has_older_lines:
            return super().panel_note()
        oldest: Line = [(self.ctx.key_of("first"), "key"), (" oldest", "soft")]
        return join([oldest, super().panel_note()], " · ")

    def panel_footer(self) -> Line:
        """Returns the footer with the states of the services whose logs are open.

        If only an agent's event log is open, the footer names the key that opens the host's journal instead.
        """
        if self.app.size.height < MIN_BORDERED_HEIGHT:
            return []  # a borderless panel would show this in place of its note
        is_partial = self.has_older_lines or (self.history is not None and not self.history.at_start)
        if is_partial and self.table.locator.terms and self.table.order:
            return log_labels.older_lines_unsearched(self.ctx.key_of)
        sources = self.streams.sources
        if len(sources) == 1 and not sources[0].daemon:
            return [(self.ctx.key_of("log"), "key"), (" opens the journal of this host", "soft")]
        services = self.daemon_targets()
        if not all(service.state for service in services):
            return []
        if len(services) != 1:
            by_severity = sorted(services, key=daemon_key)
            return join([*daemon_lead(row, self.ctx.glyphs), (f" {row.name}", "soft")] for row in by_severity)
        [service] = services
        return join([state_label(service, self.ctx.glyphs), as_line(service.detail(self.ctx.now()), "soft")])

    def _detail_lines(self, width: int) -> list[Line]:
        """Returns the detail panel's lines: errors of logs that can't be streamed, then the whole selected line."""
        errors = self.streams.errors(self.names) if self.table.items else []
        lines: list[Line] = [[(f"! {error}", "warn")] for error in errors[:2]]
        line = self.table.current
        if line is not None:
            lines += [[(piece, line.role)] for piece in fold(line.text, width)]
        return lines

    def empty_lines(self) -> list[Line]:
        if not self.names:
            return log_labels.no_log_selected(self.ctx.key_of)
        if self.table.items:
            return log_labels.no_line_matches(
                self.table.locator, self.ctx.key_of("up") if self.has_older_lines else ""
            )
        if self.ctx.session.client is None:
            return [[("Waiting for an agent…", "soft")]]
        width = self.app.size.width - BORDER_CELLS
        errors = self.streams.errors(self.names)[:MAX_ERRORS_SHOWN]
        if errors:
            return [line for error in errors for line in wrapped(f"✕ {error}", width, "error")]
        if self.streams.is_opening():
            return [[("Loading…", "soft")]]
        return wrapped(f"{self._subject()}: no lines received yet", width, "soft")
