"""Collects probe results and heartbeat runs from all hosts, and computes each check's state and history. No I/O."""

import logging
from collections.abc import Iterable, Mapping, Set
from math import inf

from msgspec.structs import replace

from agent.checks.check_status import (
    WAITING,
    CheckStatus,
    Now,
    TimedResult,
    history_for,
    median,
    resume,
    schedule_checksum,
)
from agent.checks.heartbeat_hosts import expected_hosts, update_expected
from agent.checks.heartbeat_verdict import HeartbeatHistory, evaluate_heartbeat
from agent.checks.history import CONCLUSIVE_STATES, History
from agent.checks.outage_events import OutageEvents
from agent.checks.pauses import pause_at
from agent.checks.probers import Absence, Roster, Target
from agent.checks.removed_checks import RemovedChecks
from agent.checks.reports import CommandResult, Runs, Verdict
from agent.checks.verdict import evaluate_probes
from agent.protocol.lists.checks import DISABLED, DOWN, PENDING, UNKNOWN
from agent.spec.check_rules import period_ms
from agent.spec.spec_file import CheckSpec
from agent.system.clocks.host_time import ClockStep
lazy from agent.checks import command_verdict

logger = logging.getLogger(__name__)

SETTLE_S = 5.0
"""Time that a new or reconnected aggregator waits for the reports of all hosts before it trusts incomplete data."""
SWEEP_S = 60.0
"""Longest time between two evaluations of a check. Bounds how late a jump of the wall clock is noticed, and how far the
uptime summaries lag."""


