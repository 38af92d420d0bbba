"""Schedules the polling of each view. Pure.

A poll wakes every host. So a view whose changes the hosts announce is polled often only for a while after a change,
and otherwise rarely, in case a change wasn't announced.
"""

from collections.abc import Callable, Iterable
from math import inf

from agent.protocol.lists import LISTS
from agent.protocol.lists.unwatched import UNWATCHED

EVERY_S = {"meshes": 1.0} | {name: spec.alert_poll_s for name, spec in LISTS.items()}
"""Seconds between two fetches of each view, while an alert uses it."""
BUILTIN_EVERY_S = EVERY_S | {"meshes": 5.0}
"""Polling interval of each view while only built-in rules use the view."""
STANDBY_EVERY_S = 30.0
IDLE_EVERY_S = 60.0
HEALTHY_EVERY_S = 600.0
"""Interval for an idle list whose changes the hosts announce, while no alert is open."""
UNWATCHED_EVERY_S = 180.0
"""The same for the view `unwatched`. An agent whose requests hang can't announce that."""
IDLE_AFTER_S = 200.0
"""Time after the last change until polling slows down.

Covers the longest delayed effect: hosts booting after an outage.
"""


class PollSchedule:
    """Tracks when to next fetch the rows of each view, such as `checks`.

    `aligned(now_s, every_s)` returns the next tick of an interval.
    """

    def __init__(self, aligned: Callable[[float, float], float]) -> None:
        self._aligned = aligned
        self._due_s: dict[str, float] = {}
        """Time of the next fetch of each view; infinity while one runs."""
        self._due_after_change_s: dict[str, float] = {}
        """The earlier poll time that applies to each view if a change is announced."""
        self._idle_from_s = inf
        self.old_views: set[str] = set()
        """Views last polled at the slow standby rate. After a failover, their rules wait for a fresh poll."""

    @property
    def next_s(self) -> float:
        return min(self._due_s.values(), default=inf)

    def set_views(self, views: Iterable[str], now_s: float) -> None:
        """Sets the names of the views to poll, and makes each view due for an immediate poll."""
        self._due_s = dict.fromkeys(views, 0.0)
        self._due_after_change_s = {}
        self.note_change(now_s)

    def note_change(self, now_s: float) -> None:
        """Switches back to frequent polling, because rows may have changed."""
        self._idle_from_s = now_s + IDLE_AFTER_S
        self._due_s |= self._due_after_change_s

    def take_due(self, now_s: float, notifies_of: Callable[[str], bool]) -> list[str]:
        """Returns the views to poll now. The caller must call `fetched` when each poll ends."""
        views = [
            view
            for view, due_s in self._due_s.items()
            if due_s <= now_s or (due_s != inf and view in self.old_views and notifies_of(view))
        ]
        for view in views:
            self._due_s[view] = inf
            self._due_after_change_s.pop(view, None)
        return views

    def fetched(
        self,
        view: str,
        now_s: float,
        *,
        notifies: bool,
        is_change_driven: bool,
        only_builtin: bool = False,
        has_alerts: bool = True,
    ) -> None:
        """Records that a poll of `view` has finished, and schedules the next poll.

        The flags select the interval. `notifies`: this node sends the view's alerts, and isn't merely the standby.
        `is_change_driven`: hosts announce every change that can affect these alerts, so polling may slow down.
        `only_builtin`: no user-defined rule uses the view. `has_alerts`: an alert is firing, whose text must stay current.
        """
        if notifies:
            self.old_views.discard(view)
        else:
            self.old_views.add(view)
        if view in self._due_s:
            periods = BUILTIN_EVERY_S if only_builtin else EVERY_S
            soon_s = self._aligned(now_s, periods[view] if notifies else STANDBY_EVERY_S)
            is_idle = is_change_driven and now_s >= self._idle_from_s
            self._due_after_change_s[view] = soon_s
            self._due_s[view] = self._aligned(now_s, _idle_every_s(view, has_alerts)) if is_idle else soon_s


def _idle_every_s(view: str, has_alerts: bool) -> float:
    if has_alerts or view not in LISTS or not LISTS[view].announces_changes:
        return IDLE_EVERY_S
    return UNWATCHED_EVERY_S if view == UNWATCHED.name else HEALTHY_EVERY_S
