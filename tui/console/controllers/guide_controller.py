"""Connects a guided tour to the console."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from discovery.errors import LocalError
from discovery.lifecycle import CauseCode
from tui.console.context import ConsoleContext
from tui.console.guide import Guide, GuideAction, Selection
from tui.console.keymap import VIEWS
from tui.console.navigator import Navigator
from tui.console.widgets.guide_bar import GuideBar


class GuideController:
    """Reports the user's progress to the guided tour, runs the tour's actions, and updates the bar with its tips."""

    def __init__(self, ctx: ConsoleContext, navigator: Navigator, guide: Guide) -> None:
        self._ctx = ctx
        self._navigator = navigator
        self._guide = guide
        self.bar = GuideBar(guide.state(), ctx.key_of)

    def register_actions(self) -> dict[str, Callable[[], None]]:
        """Adds the guided tour's actions to the keymap, and returns their handlers by action id.

        Keys that are already bound keep their existing action.
        """
        keymap = self._ctx.keymap
        handlers: dict[str, Callable[[], None]] = {}
        for offered in self._guide.actions():
            action = offered.action
            views = action.views or VIEWS
            free_keys = [key for key in action.keys if not any(keymap.find(key, view) for view in views)]
            keymap.bind(replace(action, keys=tuple(free_keys)))
            handlers[action.id] = partial(self._run, offered)
        return handlers

    def _run(self, offered: GuideAction) -> None:
        ctx = self._ctx
        label = offered.action.label
        if ctx.read_only:
            ctx.show_status(
                f"{label}: not in read-only mode; {ctx.key_of('read_only')} turns it off", "error"
            )
            return
        selection = Selection(self._navigator.current.chosen_nodes(), ctx.fleet.my_id)
        try:
            message = offered.run(selection)
        except (LocalError, OSError) as error:
            ctx.show_status(f"{label}: {error}", "error")
            return
        self._guide.record(offered.action.id)
        ctx.show_status(message)

    def update(self) -> None:
        self._guide.record(self._navigator.view_name)
        if any(row.has_cause(CauseCode.DAEMON_DOWN) for row in self._ctx.fleet.rows.values()):
            self._guide.record("crash")
        for entry in self._ctx.sent_ops.entries:
            if entry.succeeded:
                self._guide.record(entry.verb)
        if self.bar.is_mounted:
            self.bar.show_state(self._guide.state(), self.bar.app.size.height)
