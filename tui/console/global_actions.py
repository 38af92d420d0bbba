"""Actions that belong to no view. Each is a method named `do_` and the action's id."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from agent.core import formatting
from agent.views.fleet import FleetChange
from agent.views.logs import sources_locator
from agent.views.registry import VIEWS
from tui.console.export import Export
from tui.console.global_search import GlobalSearch
from tui.console.suspend import Suspend
from tui.console.unconfirmed_poll import UnconfirmedPoll
from tui.console.widgets.dialogs import Choice, Help, OpList, Palette
from tui.model.op_list import OP_COLUMNS

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp


class GlobalActions:
    """Carries out the actions of the whole console."""

    def __init__(self, app: QuarterdeckApp) -> None:
        self._app = app
        self.lending = Suspend(app)
        self.searching = GlobalSearch(app)
        self.unconfirmed = UnconfirmedPoll(app)

    def do_view_logs(self) -> None:
        """Shows the logs of the marked rows; without marks, Logs as it was before."""
        names = self._app.view_shown().log_names()
        self._app.visit("logs", sources_locator(names) if names else None)

    def do_log(self) -> None:
        """Shows the log of the selected row, whatever is marked."""
        if name := self._app.view_shown().log_here():
            self._app.visit("logs", sources_locator([name]))
        else:
            self._app.say("no log here: select a service or a node")

    def do_shell(self) -> None:
        rows = self._app.view_shown().chosen_nodes()
        if len(rows) > 1:
            self._app.say(f"shell: choose one host; {len(rows)} are marked, Esc clears the marks", "error")
        else:
            self.lending.shell(rows)

    def do_pause(self) -> None:
        self.lending.pause()

    def do_revive(self) -> None:
        self._app.starting.revive(self._app.view_shown().chosen_nodes())

    def do_back(self) -> None:
        if not self._app.go_back():
            self._app.say("there is no previous view")

    def do_escape(self) -> None:
        app = self._app
        view, widest = app.view_shown(), app.widest(app.view_name)
        if app.node_id:
            app.go_back()
        elif view.locator.terms or view.locator.mesh not in (None, widest.mesh):
            app.visit(app.view_name, widest.with_sort(*view.locator.sort), remember=False)
        elif view.clear_marks():
            pass
        elif app.ops.sent.mark_seen() or app.tries or (app.message and app.now() < app.message_until):
            app.message, app.tries = None, []
        elif app.scope:
            self.do_widen()

    def do_confirm(self) -> None:
        self.unconfirmed.confirm()

    def do_spawn(self) -> None:
        self._app.starting.ask()

    def do_ops(self) -> None:
        app = self._app
        app.open_panel(OpList(app.ops.sent, app.now, app.wall_ms, self._save_ops))

    def _save_ops(self) -> None:
        """Saves the list of this session's ops."""
        app = self._app
        if not app.ops.offers(app.keymap.by_id("export")):
            app.say("nothing can be saved here: the console runs on another host")
            return

        def look() -> Export | None:
            rows = app.ops.sent.documents(app.now(), app.wall_ms())
            texts = [
                [formatting.zoned_date(row["at_ms"]), *(str(row[key] or "") for key in OP_COLUMNS[1:])]
                for row in rows
            ]
            titles = ["TIME", *map(str.upper, OP_COLUMNS[1:])]
            about = f"commands of this session: {len(rows)}"
            return Export("commands", about, titles, texts, rows, [None] * len(rows)) if rows else None

        app.saving.ask(look)

    def do_read_only(self) -> None:
        self._app.ops.toggle_read_only()

    def do_search_all(self) -> None:
        self.searching.open()

    def do_sort_cpu(self) -> None:
        self._app.view_shown().sort_by("cpu")

    def do_sort_mem(self) -> None:
        self._app.view_shown().sort_by("mem")

    def do_filter(self) -> None:
        self._app.prompt = self._app.finding.filter_prompt()

    def do_command(self) -> None:
        self._app.prompt = self._app.finding.command_prompt()

    def do_bookmark(self) -> None:
        self._app.finding.bookmark()

    def do_name_bookmark(self) -> None:
        self._app.finding.name_bookmark()

    def do_columns(self) -> None:
        self._app.finding.arranging.ask()

    def do_spec(self) -> None:
        self._app.specs.open()

    def do_specs(self) -> None:
        self._app.specs.open_list()

    def do_widen(self) -> None:
        app = self._app
        scope, app.scope = app.scope, None
        for name, view in app.views.items():
            if view.locator.mesh is not None and (view.locator.mesh == scope or name == app.view_name):
                view.set_locator(replace(view.locator, mesh=None))
        app.arrive()

    def do_export(self) -> None:
        view = self._app.view_shown()
        self._app.saving.ask(view.shown_rows, getattr(view, "save_all", None))

    def do_palette(self) -> None:
        app = self._app
        every = app.keymap.of(app.view_for_keys())
        found = [action for action in every if action.id != "palette" and app.ops.offers(action)]
        app.open_panel(Palette(found, app.run_key_action, app.glyphs.name == "ascii"))

    def do_retry(self) -> None:
        self._app.session.hurry()
        self._app.view_shown().folded(FleetChange(full=True))

    def do_help(self) -> None:
        app = self._app
        spec = VIEWS.get(app.view_name)
        columns = (
            [(c.key, c.about) for c in (*spec.columns, *spec.hidden)] if spec and not app.node_id else []
        )
        view = app.view_for_keys()
        every = app.keymap.of(view)
        actions = every if app.ops.read_only else [action for action in every if app.ops.offers(action)]
        app.open_panel(Help(actions, view, columns, app.glyphs.name == "ascii"))

    def do_quit(self) -> None:
        app = self._app
        unsent = app.ops.sent.open_count()
        if not unsent:
            app.exit(return_code=0)
            return
        text = (
            f"{unsent} command{'s have' if unsent > 1 else ' has'} no answer yet. "
            "Commands that were sent continue without the console."
        )
        app.open_panel(Choice("Quit?", text, [("enter", "quit", lambda: app.exit(return_code=0))]))
