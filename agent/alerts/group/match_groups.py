"""Groups matching rows with a common cause into one alert. Pure.

When a node dies, a rule on daemons matches each of the node's daemons. When this node loses its network, a rule on
nodes matches all other nodes. Either set becomes a single match.
"""

import logging
from collections.abc import Callable, Container
from typing import Protocol

from agent.alerts.records.alert_record import AlertKey, KnownAlerts, is_flood
from agent.alerts.records.moment import Now
from agent.protocol.lists.problem import Problem

logger = logging.getLogger(__name__)


type Place = Callable[[AlertKey, Problem, Now], tuple[AlertKey, Problem] | None]
"""Maps a matching row to the key and problem of its group. None leaves the row's grouping unchanged for now."""


class GroupSink(Protocol):
    """Receives one match per group of rows. `AlertTimers` implements and documents the methods."""

    known_alerts: KnownAlerts

    def add_match(self, key: AlertKey, match: Problem, now: Now) -> None: ...
    def clear(self, key: AlertKey, now: Now) -> None: ...


class MatchGroups:
    """Collects matching rows, and passes one match per root cause to the next stage."""

    def __init__(self, sink: GroupSink, place: Place) -> None:
        self._sink = sink
        self._place = place
        self.rows: dict[AlertKey, Problem] = {}
        """Matching rows, by alert name and row id."""
        self._group_of: dict[AlertKey, AlertKey] = {}
        self._rows_of: dict[AlertKey, set[AlertKey]] = {}

    def knows(self, key: AlertKey) -> bool:
        """Returns True if the row with this key currently matches its rule, or has a firing alert."""
        return key in self.rows or bool(self._sink.known_alerts.firing_for(key))

    def is_firing(self, key: AlertKey) -> bool:
        """Returns True if an alert fires for this row, alone or among many services that failed together (a flood)."""
        group = self.group_of(key)
        return bool(self._sink.known_alerts.firing_for(group if is_flood(group) else key))

    def add_match(self, key: AlertKey, match: Problem, now: Now) -> None:
        """Notes that a row matches an alert's condition."""
        self.rows[key] = match
        placed = self._place(key, match, now)
        if placed is not None and not self._stays_in_flood(key, placed[0]):
            self.assign(key, *placed, now)

    def _stays_in_flood(self, key: AlertKey, new_group: AlertKey) -> bool:
        """Returns True if the row should stay in its alert about many services that failed together (a flood).

        A flood that has always been muted gives up its rows to the alert about the host's death, as any such alert does.
        """
        group = self.group_of(key)
        if not is_flood(group):
            return False
        return new_group == key or any(alert.owed for alert in self._sink.known_alerts.firing_for(group))

    def assign(self, key: AlertKey, group: AlertKey, whole: Problem, now: Now) -> None:
        """Groups a matching row into the alert with the key `group`. `whole` describes the problem of the entire group."""
        match = self.rows[key]
        before = self._group_of.get(key)
        if before != group:
            if group != key:
                cause = whole.cause or "a shared cause"
                logger.debug("rule %s: match on %s is grouped under %s", key[0], match.node, cause)
            self._group_of[key] = group
            self._rows_of.setdefault(group, set()).add(key)
        self._sink.add_match(group, whole, now)
        if before is not None and before != group:
            if before == key and key[1] in match.missing and self.is_firing(key):
                # The node has died, so its earlier problem is unknown and must not resolve.
                del self._rows_of[key]
            else:
                self._leave(before, key, now)

    def note_stale(self, key: AlertKey, now: Now) -> None:
        """Marks a row's data as outdated. An existing match is kept, but can't start firing."""
        if key in self.rows:
            self.add_match(key, self.rows[key]._replace(is_stale=True), now)

    def undecided(self) -> list[AlertKey]:
        """Returns the matching rows that aren't grouped yet, because their host is neither confirmed dead nor back."""
        return [key for key, match in self.rows.items() if key not in self._group_of and match.missing]

    def clear(self, key: AlertKey, now: Now) -> None:
        """Notes that a row no longer matches, or was forgotten."""
        self.rows.pop(key, None)
        group = self._group_of.pop(key, None)
        if group is not None:
            self._leave(group, key, now)
        elif key not in self._rows_of:
            self._sink.clear(key, now)

    def _leave(self, group: AlertKey, key: AlertKey, now: Now) -> None:
        left = self._rows_of[group]
        left.discard(key)
        if not left:
            del self._rows_of[group]
            self._sink.clear(group, now)

    def place_again(self, now: Now) -> None:
        """Reassigns all matching rows to alerts, after a root cause such as a dead host has appeared or ended."""
        for key, match in list(self.rows.items()):
            # An event's age dates from the last poll, so adding the event again would look like a repetition.
            if not match.is_event:
                self.add_match(key, match, now)

    def forget(self, names: Container[str]) -> None:
        """Drops all matches of the named rules, which were removed or now use another view."""
        for key in [key for key in self.rows if key[0] in names]:
            del self.rows[key]
            self._rows_of.pop(self._group_of.pop(key, key), None)

    def group_of(self, key: AlertKey) -> AlertKey:
        """Returns the key of the alert that a row belongs to."""
        return self._group_of.get(key, key)

    def rows_of(self, group: AlertKey) -> list[AlertKey]:
        """Returns the keys of the matching rows that are grouped into an alert."""
        return sorted(self._rows_of.get(group, ()))

    def matches_of(self, key: AlertKey) -> list[Problem]:
        """Returns the problems of a group's rows, or the problem of the single row with this key."""
        return [self.rows[each] for each in self.rows_of(key) or [key] if each in self.rows]
