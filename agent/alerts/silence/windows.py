"""Tracks the recurring maintenance windows of the spec (`[[silence]]`). Pure.

A window follows from the spec and the clock alone, so every notifier agrees on it without stored state.
"""

import logging
from collections.abc import Iterable
from math import inf
from typing import NamedTuple

from agent.alerts.evaluate.match_hosts import selectable
from agent.spec.schedule import local_text, next_time
from agent.spec.selector import Selector, read_selector
from agent.spec.silence_rules import window_ms
from agent.spec.spec_file import SilenceSpec
from agent.views.fleet.node_row import NodeRow

logger = logging.getLogger(__name__)


class OpenWindow(NamedTuple):
    """A maintenance window that is in progress."""

    on: str
    selector: Selector
    until_ms: int
    timezone: str

    @property
    def end_text(self) -> str:
        return local_text(self.until_ms, self.timezone)


class Windows:
    """Knows which maintenance windows are open, and for which hosts."""

    def __init__(self, entries: Iterable[SilenceSpec] = ()) -> None:
        self._entries = list(entries)
        self._updated_ms = inf
        self.open: list[OpenWindow] = []
        self.next_change_ms = inf
        """Unix time at which a window next opens or closes."""

    def update(self, now_ms: int) -> None:
        """Opens and closes windows. Schedules are only evaluated when a change is due, or the clock was set back."""
        if self._updated_ms <= now_ms < self.next_change_ms:
            return
        self._updated_ms = now_ms
        self.next_change_ms = inf
        self.open = []
        for entry in self._entries:
            length_ms = window_ms(entry)
            # Searching from one length ago also finds a window that is in progress.
            start_ms = next_time(entry.schedule, entry.timezone, now_ms - length_ms)
            if start_ms is None:
                continue
            if start_ms > now_ms:
                self.next_change_ms = min(self.next_change_ms, start_ms)
                continue
            until_ms = start_ms + length_ms
            logger.debug("the maintenance window for %s is open for %d ms", entry.on, until_ms - now_ms)
            self.open.append(OpenWindow(entry.on, read_selector(entry.on), until_ms, entry.timezone))
            self.next_change_ms = min(self.next_change_ms, until_ms)

    def covering(self, hosts: Iterable[NodeRow | None]) -> OpenWindow | None:
        """Returns the maintenance window that mutes an alert about these hosts; None if any host isn't in one.

        If the hosts are in different windows, returns the window of the host whose maintenance ends first.
        """
        windows = []
        for row in hosts:
            if row is None:
                return None
            host = selectable(row)
            matching = [window for window in self.open if window.selector.matches(host)]
            if not matching:
                return None
            windows.append(max(matching, key=lambda window: window.until_ms))
        return min(windows, key=lambda window: window.until_ms, default=None)
