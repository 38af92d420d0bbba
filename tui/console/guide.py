"""Interface of a guided tour through the console, such as the demo's."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from agent.views.fleet.node_row import NodeRow
from tui.console.keymap import Action


@dataclass(frozen=True)
class Hint:
    """A tip in the guided tour. An action id in braces in `text` is displayed as the action's keyboard shortcut."""

    label: str
    text: str


@dataclass(frozen=True)
class Notice:
    """A message from outside the console, such as a notification that a contact received."""

    source: str
    title: str
    body: str


@dataclass(frozen=True)
class GuideState:
    """The content of the bar that shows the guided tour's tips."""

    hint: Hint
    verified: str
    """A check that has passed."""
    notes: tuple[str, ...]
    """Facts about the data on screen, the most important first."""
    notice: Notice | None
    warning: Hint | None = None
    """Replaces `verified` and `notes` while it lasts."""


@dataclass(frozen=True)
class Selection:
    """The input of a guided tour's action: the selected nodes, and the id of the node that serves the console."""

    nodes: Sequence[NodeRow]
    connected_id: str


@dataclass(frozen=True)
class GuideAction:
    """An extra action that a guided tour adds to the console. `run` returns a status message or raises LocalError."""

    action: Action
    run: Callable[[Selection], str]


class Guide(Protocol):
    """The interface of a guided tour, which tracks the user's progress and decides which tip to show."""

    def state(self) -> GuideState: ...

    def actions(self) -> Sequence[GuideAction]: ...

    def record(self, achievement: str) -> None:
        """Records the user's progress in the guided tour.

        `achievement` is the name of a view that was shown, or of an operation or tour action that succeeded.
        """

    def dismiss(self) -> bool:
        """Closes the notice. Returns False if none is shown."""
