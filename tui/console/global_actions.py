"""Actions that belong to no view. Each is a method named `do_` and the action's id."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from agent.core.views import formatting
from agent.core.views.fleet import FleetChange
from agent.core.views.logs import sources_locator
from agent.core.views.registry import VIEWS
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

    def __init__(self, deck: QuarterdeckApp) -> None:
        self._deck = deck
        self.lending = Suspend(deck)
        self.searching = GlobalSearch(deck)
        self.unconfirmed = UnconfirmedPoll(deck)

    def do_view_logs(self) -> None:
        """Shows the logs of the marked rows; without marks, Logs as it was before."""
        names = self._deck.view_shown().log_names()
        self._deck.visit("logs", sources_locator(names) if names else None)

    def do_log(self) -> None:
        """Shows the log of the selected row, whatever is marked."""
        if name := self._deck.view_shown().log_here():
            self._deck.visit("logs", sources_locator([name]))
        else:
            self._deck.say("no log here: select a service or a node")

    def do_shell(self) -> None:
        rows = self._deck.view_shown().chosen_nodes()
        if len(rows) > 1:
            self._deck.say(f"shell: choose one host; {len(rows)} are marked, Esc clears the marks", "error")
        else:
            self.lending.shell(rows)

    def do_pause(self) -> None:
        self.lending.pause()

    def do_revive(self) -> None:
        self._deck.starting.revive(self._deck.view_shown().chosen_nodes())

    def do_back(self) -> None:
        if not self._deck.go_back():
            self._deck.say("there is no previous view")

    def do_escape(self) -> None:
        deck = self._deck
        view, widest = deck.view_shown(), deck.widest(deck.view_name)
        if deck.node_id:
            deck.go_back()
        elif view.locator.terms or view.locator.mesh not in (None, widest.mesh):
            deck.visit(deck.view_name, widest.with_sort(*view.locator.sort), remember=False)
        elif view.clear_marks():
            pass
        elif deck.ops.book.mark_seen() or deck.tries or (deck.message and deck.now() < deck.message_until):
            deck.message, deck.tries = None, []
        elif deck.scope:
            self.do_widen()

    def do_confirm(self) -> None:
        self.unconfirmed.confirm()

    def do_spawn(self) -> None:
        self._deck.starting.ask()

    def do_ops(self) -> None:
        deck = self._deck
        deck.open_panel(OpList(deck.ops.book, deck.now, deck.wall_ms, self._save_ops))

    def _save_ops(self) -> None:
        """Saves the list of this session's ops."""
        deck = self._deck
        if not deck.ops.offers(deck.keymap.by_id("export")):
            deck.say("nothing can be saved here: the console runs on another host")
            return

        def look() -> Export | None:
            rows = deck.ops.book.documents(deck.now(), deck.wall_ms())
            texts = [
                [formatting.zoned_date(row["at_ms"]), *(str(row[key] or "") for key in OP_COLUMNS[1:])]
                for row in rows
            ]
            titles = ["TIME", *map(str.upper, OP_COLUMNS[1:])]
            about = f"commands of this session: {len(rows)}"
            return Export("commands", about, titles, texts, rows, [None] * len(rows)) if rows else None

        deck.saving.ask(look)

    def do_read_only(self) -> None:
        self._deck.ops.toggle_read_only()

    def do_search_all(self) -> None:
        self.searching.open()

    def do_sort_cpu(self) -> None:
        self._deck.view_shown().sort_by("cpu")

    def do_sort_mem(self) -> None:
        self._deck.view_shown().sort_by("mem")

    def do_filter(self) -> None:
        self._deck.prompt = self._deck.finding.filter_prompt()

    def do_command(self) -> None:
        self._deck.prompt = self._deck.finding.command_prompt()

    def do_bookmark(self) -> None:
        self._deck.finding.bookmark()

    def do_name_bookmark(self) -> None:
        self._deck.finding.name_bookmark()

    def do_columns(self) -> None:
        self._deck.finding.arranging.ask()

    def do_spec(self) -> None:
        self._deck.specs.open()

    def do_specs(self) -> None:
        self._deck.specs.open_list()

    def do_widen(self) -> None:
        deck = self._deck
        scope, deck.scope = deck.scope, None
        for name, view in deck.views.items():
            if view.locator.mesh is not None and (view.locator.mesh == scope or name == deck.view_name):
                view.set_locator(replace(view.locator, mesh=None))
        deck.arrive()

    def do_export(self) -> None:
        view = self._deck.view_shown()
        self._deck.saving.ask(view.shown_rows, getattr(view, "save_all", None))

    def do_palette(self) -> None:
        deck = self._deck
        every = deck.keymap.of(deck.view_for_keys())
        found = [action for action in every if action.id != "palette" and deck.ops.offers(action)]
        deck.open_panel(Palette(found, deck.run_deck_action, deck.glyphs.name == "ascii"))

    def do_retry(self) -> None:
        self._deck.session.hurry()
        self._deck.view_shown().folded(FleetChange(full=True))

    def do_help(self) -> None:
        deck = self._deck
        spec = VIEWS.get(deck.view_name)
        columns = (
            [(c.key, c.about) for c in (*spec.columns, *spec.hidden)] if spec and not deck.node_id else []
        )
        view = deck.view_for_keys()
        every = deck.keymap.of(view)
        actions = every if deck.ops.read_only else [action for action in every if deck.ops.offers(action)]
        deck.open_panel(Help(actions, view, columns, deck.glyphs.name == "ascii"))

    def do_quit(self) -> None:
        deck = self._deck
        unsent = deck.ops.book.open_count()
        if not unsent:
            deck.exit(return_code=0)
            return
        text = (
            f"{unsent} command{'s have' if unsent > 1 else ' has'} no answer yet. "
            "Commands that were sent continue without the console."
        )
        deck.open_panel(Choice("Quit?", text, [("enter", "quit", lambda: deck.exit(return_code=0))]))
