"""Merges the services of one host that fail together (a flood) into one alert. Pure.

A flood forms only when its first service is due to fire, so services that recover quickly don't count. Its alert
resolves when the last of its services has recovered.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import count

from agent.alerts.group.match_groups import MatchGroups
from agent.alerts.records.alert_record import Alert, AlertKey, flood_row, is_flood
from agent.alerts.records.moment import Now
from agent.alerts.track.timers import AlertTimers
from agent.protocol.lists.problem import CAUSES_MAX, DAEMON, Problem, Rank, with_reason
from discovery.time_units import MINUTE_MS
from discovery.wording import counted, some_names

SEPARATE_MAX = 5
"""Number of services of one host that can fail within TOGETHER_MS and still get an alert each."""
TOGETHER_MS = MINUTE_MS
LISTED_LATE_MS = 3 * MINUTE_MS
"""Time that an overloaded host may need to list all services of a flood."""
REJOIN_S = 180.0
"""Time that a new notifier needs to find the services of a firing flood again. Crash loops take that long to detect."""
NAMES_MAX = 20

type _Starts = dict[AlertKey, int]
"""The Unix time at which each pending row began to match."""


class Floods:
    """Merges the pending alerts of many services that fail together on one host into a single alert (a flood)."""

    def __init__(self, groups: MatchGroups, timers: AlertTimers) -> None:
        self._groups = groups
        self._timers = timers
        self._known = timers.known_alerts
        self._seen_s: dict[str, float] = {}
        """Time at which this node first saw each firing flood, by alert id."""
        self._found: set[str] = set()
        """Ids of the firing floods of which this node has seen a service."""

    def update(self, may_fire: Callable[[AlertKey, Problem], bool], now: Now) -> None:
        """Groups services that failed together into new or existing alerts. Call this before any pending alert fires."""
        alerts: dict[tuple[str, str | None], list[Alert]] = {}
        for alert in self._known.all_firing():
            if alert.cause == DAEMON:
                alerts.setdefault((alert.name, alert.node_id), []).append(alert)
        floods = [alert for of_host in alerts.values() for alert in of_host if is_flood(alert.key)]
        self._seen_s = {alert.id: self._seen_s.get(alert.id, now.s) for alert in floods}

        for rule_and_host, starts in self._pending_by_host().items():
            firing = alerts.get(rule_and_host, [])
            for flood in (alert for alert in firing if is_flood(alert.key)):
                self._join(flood, starts, now)
            fired = (match for alert in firing for match in self._groups.matches_of(alert.key))
            fired_ms = [now.ms - round(match.since_ms) for match in fired if match.since_ms is not None]
            self._form(starts, fired_ms, may_fire, now)

        for key in [key for key in self._timers.matches if is_flood(key)]:
            self._timers.add_match(key, _describe(self._groups.matches_of(key)), now)
        self._found = {
            each.id for each in floods if each.id in self._found or each.key in self._timers.matches
        }

    def may_persist(self, alert: Alert, now: Now) -> bool:
        """Returns True if an alert about many failed services (a flood) must keep firing although none of them matches.

        This node may not have found those services yet, as after a restart.
        """
        return alert.id in self._seen_s and alert.id not in self._found and self._is_new(alert, now)

    def _is_new(self, flood: Alert, now: Now) -> bool:
        return now.s - self._seen_s[flood.id] < REJOIN_S

    def _pending_by_host(self) -> dict[tuple[str, str | None], _Starts]:
        found: dict[tuple[str, str | None], _Starts] = {}
        for key, pending in self._timers.pending.items():
            match = self._groups.rows.get(key)
            is_failed_service = match is not None and match.cause == DAEMON and match.rank >= Rank.FAILING
            if is_failed_service and not self._known.firing_for(key):
                node_id = self._groups.rows[key].node_id
                found.setdefault((key[0], node_id), {})[key] = pending.since_ms
        return found

    def _join(self, flood: Alert, starts: _Starts, now: Now) -> None:
        """Adds pending services to `flood`, the firing alert about services that failed at the same time.

        The added rows are removed from `starts`. A service that fails later needs its own alert, or one service that
        stays broken would mute all the others.
        """
        may_return = self._is_new(flood, now) or self._timers.is_resolution_delayed(flood.key, now)
        named = set(flood.daemons) if may_return else set()
        rows = self._failed_together(starts, flood.began_ms)
        rows |= {key for key in starts if named.intersection(self._groups.rows[key].daemons)}
        if rows:
            self._move(rows, flood.key, starts, now)

    def _form(
        self,
        starts: _Starts,
        fired_ms: Iterable[int],
        may_fire: Callable[[AlertKey, Problem], bool],
        now: Now,
    ) -> None:
        """Creates a shared alert (a flood) for each service that is due to alert and failed together with enough others.

        `starts` has the failure times of the host's pending services, and `fired_ms` of those that already have an
        alert.
        """
        all_ms = sorted([*starts.values(), *fired_ms])
        crowded_ms = _crowded(all_ms)
        for key, start_ms in sorted(starts.items(), key=lambda item: item[1]):
            if key not in starts or start_ms not in crowded_ms:
                continue
            match = self._groups.rows[key]
            if self._timers.pending[key].until_s > now.s or not may_fire(key, match):
                continue
            rows = self._failed_together(starts, start_ms)
            if len(rows) > 1:
                self._move(rows, self._free_key(key[0], match.node_id), starts, now)

    def _failed_together(self, starts: _Starts, began_ms: int) -> set[AlertKey]:
        """Returns the keys of the pending services that failed at about the time `began_ms`.

        The tolerance is larger for many services without a failure time, because an overloaded host lists them late.
        """
        undated = {key: at_ms for key, at_ms in starts.items() if self._groups.rows[key].since_ms is None}
        crowded_ms = _crowded(sorted(undated.values()))
        late = {key for key, at_ms in undated.items() if at_ms in crowded_ms}
        return {
            key
            for key, start_ms in starts.items()
            if abs(start_ms - began_ms) <= (LISTED_LATE_MS if key in late else TOGETHER_MS)
        }

    def _free_key(self, rule: str, node_id: str | None) -> AlertKey:
        """Returns the first unused key for a host's alert about many failed services. Reusing keys dampens flapping."""
        keys = ((rule, flood_row(node_id, number)) for number in count())
        return next(
            key for key in keys if key not in self._timers.matches and not self._known.firing_for(key)
        )

    def _move(self, rows: set[AlertKey], flood: AlertKey, starts: _Starts, now: Now) -> None:
        began_ms = min(starts.pop(key) for key in rows)
        whole = _describe([self._groups.rows[key] for key in rows])._replace(since_ms=now.ms - began_ms)
        for key in rows:
            self._groups.assign(key, flood, whole, now)


