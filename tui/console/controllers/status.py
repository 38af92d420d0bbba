"""Temporary text below the view: the status message and the Ctrl+C warning."""

from collections.abc import Callable

QUIT_WINDOW_S = 2.0
"""A second Ctrl+C within this time quits."""


class Status:
    """Stores the console's status message and its Ctrl+C quit warning, until they expire or are dismissed."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._message: tuple[str, str] | None = None
        self._expires_at = 0.0
        self._ctrl_c_at = float("-inf")

    @property
    def message(self) -> tuple[str, str] | None:
        """The text and style name (such as `error`) of the current status message."""
        return self._message if self._now() < self._expires_at else None

    def show(self, text: str, role: str, duration_s: float) -> None:
        self._message = (text, role)
        self._expires_at = self._now() + duration_s

    def clear(self) -> None:
        self._message = None

    def arm_quit(self) -> None:
        self._ctrl_c_at = self._now()

    def is_quit_armed(self) -> bool:
        """Returns True if the next Ctrl+C quits."""
        return self._now() - self._ctrl_c_at < QUIT_WINDOW_S
