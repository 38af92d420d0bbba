"""Knows which alerts are muted: by an operator's silence, or because their node is in planned work. Pure."""

from collections.abc import Container, Iterable, Mapping, Sequence

from agent.alerts.collect.view_row import ViewRow
from agent.alerts.evaluate.matchers import is_joining_or_leaving
from agent.alerts.records.moment import Now
from agent.alerts.silence.silence_matcher import SilenceMatcher, active_silences
from agent.alerts.silence.windows import Windows
from agent.chain.admin.admin_state import Silence
from agent.views.filters.locator import FindHost
from agent.views.fleet.node_row import NodeRow

PLANNED_GRACE_S = 30.0
"""Time after a drain, maintenance or update during which the node's alerts stay muted."""
type RowsBehind = Sequence[tuple[str, Mapping[str, ViewRow | None]]]
"""The rows grouped into one alert. Each entry is (subject, the row and its node's row by view name)."""


class Muting:
    """Tracks the active silences, and the nodes in planned work: a drain, maintenance or an update."""

    def __init__(self, find_host: FindHost | None = None) -> None:
        self._find_host = find_host
        self.windows = Windows()
        self._given: list[Silence] = []
        self.silences: list[SilenceMatcher] = []
        self._valid_until_ms = 0
        self._planned_until: dict[str, float] = {}
        self._turn_until: dict[str, float] = {}
        self._updated_until: dict[tuple[str, str], float] = {}
        self._overdue: Container[str] = ()

    def set_silences(self, silences: Iterable[Silence]) -> None:
        """Replaces the silences. The change takes effect at the next call of `expire`."""
        self._given = list(silences)
        self._valid_until_ms = 0

    def set_planned(
        self, planned: set[str], fleet: Mapping[str, NodeRow], changed: Iterable[NodeRow], now: Now
    ) -> None:
        """Mutes alerts about the `planned` nodes, which are being drained, maintained or updated.

        A node stays muted while it restarts during that work, but not if its row in `changed` shows a shutdown.
        """
        passing = {
            node for node in self._planned_until if node in fleet and is_joining_or_leaving(fleet[node])
        }
        for node in planned | passing:
            self._planned_until[node] = now.s + PLANNED_GRACE_S
        for row in changed:
            if row.state == "dead" and row.evidence.kind == "left":
                # The host was shut down, which wasn't part of the plan.
                self._planned_until.pop(row.id, None)

    def set_turns(
        self,
        hosts: Iterable[str],
        now: Now,
        overdue: Container[str] = (),
        services: Iterable[tuple[str, str]] = (),
    ) -> None:
        """Records the hosts on which a rolling job is working, which mutes their checks.

        Hosts in `overdue` were drained by a job too long ago, and no longer count as planned work.
        `services` has the (host id, name) of each service that an image job mutes.
        """
        self._overdue = overdue
        self._updated_until |= dict.fromkeys(services, now.s + PLANNED_GRACE_S)
        self._turn_until |= dict.fromkeys(hosts, now.s + PLANNED_GRACE_S)

    def has_turn(self, node_id: str | None) -> bool:
        """Returns True if a rolling job is working on this host, or was a moment ago."""
        return node_id in self._turn_until

    def is_in_image_job(self, node_id: str | None, service: str) -> bool:
        """Returns True if a job that updates container images is muting the service's alerts, or was a moment ago."""
        return (node_id, service) in self._updated_until

    def expire(self, now: Now) -> None:
        """Drops planned work that has ended, and begins and ends silences and maintenance windows."""
        self.windows.update(now.ms)
        if self._valid_until_ms <= now.ms:
            self.silences = active_silences(self._given, now.ms, self._find_host)
            starts_ms = (each.from_ms for each in self._given if each.is_pending(now.ms))
            self._valid_until_ms = min([2**53, *starts_ms, *(each.until_ms for each in self.silences)])
        self._planned_until = {node: until for node, until in self._planned_until.items() if until > now.s}
        self._updated_until = {key: until for key, until in self._updated_until.items() if until > now.s}
        self._turn_until = {node: until for node, until in self._turn_until.items() if until > now.s}

    def is_planned(self, node_id: str | None) -> bool:
        """Returns True if a node is in planned work, or was a moment ago."""
        return node_id in self._planned_until and node_id not in self._overdue

    def is_silenced(self, name: str, behind: RowsBehind, alert_id: str | None, now_s: float) -> bool:
        """Returns True if silences match all rows (`behind`) that are grouped into an alert of the rule `name`."""
        return all(
            any(silence.matches(name, subject, rows, now_s, alert_id) for silence in self.silences)
            for subject, rows in behind
        )

    def silence_of(self, name: str, behind: RowsBehind, alert_id: str, now_s: float) -> SilenceMatcher | None:
        """Returns a silence that mutes an alert; None if there is none."""
        for silence in self.silences:
            if any(silence.matches(name, subject, rows, now_s, alert_id) for subject, rows in behind):
                return silence
        return None