def _crowded(starts_ms: Sequence[int]) -> set[int]:
    """Returns the failure times that are part of a burst: more than SEPARATE_MAX within TOGETHER_MS. Needs sorted input."""
    runs = (starts_ms[at : at + SEPARATE_MAX + 1] for at in range(len(starts_ms) - SEPARATE_MAX))
    return {start_ms for run in runs if run[-1] - run[0] <= TOGETHER_MS for start_ms in run}


def _describe(matches: Sequence[Problem]) -> Problem:
    """Combines services that failed together into one problem. Its subject is the likeliest cause: the first to fail."""
    ordered = sorted(matches, key=lambda match: (len(match.depends_on), -round(match.since_s), match.subject))
    first = ordered[0]
    title = f"{counted(len(matches), 'service')} on {first.node}"
    verb = "have" if len(matches) > 1 else "has"
    return Problem(
        first.subject,
        first.node,
        first.node_id,
        Rank.FAILING,
        title=title,
        text=with_reason(f"{title} {verb} failed, starting with {first.label}", first.reason),
        more=f"qd services {first.node}",
        details=(f"Failing: {some_names([match.label for match in ordered], NAMES_MAX)}",),
        cause=DAEMON,
        daemons=tuple(sorted({name for match in matches for name in match.daemons})[:CAUSES_MAX]),
        serves=tuple({port: None for match in matches for port in match.serves}),
        is_failed_run=any(match.is_failed_run for match in matches),
        is_stale=all(match.is_stale for match in matches),
        is_urgent=True,
    ).completed()
