"""The declaration of an input line, such as `/` for a filter or `:` for a command."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Prompt:
    """The label, callbacks and history of a one-line input field, such as the filter prompt.

    The callbacks `done` and `live` reject the input by raising LocatorError.
    """

    lead: str
    """The label before the input."""
    done: Callable[[str], None]
    """Called at Enter."""
    history: list[str] = field(default_factory=list)
    """Earlier inputs, oldest first. An accepted input is appended."""
    live: Callable[[str], None] = lambda text: None
    """Previews the text after every change."""
    undo: Callable[[], None] = lambda: None
    """Reverts the preview."""
    complete: Callable[[str], Sequence[tuple[str, str]]] = lambda text: ()
    """Returns (whole line, description) for each completion of the text."""
