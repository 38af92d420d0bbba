"""The base class of views, with the hooks that the navigator and the controllers call."""

from dataclasses import replace

from textual.containers import Container

from agent.protocol.api.search import Hit
from agent.protocol.lists.processes import ListedProcess
from agent.text.safe_text import shorten
from agent.views.drawing.spans import Line
from agent.views.events.logs import sources_locator
from agent.views.filters.locator import Locator
from agent.views.fleet.fleet_state import FleetChange
from agent.views.fleet.node_row import NodeRow
from agent.views.lists.daemons import DaemonRow
from discovery.wording import some_names
from tui.console import action_labels
from tui.console.context import ConsoleContext
from tui.console.export import Export
from tui.console.keymap import Action
from tui.console.messages import DrillDown, OpenDialog, OpenNode, OpenView, ViewMounted
from tui.console.terminal.clipboard import copy
lazy from agent.views.lists.checks import CheckRow
lazy from tui.console.screens.service_dialog import ServiceDialog


class ConsoleView(Container, can_focus=False, inherit_bindings=False):
    """Base class of the console's screens, such as Fleet or Logs.

    A view fetches data through its `ConsoleContext` and passes it to its panels. `display` is True while the view is
    open.
    """

    DEFAULT_CSS = "ConsoleView { height: 1fr; width: 1fr; }"
    view = ""
    """The name in the registry of views."""

    def __init__(self, ctx: ConsoleContext) -> None:
        self.ctx = ctx
        super().__init__(id=f"view-{self.view}")
        self.display = False  # until the navigator opens the view

    def on_mount(self) -> None:
        self.call_after_refresh(self.ctx.post, ViewMounted())

    @property
    def locator(self) -> Locator:
        return Locator(self.view)

    def whole_locator(self) -> Locator:
        """Returns the locator (view name, filter and sort order) that reopens the view with the same content.

        Override this if the content depends on more than `locator`. For example, the Logs view adds its open logs.
        """
        return self.locator

    def set_locator(self, locator: Locator) -> None:
        """Hook that applies the filter and sort order of `locator`. If it raises LocatorError, nothing changes."""

    def left(self) -> None:
        """Hook that is called when the user leaves this view for another one."""

    def close_details(self) -> bool:
        """Closes details that cover the view. Returns False if none were open."""
        return False

    def escape_goes_back(self) -> bool:
        """Returns True if Esc returns to the previous view instead of clearing the filter."""
        return False

    def problem_rows(self, view: str) -> list[str]:
        """Returns the ids of the rows in the other view `view` that this view reports as problems.

        Pressing the shortcut for `view` repeatedly selects those rows one after another.
        """
        return []

    def log_names(self) -> list[str]:
        """Returns the log names (NODE or NODE/SERVICE) of the marked rows, or else of the selected row."""
        return [self.log_name(row.id, row.name) for row in self.chosen_nodes()]

    def scope(self) -> str:
        """Returns the name of the set of key bindings that is active; by default the view's name.

        An override may depend on the selection: the host page returns `service` while a service is selected.
        """
        return self.view

    def folder(self) -> str:
        """Returns the folder in which a shell for the selected row starts; empty for the home folder."""
        return ""

    def log_name(self, node_id: str, node: str, service: str = "") -> str:
        """Returns NODE or NODE/SERVICE, unambiguous even if another mesh has a node of the same name."""
        name = self.ctx.fleet.unique_name(node_id, node)
        return f"{name}/{service}" if service else name

    def label(self, action: Action) -> str:
        """Returns the action's label in the footer; empty if the action doesn't apply to the selected row."""
        if action.id in ("shell", "run", "log", "page") and not self.chosen_nodes():
            return ""
        if len(self.targets()) > 1 and action.id != "revive":
            return action.label
        rows: list[NodeRow | None] = [*self.chosen_nodes()]
        labels = (action_labels.of_node(action, row) for row in rows or [None])
        return next(filter(None, labels), "")

    def folded(self, change: FleetChange) -> None:
        """Hook that is called after `change` was applied to the console's fleet data, so the view can redraw."""

    def tick(self) -> None:
        """Hook that is called every second, so that the view can refresh elapsed times such as `5s ago`."""

    def row(self) -> NodeRow | None:
        """Returns the selected node."""
        return None

    def mesh_name(self) -> str:
        """Returns the mesh of the selected row; empty if there is none."""
        row = self.row()
        return row.mesh if row else ""

    def link_target(self) -> Locator | None:
        """Hook that returns the view and filter that Enter opens for the selected row; None for a node's page."""
        return None

    def do_open(self) -> None:
        """Opens the details of the selected row."""
        row = self.row()
        place = self.link_target()
        if place is not None:
            if place.mesh is None and place.view != "logs" and self.ctx.fleet.has_equal_names():
                place = replace(place, mesh=self.mesh_name() or None)  # the locator selects nodes by name
            self.ctx.post(DrillDown(place.view or self.view, place))
        elif row is None:
            self.ctx.show_status("this row has nothing to open")
        else:
            self.ctx.post(OpenNode(row.id))

    def describe_service(self, node_id: str, name: str, known: DaemonRow | None = None) -> None:
        self.ctx.post(OpenDialog(ServiceDialog(self.ctx, node_id, name, known)))

    def do_log(self) -> None:
        names = self.log_names()
        if names:
            self.ctx.post(OpenView("logs", sources_locator(names)))
        else:
            self.ctx.show_status("no log: this row is on no host")

    def do_page(self) -> None:
        row = self.row()
        if row is None:
            self.ctx.show_status("this row is on no host")
        else:
            self.ctx.post(OpenNode(row.id))

    def targets(self) -> list[NodeRow]:
        """Returns the selected nodes to send an operation to. Omits nodes that are no longer mesh members."""
        row = self.row()
        return [row] if row and not row.away else []

    def chosen_nodes(self) -> list[NodeRow]:
        """Returns the nodes that the user has marked, or else the node under the cursor.

        Unlike `targets`, includes nodes that are no longer mesh members.
        """
        row = self.row()
        return [row] if row else []

    def check_targets(self) -> list[CheckRow]:
        """Hook that returns the selected health checks, for actions such as silencing their alerts.

        If the list is empty, silencing applies to the selected nodes instead.
        """
        return []

    def daemon_targets(self) -> list[DaemonRow]:
        """Hook that returns the selected daemons, for operations that target a daemon rather than a whole node."""
        return []

    def process_targets(self) -> list[ListedProcess]:
        """Hook that returns the selected processes, as rows of the list `processes`."""
        return []

    def selection_ids(self) -> set[str]:
        """Returns the ids of the rows that an action would apply to."""
        return {row.id for row in self.daemon_targets() or self.check_targets() or self.chosen_nodes()}

    def pin_cursor(self) -> None:
        """Hook that keeps the current row selected even if the rows are reordered, as while a menu is open.

        Without this call, a cursor that the user has never moved stays on whichever row is first.
        """

    def hidden_marks(self) -> int:
        """Returns the number of rows that are marked for a bulk action but hidden by the filter."""
        return 0

    def clear_marks(self) -> bool:
        """Unmarks all rows that the user has marked for a bulk action. Returns False if none were marked."""
        return False

    def cursor_id(self) -> str | None:
        return None

    def place(self) -> tuple[str | None, float]:
        """Returns (id of the selected row, scroll position), for passing to `restore` later."""
        return self.cursor_id(), 0.0

    def restore(self, cursor: str | None, scroll: float) -> None:
        """Restores selection and scroll position."""

    def reach(self, row: str) -> None:
        """Selects the row with this id, clearing the filter if that hides the row."""

    def seek(self, hit: Hit) -> None:
        """Selects the row of a search hit as soon as that row has loaded."""

    def is_seeking(self) -> bool:
        """Returns True while the view waits for a search result's row to load. Moving the cursor ends the wait."""
        return False

    def move(self, key: str) -> None:
        """Moves the selection: up, down, left, right, page_up, page_down, first, last."""

    def title(self, cells: int) -> Line:
        """Returns the line above the view."""
        return []

    def update_labels(self) -> None:
        """Updates the titles and notes of the view's panels. Called after every key press, tick and response."""

    def sort_by(self, column: str) -> None:
        """Sorts by a column; reverses the order if it is sorted by that column already."""

    def do_copy(self) -> None:
        self._copy(self.name_text())

    def do_copy_row(self) -> None:
        self._copy(self.copy_text())

    def _copy(self, text: str) -> None:
        if text:
            self.ctx.show_status(f"{copy(self.app, text)}: {shorten(' '.join(text.split()), 60)}")
        else:
            self.ctx.show_status("nothing to copy")

    def name_text(self) -> str:
        """Returns the text that `y` copies: the name of the selected row."""
        row = self.row()
        return row.name if row is not None else ""

    def chosen_text(self) -> str:
        """Returns a short text that names the targets of an action: the marked rows, or else the selected one."""
        services = [f"{each.node}/{each.op_name}" for each in self.daemon_targets()]
        marked = [row.name for row in self.chosen_nodes()] if len(self.chosen_nodes()) > 1 else []
        return some_names(services or marked, 3) or self.name_text()

    def copy_text(self) -> str:
        """Returns the text that `Y` copies: the whole selected row."""
        return ""

    def shown_rows(self) -> Export | None:
        """Returns the displayed rows for export to a file; None if there are none."""
        return None
