"""Decides whether a silence, a maintenance window or planned work mutes a given alert. Pure."""

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from agent.alerts.collect.event_rows import OUTAGE
from agent.alerts.collect.view_row import ViewRow
from agent.alerts.evaluate.match_hosts import host_ids_of
from agent.alerts.evaluate.matchers import RuleMatcher
from agent.alerts.evaluate.view_rows import ViewRows
from agent.alerts.group.match_groups import MatchGroups
from agent.alerts.records import holds
from agent.alerts.records.alert_record import Alert, AlertKey
from agent.alerts.records.holds import Hold
from agent.alerts.records.moment import Now
from agent.alerts.silence.muting import Muting, RowsBehind
from agent.alerts.silence.silence_matcher import SilenceMatcher
from agent.alerts.silence.windows import OpenWindow
from agent.alerts.track.timers import AlertTimers
from agent.protocol.lists.problem import CUT_OFF, DAEMON, DEAD, Problem, host_down_key
from agent.views.fleet.node_row import NodeRow
from discovery.time_units import HOUR_MS

EVENT_HELD_MS = 167 * HOUR_MS
"""Longest time for which maintenance windows delay an event. Undelivered notifications are dropped after a week."""


@dataclass(frozen=True)
class AlertMutes:
    """Decides whether a silence, a maintenance window or planned work applies to an alert's rows and hosts."""

    muting: Muting
    groups: MatchGroups
    timers: AlertTimers
    matchers: Callable[[], Mapping[str, RuleMatcher]]
    views: Callable[[], Mapping[str, ViewRows[Any]]]
    """`matchers` and `views` are getter functions, because applying a spec replaces both mappings."""
    read_views: Container[str]
    """Names of the views that have been polled since the last replacement."""

    @property
    def _fleet(self) -> Mapping[str, NodeRow]:
        return self.views()["fleet"].rows

    def is_muted(self, alert: Alert, now: Now) -> bool:
        """Returns True if the alert's notifications are currently muted."""
        return self.covers(alert.key, alert, now)

    def is_planned(self, key: AlertKey, about: Alert | Problem) -> bool:
        """Returns True if an alert or a problem is muted because all its hosts are in planned work, such as a drain."""
        matcher = self.matchers().get(key[0])
        if matcher is not None and matcher.is_about_storage:
            return False
        if about.cause == DAEMON:
            services: Sequence[Alert | Problem] = self.groups.matches_of(key) or [about]
            if all(self.muting.is_in_image_job(about.node_id, each.subject) for each in services):
                return True
        is_check = matcher is not None and matcher.view == "checks"
        match = self.timers.matches.get(key)
        return all(
            self.muting.is_planned(node_id) or (is_check and self.muting.has_turn(node_id))
            for node_id in (match and match.hosts) or [about.node_id]
        )

    def covers(self, key: AlertKey, about: Alert | Problem, now: Now) -> bool:
        """Returns True if an alert, or a match that hasn't fired yet, is muted."""
        if self.is_planned(key, about):
            return True
        if self.window_of(key, about, now.ms) is not None:
            return True
        if isinstance(about, Alert) and self._may_still_be_silenced(about):
            return True
        if not self.muting.silences:
            return False
        # A silence for a single alert ends with that alert, so that the resolution is sent.
        alert_id = about.id if isinstance(about, Alert) and about.is_firing else None
        return self.muting.is_silenced(key[0], self._rows_behind(key, about), alert_id, now.s)

    def window_of(self, key: AlertKey, about: Alert | Problem, now_ms: int) -> OpenWindow | None:
        """Returns the maintenance window that mutes an alert or a match, if any."""
        if not self.muting.windows.open:
            return None
        if isinstance(about, Problem):
            # An event that is muted when it fires is never sent. A window only delays the event's alert.
            is_exempt = about.is_event or about.is_failed_run
        elif about.outlasts_windows:
            is_exempt = now_ms - (about.over_ms or now_ms) >= EVENT_HELD_MS
        else:
            is_exempt = not about.is_firing  # Alerts from before the window still resolve.
        if is_exempt:
            return None
        return self.muting.windows.covering(map(self._fleet.get, self._host_ids_behind(key, about)))

    def _host_ids_behind(self, key: AlertKey, about: Alert | Problem) -> set[str]:
        """Returns the ids of all hosts that an alert concerns. An empty id stands for a row without a host."""
        if key[1] == OUTAGE or about.cause == CUT_OFF:
            return {node_id for node_id in self._fleet if host_down_key(node_id) in about.causes}
        matches = self.groups.matches_of(key)
        if about.cause == DEAD or not matches:
            return {about.node_id or ""}
        return {node_id for match in matches for node_id in host_ids_of(match, self.views()) or [""]}

    def _may_still_be_silenced(self, alert: Alert) -> bool:
        """Returns True if a muted alert should stay muted, because its silence can't be checked yet.

        A silence may filter on the alert's row. Just after a failover, the new notifier may not have fetched that row.
        """
        matcher = self.matchers().get(alert.name)
        if matcher is None or not alert.quiet or alert.key in self.timers.matches:
            return False
        if self.views()[matcher.view].last_row(alert.row) is not None:
            return False
        is_unread = alert.is_firing or matcher.view not in self.read_views
        return is_unread and any(silence.tests_rows_of(matcher.view) for silence in self.muting.silences)

    def silence_of(self, alert: Alert, now_s: float) -> SilenceMatcher | None:
        """Returns the silence that mutes an alert, if any."""
        return self.muting.silence_of(alert.name, self._rows_behind(alert.key, alert), alert.id, now_s)

    def hold_of(self, alert: Alert, now: Now) -> Hold:
        """Returns the reason why a muted alert is muted."""
        if self.is_planned(alert.key, alert):
            return holds.fill_in(holds.PLANNED, alert.node)
        window = self.window_of(alert.key, alert, now.ms)
        if window is not None:
            hold = holds.fill_in(holds.WINDOW, window.end_text)
            return hold.caused_by(f"[[silence]] on {window.on}", window.until_ms)
        silence = self.silence_of(alert, now.s)
        if silence is None:
            return holds.SILENCED  # The silence tests a row that this node hasn't read yet.
        what = "this alert" if silence.alert_id else f"`{silence.locator}`"
        return holds.SILENCED.caused_by(f"{silence.by} has silenced {what}", silence.until_ms)

    def _rows_behind(self, key: AlertKey, about: Alert | Problem) -> RowsBehind:
        matcher = self.matchers().get(key[0])
        view = self.views().get(matcher.view) if matcher is not None else None
        found = []
        for each in self.groups.rows_of(key) or [key]:
            match = self.groups.rows.get(each, about)
            current = self.groups.rows.get(each)
            # One row can be about several hosts, as for a heartbeat. A silence for one of them mustn't mute the others.
            for node_id in (current and current.hosts) or [match.node_id or about.node_id or ""]:
                rows: dict[str, ViewRow | None] = {"fleet": self._fleet.get(node_id)}
                if view is not None:
                    rows[view.view] = view.last_row(each[1]) or rows.get(view.view)
                found.append((match.subject, rows))
        return found
