"""Creates views on first use, switches between them, and keeps the history."""

import importlib.util
import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from textual.containers import Container

from agent.views.filters.locator import Locator, LocatorError
from agent.views.fleet.fleet_state import FleetChange
from agent.views.registry import LIST_VIEWS, VIEWS, parse_locator
from agent.views.tables.tabs import TABS
from tui.console.column_order import ColumnOrder
from tui.console.context import ConsoleContext
from tui.console.screens.base_view import ConsoleView
lazy from tui.console.screens.list_view import ListView

logger = logging.getLogger(__name__)

HISTORY_MAX = 100
SCOPED_VIEWS = VIEWS.keys() - {"meshes", "logs"}
"""Views that `ConsoleContext.scope` limits to one mesh."""


@dataclass(frozen=True)
class HistoryEntry:
    """A previously shown view with its filter, cursor and scroll position, to restore when the user goes back."""

    view: str
    node_id: str
    locator: str
    cursor: str | None
    scroll: float


@dataclass(frozen=True)
class TemporaryFilter:
    """A filter that the console applied to show related rows, and the user's own filter to restore afterwards."""

    applied: Locator
    previous: Locator


class Navigator:
    """Owns the views. Exactly one is displayed at a time. Calls `on_switch` when another view is displayed."""

    def __init__(self, ctx: ConsoleContext, columns: ColumnOrder, on_switch: Callable[[], None]) -> None:
        self.ctx = ctx
        self._columns = columns
        self._on_switch = on_switch
        self.view_name = "fleet"
        """The current view, or the view below the open node page."""
        self.views: dict[str, ConsoleView] = {}
        self._history: deque[HistoryEntry] = deque(maxlen=HISTORY_MAX)
        self._temporary_filters: dict[str, TemporaryFilter] = {}
        self._is_reload_pending = False

    def create_container(self) -> Container:
        """Returns the parent widget of all views, with the first view in it."""
        first_view = self._create_view(self.view_name)
        first_view.display = True
        self._container = Container(first_view, id="views")
        return self._container

    @property
    def current(self) -> ConsoleView:
        """The view on screen, which is the node page while one is open."""
        if self.ctx.node_id:
            return self.views["node"]
        return self.views[self.view_name]

    def get_view(self, name: str) -> ConsoleView:
        """Returns a view, creating and mounting it if needed."""
        if name not in self.views:
            self._container.mount(self._create_view(name))
        return self.views[name]

    def tab_names(self) -> list[str]:
        """Returns the names of the views in the tab bar: the permanent tabs, the open view, and any Output view."""
        output = [] if self.ctx.command_run is None else ["output"]
        return list(dict.fromkeys([*TABS, self.view_name, *output]))

    def default_locator(self, name: str) -> Locator:
        """Returns a view's default filter: empty, or a mesh filter if the console is limited to one mesh."""
        return Locator(name, mesh=self.ctx.scope if name in SCOPED_VIEWS else None)

    def open(self, name: str, locator: Locator | None = None, node: str = "", remember: bool = True) -> None:
        """Opens the view `name`, with the page of `node` on top if given.

        `locator` sets the view's filter; if it is invalid, raises LocatorError and changes nothing. `remember` adds the
        previous view to the history for going back.
        """
        previous = self._history_entry()
        view = self.get_view(name)
        if locator is not None:
            view.set_locator(locator)
        destination = (name, node, view.whole_locator().text())
        if remember and destination != (previous.view, previous.node_id, previous.locator):
            self._history.append(previous)
        self._display(name, node)

    def open_node(self, node_id: str) -> None:
        self.open(self.view_name, node=node_id)

    def drill_down(self, name: str, locator: Locator) -> None:
        """Opens a view with a temporary filter, which is removed when the user next opens the view by its tab."""
        view = self.get_view(name)
        previous = self._pop_temporary_filter(name) or view.locator
        if name == "fleet" and not locator.sort:
            locator = locator.with_sort(*view.locator.sort)
        self.open(name, locator)
        self._temporary_filters[name] = TemporaryFilter(view.locator, previous)

    def switch_tab(self, name: str, row_ids: Sequence[str] = ()) -> None:
        """Opens a view, removes any temporary filter, and moves the cursor to the first of `row_ids`.

        Repeated calls move the cursor through `row_ids` in a cycle.
        """
        view = self.get_view(name)
        own_locator = self._pop_temporary_filter(name)
        if row_ids and view is self.current and own_locator is None:
            cursor = view.cursor_id()
            position = row_ids.index(cursor) + 1 if cursor in row_ids else 0
            view.reach(row_ids[position % len(row_ids)])
            return
        self.open(name, own_locator)
        if row_ids:
            self._container.app.call_after_refresh(view.reach, row_ids[0])

    def go_back(self) -> bool:
        """Restores the previous view. Returns False if the history is empty."""
        if not self._history:
            return False
        entry = self._history.pop()
        view = self.get_view(entry.view)
        self._display(entry.view, entry.node_id)
        if view.whole_locator().text() != entry.locator:
            try:
                view.set_locator(parse_locator(entry.locator, entry.view))
            except LocatorError as error:
                logger.debug("filter of %s not restored: %s", entry.view, error)
        view.restore(entry.cursor, entry.scroll)
        return True

    def show_all_meshes(self) -> None:
        """Stops limiting the console's views to one mesh, and also clears any mesh filter of the current view."""
        scope = self.ctx.scope
        self.ctx.scope = None
        for name, view in self.views.items():
            mesh = view.locator.mesh
            if mesh is not None and (mesh == scope or name == self.view_name):
                view.set_locator(replace(view.locator, mesh=None))
        self.reload_current()

    def apply_change(self, change: FleetChange) -> None:
        """Passes a fleet data update to the views: a full snapshot to all, an incremental one only to the current."""
        if change.full:
            for view in self.views.values():
                view.folded(change)
        elif not self._is_reload_pending:  # a view that was hidden lacks the changes before this one
            self.current.folded(change)

    def reload_current(self) -> None:
        """Brings the current view up to date. Hidden views don't receive incremental changes."""
        self._is_reload_pending = False
        if self.current.is_mounted:
            self.current.folded(FleetChange(full=True))
        self._on_switch()

    def _create_view(self, name: str) -> ConsoleView:
        """Creates a view from its module in `screens`, such as `disks.DisksView`, or a plain `ListView` if it has none."""
        # Views are imported on first use, so that they don't delay the first screen.
        logger.debug("creating view %s", name)
        module = f"tui.console.screens.{name}"
        if importlib.util.find_spec(module) is None:
            view: ConsoleView = ListView(self.ctx, LIST_VIEWS[name])
        else:
            view_class = getattr(importlib.import_module(module), f"{name.capitalize()}View")
            view = view_class(self.ctx)
        self._columns.apply(view)
        if self.ctx.scope and name in SCOPED_VIEWS:
            view.set_locator(self.default_locator(name))
        self.views[name] = view
        return view

    def _history_entry(self) -> HistoryEntry:
        view = self.views[self.view_name]
        cursor, scroll = view.place()
        return HistoryEntry(self.view_name, self.ctx.node_id, view.whole_locator().text(), cursor, scroll)

    def _pop_temporary_filter(self, name: str) -> Locator | None:
        """Forgets that a view's filter is temporary, and returns the user's earlier filter to restore.

        Returns None if the view has no temporary filter, or if the user has edited it since.
        """
        temporary = self._temporary_filters.pop(name, None)
        if temporary is None:
            return None
        locator = self.views[name].locator
        is_unchanged = locator.terms == temporary.applied.terms and locator.mesh == temporary.applied.mesh
        return temporary.previous if is_unchanged else None

    def _display(self, name: str, node_id: str) -> None:
        """Displays the view `name`, or the page of `node_id` on top of it, and hides the other views."""
        self.view_name = name
        self.ctx.node_id = node_id
        if node_id:
            self.get_view("node").restore(node_id, 0)
        current = self.current
        for view in self.views.values():
            if view.display and view is not current:
                view.display = False
                view.left()
        current.display = True
        self._is_reload_pending = True
        self._container.app.call_after_refresh(self.reload_current)
        self._on_switch()
