"""The declaration of an input line, such as `/` for a filter or `:` for a command."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Prompt:
    """The label, callbacks and history of a one-line input field, such as the filter prompt.

    The callbacks `live` (after each edit) and `done` (at Enter) reject the input by raising LocatorError.
    """

    lead: str
    """The label before the input."""
    live: Callable[[str], None] | None
    """Previews the text after every change."""
    done: Callable[[str], None]
    """Called at Enter."""
    undo: Callable[[], None]
    """Reverts the preview."""
    complete: Callable[[str], Sequence[tuple[str, str]]]
    """Returns (whole line, description) for each completion of the text."""
    history: list[str]
    """Earlier inputs, oldest first. An accepted input is appended."""
