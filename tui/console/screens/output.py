"""The Output view: live output and results of the last command that was run with `$`."""

import sys

from textual.app import ComposeResult

from agent.views.fleet.node_row import NodeRow
from tui.console.context import ConsoleContext
from tui.console.keymap import Action
from tui.console.panels.command_output import RunHostsPanel, RunOutputPanel
from tui.console.screens.base_view import ConsoleView
from tui.console.widgets.titled_panel import TitledPanel
from tui.model.ops.command_run import CommandRun, HostRun


class OutputView(ConsoleView):
    """Shows the hosts on which a command ran, next to the selected host's output.

    If the command ran on a single host, the output gets the full width.
    """

    DEFAULT_CSS = """
    OutputView { layout: horizontal; }
    OutputView > RunHostsPanel { width: 25%; min-width: 28; max-width: 44; }
    """
    view = "output"

    def __init__(self, ctx: ConsoleContext) -> None:
        super().__init__(ctx)
        self._hosts_panel = RunHostsPanel()
        self._hosts_panel.set_active(True)
        self._output_panel = RunOutputPanel(title="Output")
        self._run: CommandRun | None = None
        self._cursor = 0
        """0 selects all hosts, and 1 the first host."""

    def compose(self) -> ComposeResult:
        yield self._hosts_panel
        yield self._output_panel

    def update_labels(self) -> None:
        run = self.ctx.command_run
        if run is not self._run:
            self._run = run
            self._cursor = 0
        has_host_list = run is not None and len(run.hosts) > 1
        self._hosts_panel.display = has_host_list
        self._output_panel.set_active(not has_host_list)
        if run is None:
            self._output_panel.show_empty(
                f"No command has run yet. Select hosts in Fleet, and press {self.ctx.key_of('run')}."
            )
            return
        self._hosts_panel.show_run(run, self._cursor)
        self._output_panel.show_run(run, self._single_host(), self.ctx.now())

    def _selected_hosts(self) -> list[HostRun]:
        if self._run is None:
            return []
        return [self._run.hosts[self._cursor - 1]] if self._cursor else self._run.hosts

    def _single_host(self) -> HostRun | None:
        hosts = self._selected_hosts()
        return hosts[0] if len(hosts) == 1 else None

    def _select(self, cursor: int) -> None:
        if self._run is not None and 0 <= cursor <= len(self._run.hosts):
            self._cursor = cursor
            self.update_labels()

    def move(self, key: str) -> None:
        page = max(1, self._output_panel.size.height - 1)
        steps = {
            "up": -1,
            "down": 1,
            "page_up": -page,
            "page_down": page,
            "first": -sys.maxsize,
            "last": sys.maxsize,
        }
        if key in ("up", "down") and self._hosts_panel.display:
            self._select(self._cursor + steps[key])
        elif key in steps:
            self._output_panel.scroll_lines(steps[key])

    def on_titled_panel_clicked(self, message: TitledPanel.Clicked) -> None:
        if message.panel is self._hosts_panel and message.line is not None:
            self._select(self._hosts_panel.first_row + message.line)

    def escape_goes_back(self) -> bool:
        return True

    def row(self) -> NodeRow | None:
        host = self._single_host()
        return None if host is None else self.ctx.fleet.find(host.node.id)

    def chosen_nodes(self) -> list[NodeRow]:
        return [self.ctx.fleet.find(host.node.id) or host.node for host in self._selected_hosts()]

    def label(self, action: Action) -> str:
        is_running = self._run is not None and not self._run.is_finished
        if action.id == "stop_command" and not is_running:
            return ""
        return action.label

    def copy_text(self) -> str:
        hosts = self._selected_hosts()
        lines = []
        for host in hosts:
            prefix = f"{host.node.name}: " if len(hosts) > 1 else ""
            lines += [prefix + line.text for line in host.lines()]
        return "\n".join(lines)
