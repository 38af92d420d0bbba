"""Collects probe results and heartbeat runs from all hosts, and computes each check's state and history. No I/O."""

from __future__ import annotations

import logging
import zlib
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from msgspec.structs import replace

from agent.checks.heartbeat_hosts import expected_hosts, update_expected
from agent.checks.heartbeat_verdict import HeartbeatHistory, evaluate_heartbeat
from agent.checks.history import CONCLUSIVE_STATES, History
from agent.checks.outage_events import OutageEvents
from agent.checks.pauses import PauseSpan, pause_at
from agent.checks.probers import Absence, Roster, Target
from agent.checks.removed_checks import RemovedChecks
from agent.checks.reports import CommandResult, Probed, Runs, Verdict
from agent.checks.verdict import FRESH_PERIODS, evaluate_each_host, evaluate_results
from agent.core.lists.checks import COMMAND, DISABLED, DOWN, PARTIAL, PENDING, UNKNOWN, UP
from agent.core.ops.endpoint import parse_check_url
from agent.process.host_time import ClockStep
from agent.process.masking import Source, mask
from agent.spec.check_rules import period_ms
from agent.spec.secret_rights import may_use_secrets
from agent.spec.spec_file import CheckSpec
from discovery.wording import some_names

if TYPE_CHECKING:
    from agent.checks.command_verdict import HostState

logger = logging.getLogger(__name__)
Report = TypeVar("Report")

SETTLE_S = 5.0
"""Time that a new or reconnected aggregator waits for the reports of all hosts before it trusts incomplete data."""
WAITING = "not all reports have come yet"
"""Reason shown for a check whose state is unknown because the aggregator is still waiting for reports."""
SWEEP_S = 60.0
"""Longest time between two evaluations of a check. Bounds how late a jump of the wall clock is noticed, and how far the
uptime summaries lag."""
MIN_DELAY_S = 0.05
"""Shortest delay of an evaluation that is scheduled by the wall clock."""


class Now(NamedTuple):
    """The current time: `s` in seconds of the monotonic clock, and `ms` in Unix milliseconds."""

    s: float
    ms: int


class TimedResult(NamedTuple):
    """A probe result, with the id of the probing host and the monotonic time of the probe."""

    host: str
    result: Probed
    at_s: float


