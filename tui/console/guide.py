"""Interface of a guided tour through the console, such as the demo's."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from agent.views.node_row import NodeRow
from tui.console.keymap import Action


@dataclass(frozen=True)
class Hint:
    """One suggestion. In `text`, an action id in braces stands for the action's key."""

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
    """The content of the guide bar."""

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
    """The marked nodes or the selected one, and the id of the node that the console is connected to."""

    nodes: Sequence[NodeRow]
    connected_id: str


@dataclass(frozen=True)
class GuideAction:
    """An action that only a console with this guide has. `run` returns a status message, or raises LocalError."""

    action: Action
    run: Callable[[Selection], str]


class Guide(Protocol):
    """Follows what the user does, and decides what the guide bar shows."""

    def state(self) -> GuideState: ...

    def actions(self) -> Sequence[GuideAction]: ...

    def record(self, achievement: str) -> None:
        """Takes the name of a view that is shown, or of an operation or guide action that has succeeded."""

    def dismiss(self) -> bool:
        """Closes the notice. Returns False if none is shown."""
