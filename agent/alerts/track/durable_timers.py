"""Keeps the timers of pending alerts running across restarts of agents. Pure.

A restart can interrupt a timer in two ways: the notifier and its standby lose their memory, or the problem's row
disappears while the agent that reports it is starting. The timer resumes if the problem is soon seen again.
"""

import logging
import zlib
from collections.abc import Container, Iterable
from dataclasses import dataclass
from math import inf

import msgspec

from agent.alerts.collect.mesh_problems import AlertMeshRow
from agent.alerts.group.partition import Peers
from agent.alerts.records.alert_record import FUTURE_MS, AlertKey, ShortText, UnixMs
from agent.alerts.records.moment import Now
from agent.alerts.track.tracker import AlertTracker
from agent.protocol.lists.problem import CUT_OFF, DEAD
from agent.spec.alert_rules import AlertRule, for_ms
from discovery.time_units import MINUTE_MS
from discovery.token_bucket import TokenBucket

logger = logging.getLogger(__name__)

SHORT_FOR_MS = MINUTE_MS
"""Timers up to this length start again after a restart, because resuming them would gain almost no time."""
DETECTION_S = 60.0
"""Time that a restarted agent may need to detect a problem again."""
CONFIRM_S = 30.0
"""Time for which a problem must be seen again before a resumed timer may fire."""
GAP_MIN_S = 120.0
GAP_SHARE = 0.2
"""A problem may go unobserved for this share of its rule's `for`, but at least for GAP_MIN_S."""
SAVES_PER_GAP = 4
FIRST_SAVE_S = 20.0
"""Age at which a timer is first saved, so that a brief spike writes nothing."""
BURST_BYTES = 128 * 1024
BYTES_PER_S = 2.0
"""Rate limit that keeps timers to a third of the log's size limit, so that they don't displace alerts."""
BUILTIN_RESERVE_BYTES = 32 * 1024
"""Part of the burst that only built-in rules may use, because a user's rule on load may be pending all day."""
RECORD_OVERHEAD_BYTES = 200


class SavedTimer(msgspec.Struct, frozen=True):
    """The replicated state of a pending alert at the Unix time `at_ms`."""

    name: ShortText
    row: ShortText
    condition: int
    """Checksum of the rule's `when`."""
    at_ms: UnixMs
    lasted_ms: UnixMs | None
    """Time for which the row had matched; None if the timer has ended."""


@dataclass
class _Timer:
    """Measures how long a pending alert's problem has lasted. It can be interrupted. Times in seconds are monotonic."""

    condition: int
    began_s: float
    seen_s: float
    saved_s: float = -inf
    pending_id: str | None = None
    """None while the timer is interrupted."""
    node_id: str | None = None
    agent_started_ms: int | None = None
    detected_by_s: float = -inf
    """Time from which a missing match counts as a recovery."""