@dataclass(slots=True)
class CheckStatus:
    """The current state of one check, and the data from which an aggregator computed that state."""

    check: CheckSpec
    target: Target | None
    """The parsed URL to probe; None for a heartbeat, a command, and a disabled check."""
    history: History
    since_s: float
    """Monotonic time at which the check entered its current state."""
    counted_s: float
    """Monotonic time up to which the check's uptime summaries are complete."""
    probers: tuple[str, ...] = ()
    """Ids of the hosts that were chosen to probe the check."""
    is_planned: bool = False
    """True once the probing hosts are chosen; False while that choice waits for a host's network information."""
    owners: tuple[str, ...] = ()
    """Ids of the mesh's hosts on which the check's target runs."""
    verdict: Verdict = field(default_factory=lambda: Verdict(PENDING))
    results: list[TimedResult] = field(default_factory=list)
    """The probe results from which the check's state was computed."""
    took_ms: float | None = None
    up_s: float | None = None
    """Monotonic time of the last successful probe. Not updated while the check is down."""
    answer: str = ""
    """ANSWERED or REFUSED if the target fails but is reachable; otherwise empty."""
    answer_s: float = 0.0
    """Monotonic time at which the field `answer` last changed."""
    due_s: float = -inf
    """Monotonic time of the check's next evaluation."""
    pause: PauseSpan = field(default_factory=PauseSpan)
    awaited: tuple[str, ...] = ()
    """Ids of the hosts that saw the check fail and have sent no new result. While there are any, an apparent recovery
    is unconfirmed."""
    host_states: Sequence[HostState] = ()
    """The state of a command check on each online host, worst first."""
    has_quorum: bool = False
    """True if the check's state was computed while this node saw more than half of the hosts, and had their reports."""

    @property
    def kind(self) -> str:
        if self.target is not None:
            return self.target.endpoint.kind
        if self.check.url is not None:
            return parse_check_url(self.check.url).kind
        return COMMAND if self.check.command else "heartbeat"

    @property
    def good_hosts(self) -> set[str]:
        return {timed.host for timed in self.results if not timed.result.failures}

    @property
    def target_text(self) -> str:
        if self.check.command:
            return self.check.command[0]  # Plug-ins take passwords in too many forms to mask their arguments.
        if self.check.url:
            # Alerts find a check's host and port in this text.
            origin = "/".join(self.check.url.partition("?")[0].split("/")[:3])
            return mask(Source.CHECK_URL, self.check.url, public_names=[origin])
        return str(self.check.heartbeat)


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
            history = _history_for(check, old, now)
            target = Target.of(check) if check.url and check.enabled else None
            self.statuses[check.name] = CheckStatus(check, target, history, now.s, now.s)
            self._note_change(check.name)
        for name in before.keys() - self.statuses.keys():
            self._remove(before[name], now)
        self._adopt_histories(now)
        if self.events is not None:
            self.events.prune(self.statuses.keys())

    def _remove(self, status: CheckStatus, now: Now) -> None:
        """Drops the reports of a check that has left the spec, and sets its history aside."""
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
            _resume(self.statuses[name].history, self.statuses[name].check, now)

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
        """Moves all times from which deadlines count. The recorded outages and uptime keep their dates."""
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
        if not status.check.enabled:
            verdict = Verdict(DISABLED, hosts=status.owners)
        elif status.check.command:
            verdict = self._evaluate_command(status, now)
        elif target is None:
            verdict = self._evaluate_runs(status, now)
        else:
            verdict = self._evaluate_probes(status, target, now)
        # While reports are missing, the previous verdict is kept. Recording it again would undo a merge of histories.
        if verdict is not status.verdict:
            self._apply_verdict(status, verdict, now)

    def _apply_verdict(self, status: CheckStatus, verdict: Verdict, now: Now) -> None:
        """Makes a verdict the check's state, and records it in the history and the events."""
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
        _evaluate_by(status, status.pause.until_ms, now)

    def _note_change(self, name: str) -> None:
        self.unsaved.add(name)
        self.changes += 1

    def _evaluate_command(self, status: CheckStatus, now: Now) -> Verdict:
        """Returns the state of a command check, and stores the state on each of its hosts."""
        from agent.checks import command_verdict  # late: only a mesh with command checks needs it

        check = status.check
        results = self._commands.get(check.name, {})
        states = command_verdict.host_states(
            check, self.roster, results, self.absences, status.host_states, now.s
        )
        status.host_states = states
        status.due_s = min([status.due_s, *(each.expires_s for each in states)])
        status.took_ms = _median([each.result.took_ms for each in states if each.result and each.result.ok])
        if not states and now.s < self.settled_s:
            return Verdict(PENDING)  # This node may not have met the hosts yet.
        failed = command_verdict.unrecovered_hosts(status.history.failed, status.owners, states)
        if failed != status.history.failed:
            status.history.failed = failed
            self._note_change(check.name)
        return command_verdict.command_verdict(check, self.roster, states)

    def _evaluate_probes(self, status: CheckStatus, target: Target, now: Now) -> Verdict:
        """Returns the state of a URL check, computed from its recent probe results."""
        hosts = self.roster.hosts
        history = status.history
        max_age_s = FRESH_PERIODS * target.every_s
        status.results, is_complete = self._select_results(status, target, max_age_s, now)
        for timed in status.results:
            status.due_s = min(status.due_s, timed.at_s + max_age_s)  # when this result expires
        _update_metrics(status)
        self._update_reachability(status, now)

        # `is_planned` means that the probing hosts are chosen. Until `settled_s`, reports may still be missing.
        has_all_reports = is_complete and status.is_planned
        if now.s < self.settled_s and not has_all_reports:
            # A subset of the results could fire or resolve an alert by mistake.
            if status.verdict.state in CONCLUSIVE_STATES:
                return status.verdict
            # An empty `history.state` means that no state has been recorded for the check yet.
            return Verdict(UNKNOWN, WAITING) if history.state else Verdict(PENDING)

        if status.results:
            verdict = self._evaluate_results(status, target)
        else:
            verdict = self._without_results(status, max_age_s, now)
        self._follow_outage(status, target, verdict.state)
        # Hosts that saw the check fail and have sent no new result leave a recovery unconfirmed.
        if status.awaited:
            names = some_names(sorted(hosts[key].name for key in status.awaited))
            parts = verdict.reason, f"no new result from {names}, where it last failed"
            verdict = verdict._replace(reason="; ".join(filter(None, parts)))
        return verdict._replace(hosts=verdict.hosts or status.owners)

    def _evaluate_results(self, status: CheckStatus, target: Target) -> Verdict:
        """Returns the state of a URL check that has fresh results, and records which hosts have reached the target."""
        hosts = self.roster.hosts
        history = status.history
        results = [(hosts[timed.host].name, timed.result) for timed in status.results]
        if target.is_per_host:
            failing = {
                timed.host for timed in status.results if timed.result.counts and timed.result.is_failing
            }
            return evaluate_each_host(results)._replace(
                hosts=tuple(sorted(failing.intersection(status.owners)))
            )
        if not status.good_hosts <= history.reached:
            history.reached |= status.good_hosts
            self._note_change(status.check.name)
        return evaluate_results(
            results,
            # `history.failed` has the hosts that saw the current outage, and is cleared once recovery is confirmed.
            was_down=history.state == DOWN or bool(history.failed),
            by_name=target.is_name and not target.endpoint.is_dns_query,
            never_reached={
                hosts[timed.host].name for timed in status.results if timed.host not in history.reached
            },
        )

    def _select_results(
        self, status: CheckStatus, target: Target, fresh_s: float, now: Now
    ) -> tuple[list[TimedResult], bool]:
        """Returns the probe results that decide a check's state, and True if every chosen host has sent a result.

        Results older than `fresh_s`, or for an earlier version of the check, are ignored."""
        hosts = self.roster.hosts
        fresh = [
            timed
            for timed in self._results.get(status.check.name, {}).values()
            if timed.result.stamp == target.stamp and now.s < timed.at_s + fresh_s and timed.host in hosts
        ]
        chosen = [timed for timed in fresh if timed.host in status.probers]
        is_complete = len(chosen) == len(status.probers)
        is_warming_up = any(timed.result.is_first for timed in chosen)
        if chosen and (target.is_per_host or (is_complete and not is_warming_up)):
            return chosen, is_complete
        # During a handover the previous probers still count, so that the state doesn't flap.
        return fresh, is_complete

    def _update_reachability(self, status: CheckStatus, now: Now) -> None:
        """Records whether a failing target still responds or refuses connections, and since when."""
        answers = [
            timed.result.answer
            for timed in status.results
            if timed.result.counts and self.roster.hosts[timed.host].present
        ]
        answer = min(filter(None, answers), default="")  # ANSWERED sorts before REFUSED
        if answer != status.answer:
            status.answer = answer
            status.answer_s = now.s

    def _follow_outage(self, status: CheckStatus, target: Target, state: str) -> None:
        """Tracks in `history.failed` the hosts whose probes failed in a check's outage, until recovery is confirmed."""
        history = status.history
        failed = status.history.failed
        status.awaited = self._awaited(status, target, state) if state in (UP, PARTIAL) else ()
        if state == DOWN:
            failing = {timed.host for timed in status.results if timed.result.is_failing}
            failed = sorted(failing.union(failed) - status.good_hosts)
        elif state in CONCLUSIVE_STATES and not status.awaited:
            failed = []
        if failed != history.failed:
            history.failed = failed
            self._note_change(status.check.name)

    def _awaited(self, status: CheckStatus, target: Target, state: str) -> tuple[str, ...]:
        """Returns the ids of the hosts whose next probe result is needed to confirm that a check has recovered.

        These are the hosts whose probes failed during the outage, and that are now offline or have yet to report.
        Without this rule, a check would recover just because its failing probes have stopped.
        """
        hosts = self.roster.hosts
        failed = status.history.failed
        succeeding = status.good_hosts
        if target.is_per_host:
            failed = [key for key in failed if key in status.owners and key not in succeeding]
        elif not succeeding.isdisjoint(failed):
            return ()  # a host that saw the outage now succeeds
        if state == UP and len(succeeding) >= target.max_probers:
            return ()  # a full set of other hosts succeeds
        # A provisional result (`is_first`), such as that of a host's first probe, doesn't count.
        reported_hosts = {timed.host for timed in status.results if not timed.result.is_first}

        def is_missing(key: str) -> bool:
            if not hosts[key].present:
                return True
            # Until the probing hosts are chosen (`is_planned`), any host may turn out to be one.
            may_be_prober = key in status.probers or not status.is_planned
            return may_be_prober and key not in reported_hosts

        return tuple(key for key in failed if key in hosts and is_missing(key))

    def _without_results(self, status: CheckStatus, fresh_s: float, now: Now) -> Verdict:
        """Returns the state of a URL check that has no recent results: pending while the first are expected, else
        unknown."""
        has_probers = bool(status.probers) or not status.is_planned
        if has_probers and status.verdict.state == PENDING and now.s < status.since_s + fresh_s:
            status.due_s = min(status.due_s, status.since_s + fresh_s)
            return Verdict(PENDING)
        if has_probers:
            return Verdict(UNKNOWN, "no host has a fresh result")
        on = status.check.on.strip()
        if not all(may_use_secrets(status.check, host) for host in self.roster.pool(status.check.on)):
            return Verdict(UNKNOWN, "no host that can probe it may hold its secrets; name one in `on`")
        if not on and self.roster.pool():
            return Verdict(UNKNOWN, "the hosts that can reach it are offline")
        if on:
            return Verdict(UNKNOWN, f"no host that matches {on} is available to probe it")
        return Verdict(UNKNOWN, "no host is available to probe it")

    def _evaluate_runs(self, status: CheckStatus, now: Now) -> Verdict:
        """Returns the state of a heartbeat, computed from the job's reported runs."""
        check = status.check
        hosts = self.roster.hosts
        history = status.history
        required = self._required_hosts(status, now)
        runs = self.runs_of(check)
        names = {key: hosts[key].name for key in (*runs, *required) if key in hosts}
        moved_ms = history.moves.get(_schedule_checksum(check), 0)
        expected = self._expected_hosts(status, runs, now)
        past = HeartbeatHistory(history.known_ms, moved_ms, history.state == DOWN, expected, history.failed)
        verdict = evaluate_heartbeat(check, runs, names, required, past, now.ms)
        durations_ms = [each.took_ms for each in runs.values() if each.ok and each.took_ms is not None]
        status.took_ms = _median(durations_ms)
        if verdict.until_ms is not None:
            _evaluate_by(status, verdict.until_ms, now)

        is_new_outage = verdict.state == DOWN and history.state != DOWN
        if is_new_outage and now.s < self.settled_s and len(hosts) > 1:
            # Another host may have a successful run that hasn't arrived here yet.
            if status.verdict.state in CONCLUSIVE_STATES:
                return status.verdict
            return Verdict(UNKNOWN, WAITING)
        history.failed = sorted(expected.keys() & verdict.hosts) if verdict.state == DOWN else []
        return self._with_hint(verdict, check)

    def _expected_hosts(self, status: CheckStatus, runs: Mapping[str, Runs], now: Now) -> dict[str, int]:
        """Returns the ids of the hosts that a heartbeat without `on` expects, each with the Unix time since which."""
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
        before = expected_hosts(history).keys()
        update_expected(check, history, runs, online_ms, self._acked_ms.get(check.name), now.ms)
        expected = expected_hosts(history)
        if expected.keys() != before:
            self._note_change(check.name)
        return {key: ms for key, ms in expected.items() if key in runs}

    def _required_hosts(self, status: CheckStatus, now: Now) -> dict[str, int]:
        """Returns the ids of the hosts that must report a heartbeat, each with the Unix time since which it must.

        A host that matches the check's `on` selector for the first time is added to the history."""
        check = status.check
        if not check.on.strip():
            return {}
        matching = self.roster.matching(check.on)
        known = status.history.required
        if any(host.key not in known for host in matching):
            self._note_change(check.name)
        return {host.key: known.setdefault(host.key, now.ms) for host in matching}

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


