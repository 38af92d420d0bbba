"""Delays loading data about the selected row until the cursor stops moving."""

import asyncio
from collections.abc import Callable, Hashable

DELAY_S = 0.2
"""Longer than the repeat interval of a held key."""


class Debouncer:
    """Calls `on_settled` once the selection has stayed the same for `DELAY_S`."""

    def __init__(self, on_settled: Callable[[], object]) -> None:
        self._on_settled = on_settled
        self._selection: Hashable | None = None
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_settled(self) -> bool:
        """True if something is selected and has stayed selected for the whole delay, so its data may be loaded."""
        return self._selection is not None and self._timer is None

    def select(self, selection: Hashable | None) -> bool:
        """Restarts the delay and returns True if the selection has changed. None means that nothing is selected."""
        if selection == self._selection:
            return False
        self._selection = selection
        self.restart_delay()
        return True

    def restart_delay(self) -> None:
        self.skip_delay()
        if self._selection is not None:
            self._timer = asyncio.get_running_loop().call_later(DELAY_S, self._settle)

    def skip_delay(self) -> None:
        """Ends the delay early, so that `is_settled` is True for the current selection. Doesn't call `on_settled`."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None

    def cancel(self) -> None:
        """Forgets the selection and cancels the pending call."""
        self.select(None)

    def _settle(self) -> None:
        self._timer = None
        self._on_settled()