class Aggregator:
    """Stores the reports of all hosts, and computes the state of each check when `evaluate_due` is called.

    Every node has an instance and stores what it receives, because it may soon be elected as an aggregator."""

    def __init__(self) -> None:
        self.statuses: dict[str, CheckStatus] = {}
        self.roster = Roster()
        self.absences: dict[str, Absence] = {}
        """The latest absence of each host, by host id."""
        self.runs: dict[str, dict[str, Runs]] = {}
        """Reported job runs, by heartbeat name and then by host id."""
        self._results: dict[str, dict[str, TimedResult]] = {}
        self._commands: dict[str, dict[str, tuple[CommandResult, float]]] = {}
        self.removed = RemovedChecks()
        self.events: OutageEvents | None = None
        """None while this node is no aggregator."""
        self._early_histories: dict[str, History] = {}
        """Histories that arrived before the spec that defines their checks, by check name."""
        self.unsaved: set[str] = set()
        """Names of the checks that were added or changed since the last full save to disk."""
        self.changes = 0
        """Counts the changes to check histories, so that the caller can detect when to save."""
        self._acked_ms: Mapping[str, int] = {}
        self.settled_s = -inf
        """Monotonic time until which reports from some hosts may still be missing."""
        self.doubted_boot_ms = 0
        """Time of this host's boot, while the downtime before it may be an error of its clock; otherwise 0."""

    def set_acks(self, acked_ms: Mapping[str, int]) -> None:
        """Stores when the firing alert of each check was acknowledged, by check name."""
        self._acked_ms = acked_ms
        for name in acked_ms:
            self._mark_due(name)

    def set_roster(self, roster: Roster, now_s: float) -> None:
        """Applies a change of the mesh's members, and records which hosts went offline or came back."""
        self.absences = {key: each for key, each in self.absences.items() if key in roster.hosts}
        for key, host in roster.hosts.items():
            if host.present == self.roster.hosts.get(key, host).present:
                continue
            if not host.present:
                self.absences[key] = Absence(now_s)
            elif key in self.absences:
                self.absences[key] = self.absences[key]._replace(back_s=now_s)
        self.roster = roster

    def set_checks(self, checks: Iterable[CheckSpec], now: Now) -> None:
        """Applies the checks of a new spec. Unchanged checks keep their state, and edited checks their history."""
        before = self.statuses
        self.statuses = {}
        for check in checks:
            old = before.get(check.name)
            if old is not None and old.check == check:
                self.statuses[check.name] = old
                continue
            if old is not None:
                self.count_time(old, now)
            if old is not None and not old.check.enabled:
                self._results.pop(check.name, None)
                self._commands.pop(check.name, None)
            history = history_for(check, old, now)
            target = Target.of(check) if check.url and check.enabled else None
            self.statuses[check.name] = CheckStatus(check, target, history, now.s, now.s)
            self._note_change(check.name)
        for name in before.keys() - self.statuses.keys():
            self._remove(before[name], now)
        self._adopt_histories(now)
        if self.events is not None:
            self.events.prune(self.statuses.keys())

    def _remove(self, status: CheckStatus, now: Now) -> None:
        """Drops the reports of a check that was removed from the spec, but keeps its history in case it is added again."""
        name = status.check.name
        self.runs.pop(name, None)
        self._results.pop(name, None)
        self._commands.pop(name, None)
        if status.history.changes:
            self.count_time(status, now)
            status.history.record(DISABLED, "removed from the spec", now.ms, 0)
            self.removed.add(name, status.history, now.ms)
            self._note_change(name)

    def _adopt_histories(self, now: Now) -> None:
        """Attaches waiting uptime histories to the checks of the current spec.

        A history waits if it was loaded or received before the spec, or if its check was removed and may be added
        again.
        """
        early = self._early_histories
        self._early_histories = {}
        for name, history in early.items():
            if name in self.statuses and not history.removed_ms:
                self.put_history(name, history, now)
            else:
                self.removed.add(name, history, now.ms)
                self.unsaved.add(name)
        self.removed.expire(now.ms)
        for name in self.removed.histories.keys() & self.statuses.keys():
            logger.debug("check %s was added again, and keeps its history", name)
            self.put_history(name, self.removed.histories.pop(name), now)
            resume(self.statuses[name].history, self.statuses[name].check, now)

    def start_settling(self, now: Now, *, is_gap: bool) -> None:
        """Starts a short wait for missing reports, during which incomplete data changes no check's state.

        Set `is_gap` if this node hasn't evaluated the checks lately. The time since their last evaluation then doesn't
        count towards their uptime.
        """
        self.settled_s = now.s + SETTLE_S
        if not is_gap:
            return
        for status in self.statuses.values():
            status.counted_s = now.s
            status.due_s = -inf

    def move_deadlines(self, step: ClockStep, now: Now) -> None:
        """Shifts the checks' deadlines after a clock jump. The recorded outages and uptime keep their dates."""
        for by_host in self.runs.values():
            by_host |= {key: runs.moved(step) for key, runs in by_host.items()}
        for name, status in self.statuses.items():
            history = status.history
            for times in (history.required, history.expected, history.released):
                times |= {key: step.moved(ms) for key, ms in times.items()}
            history.moves = {key: step.moved(ms) for key, ms in history.moves.items()}
            known_ms = step.moved(history.known_ms)
            is_new_cron_job = history.state == "" and period_ms(status.check) is None
            # The moved time may lie before a scheduled run that never came.
            history.known_ms = now.ms if is_new_cron_job else known_ms
            status.due_s = -inf
            self._note_change(name)
        for history in self.removed.histories.values():
            history.removed_ms = step.moved(history.removed_ms)

    def resign(self, now: Now) -> None:
        """Resets all checks to pending, because this node is no longer an aggregator and will get no more results."""
        self.events = None
        for status in self.statuses.values():
            self.count_time(status, now)
            status.verdict = Verdict(PENDING)
            status.results = []
            status.host_states = ()
            status.since_s = now.s
            status.awaited = ()

    # --- reports

    def put_result(self, name: str, timed: TimedResult) -> None:
        self._results.setdefault(name, {})[timed.host] = timed
        self._mark_due(name)

    def put_command_result(self, name: str, host: str, result: CommandResult, at_s: float) -> None:
        self._commands.setdefault(name, {})[host] = (result, at_s)
        self._mark_due(name)

    def put_runs(self, name: str, host: str, runs: Runs, *, first_hand: bool) -> bool:
        """Stores the job runs that were reported to `host` for a heartbeat. Returns True if anything changed.

        If another node has forwarded the data, it is merged with the stored data, and the later end time wins. If it
        comes from `host` itself (`first_hand`), it replaces the stored data even if it looks older, because that host's
        clock may have been set back.
        """
        held = self.runs.setdefault(name, {}).get(host)
        if held is not None and not first_hand:
            last = max(held, runs, key=lambda each: each.ended_at_ms or 0)
            starts = filter(None, (held.started_at_ms, runs.started_at_ms))
            failures = filter(None, (held.failure, runs.failure))
            failure = max(failures, key=lambda each: each.ended_at_ms, default=None)
            runs = replace(last, started_at_ms=max(starts, default=None), failure=failure)
        if held == runs:
            return False
        self.runs[name][host] = runs
        self._mark_due(name)
        return True

    def put_history(self, name: str, history: History, now: Now) -> None:
        status = self.statuses.get(name)
        if status is None:
            self._early_histories[name] = history
        else:
            self.count_time(status, now)  # The merge must know until when this node has had a quorum.
            status.history.merge(history, now.ms)
            self._mark_due(name)

    def _mark_due(self, name: str) -> None:
        if name in self.statuses:
            self.statuses[name].due_s = -inf

    def prune(self) -> None:
        """Drops reports about checks that left the spec, and from hosts that were removed from the mesh.

        A heartbeat's latest report by ping URL is kept even if the host that received it was removed."""
        self._early_histories.clear()
        hosts = self.roster.hosts.keys()
        _prune(self._commands, dict.fromkeys(self.statuses, hosts))
        _prune(self._results, dict.fromkeys(self.statuses, hosts))
        _prune(
            self.runs,
            {name: hosts | self.runs_of(each.check).keys() for name, each in self.statuses.items()},
        )

    # --- verdicts

    def evaluate_due(self, now: Now) -> float:
        """Evaluates the checks that have new reports or an expired timer. Returns the time of the next evaluation."""
        for status in self.statuses.values():
            if status.due_s <= now.s:
                self._evaluate(status, now)
        return min((status.due_s for status in self.statuses.values()), default=inf)

    def count_time(self, status: CheckStatus, now: Now) -> None:
        """Adds the time since the last call to the check's uptime summaries, unless the check is paused.

        At least 1 ms is added, so that a state which has only just started shows in the summaries."""
        passed_ms = max(1, int(min(now.s - status.counted_s, 2 * SWEEP_S) * 1000))
        status.counted_s = now.s
        if status.has_quorum and status.verdict.state in CONCLUSIVE_STATES:
            period = max(0, now.ms - passed_ms), now.ms
            status.history.quorum = status.history.quorum.extended([period])
        if not status.pause.is_on:
            hosts = len(status.results or status.host_states)
            status.history.spend(status.verdict.state, passed_ms, status.took_ms, hosts, now.ms)

    def _evaluate(self, status: CheckStatus, now: Now) -> None:
        """Recomputes a check's state, records it in the history, and schedules the next evaluation."""
        target = status.target
        if now.s < self.settled_s:
            status.due_s = self.settled_s
        else:
            # Aligned, so that all checks share one wake-up.
            status.due_s = (now.s // SWEEP_S + 1) * SWEEP_S
        if status.check.pause is not None:
            self._follow_pause(status, now)
        tracked_hosts = _tracked_hosts(status.history)
        if not status.check.enabled:
            verdict = Verdict(DISABLED, hosts=status.owners)
        elif status.check.command:
            verdict = self._evaluate_command(status, now)
        elif target is None:
            verdict = self._evaluate_runs(status, now)
        else:
            results = self._results.get(status.check.name, {}).values()
            verdict = evaluate_probes(status, target, self.roster, results, self.settled_s, now)
        if _tracked_hosts(status.history) != tracked_hosts:
            self._note_change(status.check.name)
        # While reports are missing, the previous verdict is kept. Recording it again would undo a merge of histories.
        if verdict is not status.verdict:
            self._apply_verdict(status, verdict, now)

    def _apply_verdict(self, status: CheckStatus, verdict: Verdict, now: Now) -> None:
        """Sets a check's state to `verdict`, records it in the check's history, and queues any outage or recovery event."""
        has_quorum = self.roster.has_quorum and (status.has_quorum or now.s >= self.settled_s)
        has_changed = verdict.state != status.verdict.state
        if has_changed or has_quorum != status.has_quorum or now.s - status.counted_s >= SWEEP_S / 2:
            self.count_time(status, now)  # the elapsed time belongs to the previous state
        if has_changed:
            # The reason isn't logged: it may quote a job's output.
            logger.debug("check %s: %s -> %s", status.check.name, status.verdict.state, verdict.state)
            status.since_s = now.s
        status.verdict = verdict
        status.has_quorum = has_quorum
        two_intervals_ms = 0 if status.target is None else 2000 * status.target.every_s
        if status.history.record(
            verdict.state, verdict.reason, now.ms, two_intervals_ms, has_quorum=self.roster.has_quorum
        ):
            self._note_change(status.check.name)
        if self.events is not None:
            self.events.observe(status.check.name, status.history, now.s, awaits_hosts=bool(status.awaited))

    def _follow_pause(self, status: CheckStatus, now: Now) -> None:
        if not status.pause.from_ms <= now.ms < status.pause.until_ms:
            self.count_time(status, now)
            status.pause = pause_at(status.check, now.ms)
        status.evaluate_by(status.pause.until_ms, now)

    def _note_change(self, name: str) -> None:
        self.unsaved.add(name)
        self.changes += 1

    def _evaluate_command(self, status: CheckStatus, now: Now) -> Verdict:
        """Returns the state of a command check, and stores the state on each of its hosts."""
        check = status.check
        results = self._commands.get(check.name, {})
        states = command_verdict.host_states(
            check, self.roster, results, self.absences, status.host_states, now.s
        )
        status.host_states = states
        status.due_s = min([status.due_s, *(each.expires_s for each in states)])
        status.took_ms = median([each.result.took_ms for each in states if each.result and each.result.ok])
        if not states and now.s < self.settled_s:
            return Verdict(PENDING)  # This node may not have met the hosts yet.
        status.history.failed = command_verdict.unrecovered_hosts(
            status.history.failed, status.owners, states
        )
        return command_verdict.command_verdict(check, self.roster, states)

    def _evaluate_runs(self, status: CheckStatus, now: Now) -> Verdict:
        """Returns the state of a heartbeat, computed from the job's reported runs."""
        check = status.check
        hosts = self.roster.hosts
        history = status.history
        # Each host that matches `on` must report from the time at which it first did match.
        matching = self.roster.matching(check.on) if check.on.strip() else ()
        required = {host.key: history.required.setdefault(host.key, now.ms) for host in matching}
        runs = self.runs_of(check)
        names = {key: hosts[key].name for key in (*runs, *required) if key in hosts}
        moved_ms = history.moves.get(schedule_checksum(check), 0)
        expected = self._expected_hosts(status, runs, now)
        past = HeartbeatHistory(history.known_ms, moved_ms, history.state == DOWN, expected, history.failed)
        verdict = evaluate_heartbeat(check, runs, names, required, past, now.ms)
        durations_ms = [each.took_ms for each in runs.values() if each.ok and each.took_ms is not None]
        status.took_ms = median(durations_ms)
        if verdict.until_ms is not None:
            status.evaluate_by(verdict.until_ms, now)

        is_new_outage = verdict.state == DOWN and history.state != DOWN
        if is_new_outage and self.doubted_boot_ms > moved_ms:
            since_boot = past._replace(moved_ms=self.doubted_boot_ms)
            if evaluate_heartbeat(check, runs, names, required, since_boot, now.ms).state != DOWN:
                return Verdict(UNKNOWN, WAITING)
        if is_new_outage and now.s < self.settled_s and len(hosts) > 1:
            # Another host may have a successful run that hasn't arrived here yet.
            if status.verdict.state in CONCLUSIVE_STATES:
                return status.verdict
            return Verdict(UNKNOWN, WAITING)
        history.failed = sorted(expected.keys() & verdict.hosts) if verdict.state == DOWN else []
        return self._with_hint(verdict, check)

    def _expected_hosts(self, status: CheckStatus, runs: Mapping[str, Runs], now: Now) -> dict[str, int]:
        """Returns the hosts that must report a heartbeat that has no `on` selector, as {host id: Unix time since when}."""
        check = status.check
        history = status.history
        if check.on.strip() or check.token:
            return {}
        online_ms = {}
        for key in runs:
            absence = self.absences.get(key)
            if not self.roster.hosts[key].present:
                online_ms[key] = now.ms
            elif absence is not None and absence.back_s <= now.s:
                online_ms[key] = now.ms - round((now.s - absence.back_s) * 1000)
        update_expected(check, history, runs, online_ms, self._acked_ms.get(check.name), now.ms)
        return {key: ms for key, ms in expected_hosts(history).items() if key in runs}

    def _with_hint(self, verdict: Verdict, check: CheckSpec) -> Verdict:
        """Adds the likely cause of missing reports to a heartbeat's reason: an offline host, or an unmatched selector."""
        hosts = self.roster.hosts
        ping_host = hosts.get(verdict.ping_host)
        if ping_host is not None and not ping_host.present:
            hint = f"{ping_host.name}, which receives its pings, is offline"
            return verdict._replace(reason=f"{verdict.reason}; {hint}")
        if check.on.strip() and not self.roster.matching(check.on):
            return verdict._replace(reason=f"{verdict.reason}; no host matches {check.on.strip()}")
        return verdict

    def runs_of(self, check: CheckSpec) -> dict[str, Runs]:
        """Returns a heartbeat's runs by host id, for the hosts that may report it.

        A job with a `token` can report to any host. Its runs are merged into one entry, under the host that received
        the latest completed run."""
        held = self.runs.get(check.name, {})
        if not check.token:
            on = check.on.strip()
            allowed = {host.key for host in self.roster.matching(on)} if on else self.roster.hosts
            return {key: runs for key, runs in held.items() if key in allowed}
        if not held:
            return {}
        last = max(sorted(held), key=lambda key: (held[key].ended_at_ms or 0, not held[key].ok))
        starts = filter(None, (runs.started_at_ms for runs in held.values()))
        return {last: replace(held[last], started_at_ms=max(starts, default=None))}


def _tracked_hosts(history: History) -> object:
    """Returns the host lists in a check's history, for detecting a change to them, which must be saved soon."""
    return history.failed, history.reached, len(history.required), expected_hosts(history).keys()


def _prune[Report](
    reports: dict[str, dict[str, Report]],
    kept: Mapping[str, Set[str]],
) -> None:
    """Deletes all reports except those in `kept`, which maps a check name to the ids of the hosts to keep."""
    for name in reports.keys() - kept.keys():
        del reports[name]
    for name, by_host in reports.items():
        for key in by_host.keys() - kept[name]:
            del by_host[key]