def _history_for(check: CheckSpec, old: CheckStatus | None, now: Now) -> History:
    """Returns an empty history for a new check, or an edited check's history without what the edit invalidates."""
    stamp = zlib.crc32(f"{check.url} {check.heartbeat}".encode())
    if old is None:
        return History(stamp, now.ms)
    history = old.history
    if history.stamp != stamp:
        history.stamp = stamp
        history.known_ms = now.ms
        history.certificate = None
        history.reached = frozenset()
    if (old.check.url, old.check.on) != (check.url, check.on):
        history.failed = []  # the hosts that saw the outage may never probe that target again
    if check.url is None and _schedule_checksum(old.check) != _schedule_checksum(check):
        history.moves = {_schedule_checksum(check): now.ms}
    if old.check.on != check.on:
        history.released |= {key: max(ms, now.ms) for key, ms in history.expected.items()}
    if check.enabled and not old.check.enabled:
        _resume(history, check, now)
    return history


def _resume(history: History, check: CheckSpec, now: Now) -> None:
    """Clears the failing hosts and the certificate from the history of a check that is enabled or added again.

    A heartbeat's schedule restarts from now, so that runs missed in the meantime don't count as late.
    """
    history.failed = []
    history.certificate = None
    if check.heartbeat is not None:
        history.moves = {_schedule_checksum(check): now.ms}


