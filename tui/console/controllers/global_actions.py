"""Actions that belong to no view. Each is a method named `do_` and the action's id."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from textual.app import App

from agent.text import formatting
from agent.views.fleet.fleet_state import FleetChange
from agent.views.registry import VIEWS, typed_column
from agent.views.tables.tabs import view_title
from tui.console.action_labels import menu_sections
from tui.console.column_order import ColumnOrder
from tui.console.context import ConsoleContext
from tui.console.controllers.command_line import CommandLine
from tui.console.controllers.console_ops import ConsoleOps
from tui.console.controllers.custom_commands import CustomCommands
from tui.console.controllers.global_search import GlobalSearch
from tui.console.controllers.start_node import NodeStart
from tui.console.controllers.status import Status
from tui.console.export import Export, Exporter
from tui.console.keymap import FOR_DAEMONS, NEED_A_ROW, SETUP_VERBS, VIEW_ACTIONS, Action, row_actions
from tui.console.messages import OpenDialog, OpenPrompt
from tui.console.navigator import Navigator
from tui.console.overlays import Overlays
from tui.console.polls.unconfirmed_poll import UnconfirmedPoll
from tui.console.spec.spec_editor import SpecEditor
from tui.console.suspend import Suspend
from tui.model.ops.op_list import OP_COLUMNS
lazy from tui.client.shells.container_shell import folder_command
lazy from tui.console.dialogs.base import Choice
lazy from tui.console.dialogs.help import Help
lazy from tui.console.dialogs.menus import Menu, Palette
lazy from tui.console.dialogs.op_history import OpHistory
lazy from tui.console.setup.actions import HANDLERS
lazy from tui.console.setup.flow import SetupFlow

BRIEF_S = 3.0
"""Duration of a message that is outdated as soon as the user moves on."""


class GlobalActions:
    """Runs actions, and owns the controllers that implement them."""

    def __init__(
        self,
        ctx: ConsoleContext,
        app: App[int],
        navigator: Navigator,
        overlays: Overlays,
        ops: ConsoleOps,
        status: Status,
        columns: ColumnOrder,
    ) -> None:
        self.ctx = ctx
        self._app = app
        self._navigator = navigator
        self._overlays = overlays
        self._ops = ops
        self._status = status
        self._columns = columns
        self._suspend = Suspend(ctx, app, overlays)
        self.node_start = NodeStart(ctx, navigator, self._suspend)
        self.specs = SpecEditor(ctx, navigator, overlays, self._suspend)
        self.command_line = CommandLine(ctx, navigator)
        self.custom = CustomCommands(ctx, navigator, self._suspend)
        self.added_handlers = dict(self.custom.handlers)
        """Handlers of the actions that the configuration or a guide adds to the keymap, by id."""
        self.search = GlobalSearch(ctx, navigator)
        self.unconfirmed = UnconfirmedPoll(ctx)

    def stop(self) -> None:
        """Cancels all background work."""
        self.specs.stop()
        self._ops.runs.stop()
        self.search.stop()
        self.unconfirmed.stop()

    def run(self, action: Action) -> None:
        view = self._navigator.current
        handler = self.find_handler(action)
        if not action.works_in(view.scope()):
            self.refuse(action.label)
        elif action.id in NEED_A_ROW and not self._has_selection():
            self.ctx.show_status(f"{action.label}: no row is selected")
        elif action.verb:
            self._ops.ask(action.verb, action.id)
        elif handler is not None:
            handler()
        elif action.id.startswith("view_"):
            name = action.id.removeprefix("view_")
            problem_rows = view.problem_rows(name)
            if view.view == name and set(problem_rows) <= {view.cursor_id()}:
                self.ctx.show_status(f"{action.label} is already open", duration_s=BRIEF_S)
            self._navigator.switch_tab(name, problem_rows)
        else:
            view.move(action.id)

    def refuse(self, name: str) -> None:
        """Shows a message that the key or action `name` does nothing in this view, and how to list the ones that work."""
        key_of = self.ctx.key_of
        advice = f"{key_of('menu')} lists the actions, {key_of('help')} all keys"
        self.ctx.show_status(f"{name} does nothing in this view; {advice}", duration_s=BRIEF_S)

    def _has_selection(self) -> bool:
        view = self._navigator.current
        return bool(view.selection_ids() or view.chosen_nodes())

    def find_handler(self, action: Action) -> Callable[[], None] | None:
        """Returns the action's `do_ID` method. A method of the current view overrides the global one."""
        if action.id in self.added_handlers:
            return self.added_handlers[action.id]
        if action.id in SETUP_VERBS:
            return partial(self._run_setup, action.id)
        name = f"do_{action.id}"
        return getattr(self._navigator.current, name, None) or getattr(self, name, None)

    def _run_setup(self, action_id: str) -> None:
        refusal = self._ops.refusal()
        if self.ctx.options.visiting:
            refusal = "not available in a console over ssh; use the console on your own machine"
        if refusal:
            self.ctx.show_status(refusal, "error")
            return
        flow = SetupFlow(action_id, self.ctx, self._navigator.current, self._overlays, self.specs)
        HANDLERS[action_id](flow)

    def do_shell(self) -> None:
        view = self._navigator.current
        rows = view.chosen_nodes()
        host_ids = {row.id for row in rows}
        services = [row for row in view.daemon_targets() if row.node_id in host_ids]
        if len(rows) > 1:
            self.ctx.show_status(
                f"shell: choose one host; {len(rows)} are marked, Esc clears the marks", "error"
            )
        elif len(services) == 1 and services[0].container and services[0].state == "running":
            self._suspend.container_shell(rows[0], services[0].container, services[0].fields.engine)
        elif view.folder():
            self._suspend.shell(rows, [folder_command(view.folder())])
        else:
            self._suspend.shell(rows)

    def do_pause(self) -> None:
        self._suspend.pause()

    def do_revive(self) -> None:
        self.node_start.revive(self._navigator.current.chosen_nodes())

    def do_back(self) -> None:
        if not self._navigator.go_back():
            self.ctx.show_status("there is no previous view")

    def do_escape(self) -> None:
        """Handles Esc by taking only the first of these steps that applies.

        1. Close the guided tour's notice.
        2. Close the view's details.
        3. Go back from a page, such as a node's, to the previous view.
        4. Clear the filter.
        5. Unmark the marked rows.
        6. Dismiss the status message and the notices of failed operations.
        7. Show all meshes instead of one.
        """
        guide = self.ctx.options.guide
        if guide is not None and guide.dismiss():
            self.ctx.request_repaint()
            return
        navigator = self._navigator
        view = navigator.current
        if view.close_details():
            return
        is_page = bool(self.ctx.node_id) or view.escape_goes_back()
        if is_page and navigator.go_back():
            return
        default = navigator.default_locator(navigator.view_name)
        is_filtered = bool(view.locator.terms) or view.locator.mesh not in (None, default.mesh)
        if is_filtered:
            navigator.open(navigator.view_name, default.with_sort(*view.locator.sort), remember=False)
            return
        if view.clear_marks():
            return
        had_failed_ops = self.ctx.sent_ops.mark_seen()
        if had_failed_ops or self._status.message:
            self._status.clear()
        elif self.ctx.scope:
            navigator.show_all_meshes()

    def do_confirm(self) -> None:
        self.unconfirmed.confirm()

    def do_output(self) -> None:
        self._navigator.open("output")

    def do_stop_command(self) -> None:
        if not self._ops.runs.is_running:
            self.ctx.show_status("no command is running")
        self._ops.runs.stop()

    def do_spawn(self) -> None:
        self.node_start.ask()

    def do_ops(self) -> None:
        ctx = self.ctx
        export = partial(Exporter(ctx).ask, self._ops_export)
        ctx.post(OpenDialog(OpHistory(ctx.sent_ops, ctx.now, ctx.wall_ms, export)))

    def _ops_export(self) -> Export | None:
        documents = self.ctx.sent_ops.documents(self.ctx.now(), self.ctx.wall_ms())
        if not documents:
            return None
        time_key, *text_keys = OP_COLUMNS
        rows = []
        for document in documents:
            sent_at = formatting.zoned_date(formatting.finite_number(document[time_key]))
            rows.append([sent_at, *(str(document[key] or "") for key in text_keys)])
        titles = ["TIME", *map(str.upper, text_keys)]
        about = f"commands of this session: {len(rows)}"
        return Export("commands", about, titles, rows, documents, [None] * len(rows))

    def do_read_only(self) -> None:
        self._ops.toggle_read_only()

    def do_search_all(self) -> None:
        self.search.open()

    def do_sort_cpu(self) -> None:
        self._navigator.current.sort_by("cpu")

    def do_sort_mem(self) -> None:
        self._navigator.current.sort_by("mem")

    def do_filter(self) -> None:
        self.ctx.post(OpenPrompt(self.command_line.filter_prompt()))

    def do_command(self) -> None:
        self.ctx.post(OpenPrompt(self.command_line.command_prompt()))

    def do_bookmark(self) -> None:
        self.command_line.bookmark()

    def do_name_bookmark(self) -> None:
        self.command_line.name_bookmark()

    def do_columns(self) -> None:
        self._columns.ask(self._navigator.current)

    def do_spec(self) -> None:
        self.specs.open()

    def do_specs(self) -> None:
        self.specs.open_list()

    def do_widen(self) -> None:
        self.ctx.show_status("all meshes are shown")
        self._navigator.show_all_meshes()

    def do_export(self) -> None:
        view = self._navigator.current
        Exporter(self.ctx).ask(view.shown_rows, getattr(view, "save_all", None))

    def do_menu(self) -> None:
        view = self._navigator.current
        available = self.ctx.keymap.of(view.scope())
        for_row = row_actions(available) if self._has_selection() else []
        for_view = [action for action in available if action.id in VIEW_ACTIONS and action not in for_row]
        offered = filter(self._ops.offers, self._ranked([*for_row, *for_view]))
        labelled = [replace(action, label=view.label(action)) for action in offered if view.label(action)]
        relevant, advanced = menu_sections(labelled, view.chosen_nodes())
        title = view.chosen_text() or self._view_title()
        view.pin_cursor()
        run = partial(self._run_from_menu, title, view.selection_ids())
        self.ctx.post(OpenDialog(Menu(title, relevant, advanced, run)))

    def _view_title(self) -> str:
        return "Host page" if self.ctx.node_id else view_title(self._navigator.view_name)

    def _run_from_menu(self, title: str, selection_ids: set[str], action: Action) -> None:
        """Runs an action chosen from a row's menu, unless the selection has changed since the menu opened.

        That happens if the row disappears, and the action would then affect the wrong row.
        """
        if action.id in VIEW_ACTIONS or self._navigator.current.selection_ids() == selection_ids:
            self.run(action)
        else:
            self.ctx.show_status(f"{action.label} cancelled: {title} is no longer selected", "error")

    def do_next_tab(self) -> None:
        self._step_tab(1)

    def do_previous_tab(self) -> None:
        self._step_tab(-1)

    def _step_tab(self, by: int) -> None:
        names = self._navigator.tab_names()
        name = names[(names.index(self._navigator.view_name) + by) % len(names)]
        self._navigator.switch_tab(name)

    def _described_actions(self) -> list[Action]:
        """Returns the current view's actions, adding the view's description to each action that opens a view."""
        actions = []
        for action in self.ctx.keymap.of(self._navigator.current.scope()):
            if action.id.startswith("view_"):
                view = VIEWS[action.id.removeprefix("view_")]
                action = replace(action, about=f"{action.about}: {view.about}")
            actions.append(action)
        return actions

    def _ranked(self, actions: Sequence[Action]) -> list[Action]:
        """Sorts the actions for daemons and stored files last if the fleet has neither daemons nor stored files."""
        is_in_use = self.ctx.fleet.has_daemons or self.ctx.has_stored_files
        return sorted(actions, key=lambda action: action.id in FOR_DAEMONS and not is_in_use)

    def do_palette(self) -> None:
        actions = self._described_actions()
        offered = [action for action in actions if action.id != "palette" and self._ops.offers(action)]
        self.ctx.post(OpenDialog(Palette(self._ranked(offered), self.run)))

    def do_retry(self) -> None:
        self.ctx.show_status("reloading…", duration_s=BRIEF_S)
        self.ctx.session.retry_now()
        self._navigator.current.folded(FleetChange(full=True))

    def do_help(self) -> None:
        ctx = self.ctx
        spec = VIEWS.get(self._navigator.view_name)
        columns = []
        if spec and not ctx.node_id:
            columns = [(typed_column(c.key, spec.name), c.about) for c in (*spec.columns, *spec.hidden)]
        view = self._navigator.current.scope()
        actions = [
            action for action in self._described_actions() if ctx.read_only or self._ops.offers(action)
        ]
        ctx.post(OpenDialog(Help(self._view_title(), self._ranked(actions), view, columns)))

    def do_quit(self) -> None:
        """Quits, after a confirmation if commands are unfinished."""
        exit_console = partial(self._app.exit, return_code=0)
        pending = self.ctx.sent_ops.open_count()
        if not pending:
            exit_console()
            return

        subject = "1 command has" if pending == 1 else f"{pending} commands have"
        consequence = "Commands that were sent continue without the console."
        if self._ops.runs.is_running:
            consequence = "Quitting stops the shell command on all hosts."
        text = f"{subject} no response yet. {consequence}"
        self.ctx.post(OpenDialog(Choice("Quit?", text, [("enter", "quit", exit_console)])))
