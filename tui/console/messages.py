"""Requests from views and controllers to the application.

Send them with `ConsoleContext.post`, which delivers immediately. `Widget.post_message` works too, but queues the message
behind keys that have already arrived, so those keys would act on the previous view.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from textual.message import Message

from agent.views.filters.locator import Locator
from agent.views.fleet.fleet_state import FleetChange
from tui.console.dialogs.overlay import Overlay
from tui.console.prompt import Prompt


class ConsoleMessage(Message):
    """Base class of the messages that the application handles."""


@dataclass
class OpenView(ConsoleMessage):
    """Opens a view with the filter and sort order in `locator`. If that is None, the view keeps its filter."""

    view: str
    locator: Locator | None = None


@dataclass
class DrillDown(ConsoleMessage):
    """Opens a view with a temporary filter, which is removed when the user next opens the view by its tab."""

    view: str
    locator: Locator


@dataclass
class SwitchTab(ConsoleMessage):
    """Opens a view as if its tab had been clicked, and moves the cursor to the first of `row_ids`.

    If the view is already open, the cursor advances to the following row in `row_ids`.
    """

    view: str
    row_ids: Sequence[str] = ()


@dataclass
class OpenNode(ConsoleMessage):
    """Opens a node's page on top of the current view."""

    node_id: str


@dataclass
class OpenAppliedSpec(ConsoleMessage):
    """Shows the changes that an `apply` operation made to a mesh's spec (its configuration)."""

    mesh: str
    op_id: str


@dataclass
class OpenDialog(ConsoleMessage):
    """Shows a dialog, replacing the open one."""

    dialog: Overlay


@dataclass
class OpenPrompt(ConsoleMessage):
    """Shows an input line."""

    prompt: Prompt


@dataclass
class RunAction(ConsoleMessage):
    """Runs an action of the keymap, such as `op_drain`, as if its key had been pressed."""

    action_id: str


@dataclass
class ShowStatus(ConsoleMessage):
    """Shows a temporary status message. `role` is a style of the theme."""

    text: str
    role: str
    duration_s: float


class ClearStatus(ConsoleMessage):
    """Removes the status message."""


@dataclass
class FleetChanged(ConsoleMessage):
    """Reports a change of the fleet model to the views."""

    change: FleetChange


class Repaint(ConsoleMessage):
    """Schedules a repaint of the bars and the open dialog."""


class ViewMounted(ConsoleMessage):
    """Reports that a new view is ready for its first data."""