def _update_metrics(status: CheckStatus) -> None:
    """Updates a check's response time, last success and certificate from its current probe results."""
    successes = [timed for timed in status.results if not timed.result.failures]
    status.took_ms = _median([timed.result.took_ms for timed in successes])
    if successes and status.verdict.state != DOWN:
        status.up_s = max(timed.at_s for timed in successes)
    certificates = [
        timed.result.certificate for timed in status.results if timed.result.certificate is not None
    ]
    if certificates:
        status.history.certificate = min(certificates)
    elif successes:
        status.history.certificate = None  # only a success shows that the target no longer uses TLS


def _evaluate_by(status: CheckStatus, deadline_ms: float, now: Now) -> None:
    """Schedules a check's next evaluation no later than the Unix time `deadline_ms`."""
    delay_s = max(MIN_DELAY_S, (deadline_ms - now.ms) / 1000)
    status.due_s = min(status.due_s, now.s + delay_s)


def _schedule_checksum(check: CheckSpec) -> int:
    """Returns a checksum of the spec keys that define when and on which hosts a heartbeat's job must run."""
    return zlib.crc32(f"{check.heartbeat} {check.timezone} {check.on} {bool(check.token)}".encode())


def _prune(
    reports: dict[str, dict[str, Report]],
    kept: Mapping[str, Set[str]],
) -> None:
    """Deletes all reports except those in `kept`, which maps a check name to the ids of the hosts to keep."""
    for name in reports.keys() - kept.keys():
        del reports[name]
    for name, by_host in reports.items():
        for key in by_host.keys() - kept[name]:
            del by_host[key]


def _median(times: Sequence[float]) -> float | None:
    """Returns the lower median, or None without values. Importing `statistics` would cost 0.3 MB of memory."""
    return sorted(times)[(len(times) - 1) // 2] if times else None