class DurableTimers:
    """Follows the pending alerts of a tracker, resumes interrupted timers, and decides when to save each timer."""

    def __init__(self, tracker: AlertTracker, peers: Peers, now: Now) -> None:
        self._tracker = tracker
        self._peers = peers
        self._timers: dict[AlertKey, _Timer] = {}
        self._budget = TokenBucket(BURST_BYTES, now.s)

    def restore(self, saved: Iterable[SavedTimer], now: Now) -> None:
        """Loads the timers that any notifier has saved recently. Each resumes once its row matches on this node."""
        past = (each for each in saved if each.at_ms <= now.ms + FUTURE_MS)
        latest = {(each.name, each.row): each for each in sorted(past, key=lambda each: each.at_ms)}
        for key, last in latest.items():
            rule = self._tracker.rules.get(last.name)
            gap_s = max(0, now.ms - last.at_ms) / 1000
            if rule is None or last.lasted_ms is None or gap_s > _longest_gap_s(rule):
                continue
            logger.debug("rule %s: restored a timer that was saved %.0f s ago", last.name, gap_s)
            saved_s = now.s - gap_s
            began_s = saved_s - last.lasted_ms / 1000
            self._timers[key] = _Timer(
                last.condition, began_s, now.s, saved_s, detected_by_s=now.s + DETECTION_S
            )

    def update(self, owned_rules: Container[str], now: Now) -> list[SavedTimer]:
        """Resumes and ends timers after rows were evaluated. Returns the timers of `owned_rules` to save now."""
        self._budget.fill(BYTES_PER_S, now.s)
        to_save = []
        running = set(filter(self._is_durable, self._tracker.timers.pending))
        for key, timer in list(self._timers.items()):
            if self._has_ended(key, timer, now, is_running=key in running):
                del self._timers[key]
                if timer.saved_s > -inf and key[0] in owned_rules:
                    # An end may overdraw the budget, because a lost end could make a later alert fire early.
                    to_save.append(self._charge(SavedTimer(*key, timer.condition, now.ms, None)))
            elif key not in running:
                timer.pending_id = None
        for key in sorted(running):
            timer = self._follow(key, now)
            if key[0] in owned_rules and self._is_save_due(key, timer, now) and self._has_budget(key[0]):
                timer.saved_s = now.s
                lasted_ms = round((now.s - timer.began_s) * 1000)
                to_save.append(self._charge(SavedTimer(*key, timer.condition, now.ms, lasted_ms)))
        if to_save:
            self._budget.tokens -= RECORD_OVERHEAD_BYTES
            logger.debug(
                "saving %d timers; the rate limit has %d bytes left", len(to_save), self._budget.tokens
            )
        return to_save

    def _has_budget(self, rule: str) -> bool:
        return self._budget.tokens > (0 if self._tracker.rules[rule].builtin else BUILTIN_RESERVE_BYTES)

    def _charge(self, saved: SavedTimer) -> SavedTimer:
        """Deducts the encoded size of `saved` from the budget that limits disk writes, and returns `saved`."""
        self._budget.tokens -= len(msgspec.msgpack.encode(saved))
        return saved

    def _is_durable(self, key: AlertKey) -> bool:
        if self._tracker.known_alerts.firing_for(key):
            return False  # After a restart, the row of a firing alert is pending too.
        match = self._tracker.timers.matches[key]
        # Events and dead hosts have stored times of their own.
        has_stored_age = match.is_event or match.cause in (DEAD, CUT_OFF)
        return not has_stored_age and for_ms(self._tracker.rules[key[0]]) > SHORT_FOR_MS

    def _follow(self, key: AlertKey, now: Now) -> _Timer:
        """Returns the timer of a pending match, after starting or resuming that timer if necessary."""
        timers = self._tracker.timers
        timer = self._timers.get(key)
        if timer is None:
            rule = self._tracker.rules[key[0]]
            began_s = timers.pending[key].until_s - for_ms(rule) / 1000
            timer = _Timer(_checksum(rule), began_s, now.s)
            self._timers[key] = timer
        elif timer.pending_id is None:
            timers.backdate(key, now.s - timer.began_s, CONFIRM_S, now)
            timer.detected_by_s = -inf
        timer.pending_id = timers.pending[key].id
        timer.seen_s = now.s
        timer.node_id = timers.matches[key].node_id
        timer.agent_started_ms = self._peers.started_ms(timer.node_id) if timer.node_id else None
        return timer

    def _has_ended(self, key: AlertKey, timer: _Timer, now: Now, *, is_running: bool) -> bool:
        """Returns True if a timer's alert has fired, its rule has changed, or its problem may have been fixed."""
        rule = self._tracker.rules.get(key[0])
        if rule is None or timer.condition != _checksum(rule) or self._tracker.known_alerts.firing_for(key):
            return True
        if now.s - timer.seen_s > _longest_gap_s(rule):
            logger.debug("rule %s: dropped a timer whose problem wasn't observed for too long", rule.name)
            return True
        self._note_restart(timer, now)
        if is_running:
            # A new id means that the row has recovered and failed again since the last update.
            return timer.pending_id not in (None, self._tracker.timers.pending[key].id)
        return self._has_recovered(key, timer, now)

    def _note_restart(self, timer: _Timer, now: Now) -> None:
        """Gives an agent that is offline or has restarted more time to detect the timer's problem again."""
        if timer.node_id is None:
            return
        started_ms = self._peers.started_ms(timer.node_id)
        if started_ms != timer.agent_started_ms or not self._peers.is_present(timer.node_id):
            timer.agent_started_ms = started_ms
            timer.detected_by_s = now.s + DETECTION_S

    def _has_recovered(self, key: AlertKey, timer: _Timer, now: Now) -> bool:
        """Returns True if a timer's row has stopped matching because of a recovery, and not because an agent restarted."""
        if self._tracker.matches_behind(key):
            return False  # The row still matches, but is grouped under another cause, such as a lost quorum.
        name, row_id = key
        meshes = self._tracker.views.get("meshes")
        if meshes is not None and any(rule.name == name for rule in meshes.alerts):
            mesh = meshes.rows.get(row_id)
            if isinstance(mesh, AlertMeshRow) and not mesh.is_undecided:
                # A silent mesh doesn't match while this mesh's gateway restarts.
                return not mesh.is_local_fault or mesh.has_responded
        return now.s >= timer.detected_by_s

    def _is_save_due(self, key: AlertKey, timer: _Timer, now: Now) -> bool:
        timers = self._tracker.timers
        is_counting = now.s < timers.pending[key].until_s and not timers.matches[key].is_stale
        interval_s = _longest_gap_s(self._tracker.rules[key[0]]) / SAVES_PER_GAP
        return is_counting and now.s >= max(timer.began_s + FIRST_SAVE_S, timer.saved_s + interval_s)


def _checksum(rule: AlertRule) -> int:
    return zlib.crc32(rule.when.encode())


def _longest_gap_s(rule: AlertRule) -> float:
    """Returns how long a problem may go unobserved before its timer starts again."""
    return max(GAP_MIN_S, GAP_SHARE * for_ms(rule) / 1000)
