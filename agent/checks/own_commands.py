"""Schedules one host's command checks, and applies their `failures` threshold. No I/O."""

import logging
import zlib
from collections import Counter
from collections.abc import Collection, Iterable
from math import inf
from typing import NamedTuple

import msgspec

from agent.checks.reports import CommandResult
from agent.protocol.lists.checks import DOWN, PENDING, UNKNOWN, UP, WARNING
from agent.spec.check_rules import FAILURES, every_ms, timeout_ms
from agent.spec.spec_file import CheckSpec

logger = logging.getLogger(__name__)

RUNNING_MAX = 32
START_SPACING_S = 0.1
"""Delay between the first runs of new checks, so that they don't all start at once."""
REPEAT_DELAY_S = 3.0
"""Delay before failed commands run again after a partition, so that the aggregators notice this host's return first."""
_WORST_FIRST = (DOWN, UNKNOWN, WARNING, UP)
_PASSING = (UP, WARNING)
"""The states that pass the health gate of a job."""


class Outcome(NamedTuple):
    """The state that one run of a command reports, with a line of explanation."""

    state: str
    detail: str
    took_ms: float = 0.0


def command_stamp(check: CheckSpec) -> int:
    """Returns a checksum of the settings that affect a command's result, to detect results of an outdated spec."""
    keys = (check.command, check.user, check.failures, every_ms(check), timeout_ms(check))
    return zlib.crc32(msgspec.json.encode(keys))


class _Assignment:
    """The schedule and state of one command check on this host."""

    def __init__(self, check: CheckSpec, due_s: float) -> None:
        self.check = check
        self.stamp = command_stamp(check)
        self.due_s = due_s
        self.started_s = -inf
        self.outcome: Outcome | None = None
        """The outcome of the latest run; None before the first, and while a requested run hasn't ended."""
        self.requested_s = -inf
        """Time of the latest request for an immediate run."""
        self._state = PENDING
        self._since_s = due_s
        self._streaks = Counter[str]()
        """For each state, the number of consecutive runs that were at least that bad."""

    def count(self, outcome: Outcome, now_s: float) -> CommandResult:
        """Records the outcome of one run of the command, and returns the check's new result on this host.

        The state improves at once, but worsens only after `check.failures` consecutive bad outcomes.
        """
        if self.started_s >= self.requested_s:
            self.outcome = outcome
        for state in _WORST_FIRST:
            if _WORST_FIRST.index(outcome.state) <= _WORST_FIRST.index(state):
                self._streaks[state] += 1
            else:
                self._streaks[state] = 0
        needed = self.check.failures or FAILURES
        confirmed = (state for state in _WORST_FIRST if self._streaks[state] >= needed)
        state = UP if outcome.state == UP else next(confirmed, self._state)
        if state != self._state:
            logger.debug("command check %s: %s -> %s", self.check.name, self._state, state)
            self._state = state
            self._since_s = now_s
        detail = outcome.detail
        if state != outcome.state:
            detail += f" (failure {self._streaks[outcome.state]} of {needed})"
        return CommandResult(
            stamp=self.stamp,
            state=state,
            since_ms=max(0, round((now_s - self._since_s) * 1000)),
            ok=outcome.state == UP,
            took_ms=outcome.took_ms,
            detail=detail,
        )


class OwnCommands:
    """Decides when this host runs each command, and turns the outcomes into results for the aggregators."""

    def __init__(self) -> None:
        self._assignments: dict[str, _Assignment] = {}
        self._running: dict[str, _Assignment] = {}
        self.results: dict[str, tuple[CommandResult, float]] = {}
        """The latest result and its time, by check name."""

    def assign(self, checks: Iterable[CheckSpec], now_s: float) -> None:
        """Sets the checks that this host runs. Unchanged checks keep their schedule and state."""
        before = self._assignments
        self._assignments = {}
        unchanged = set()
        delay_s = 0.0
        for check in checks:
            assignment = before.get(check.name)
            if assignment is not None and assignment.stamp == command_stamp(check):
                unchanged.add(check.name)
            else:
                assignment = _Assignment(check, now_s + delay_s % (every_ms(check) / 1000))
                delay_s += START_SPACING_S
            self._assignments[check.name] = assignment
        self.results = {name: result for name, result in self.results.items() if name in unchanged}

    def repeat_failed(self, now_s: float) -> None:
        """Schedules the checks that are down, unknown or a warning to run soon."""
        for name, (result, _) in self.results.items():
            if result.state not in (UP, PENDING):
                logger.debug("command check %s: running early, to confirm the state %s", name, result.state)
                assignment = self._assignments[name]
                assignment.due_s = min(assignment.due_s, now_s + REPEAT_DELAY_S)

    def obsolete_runs(self) -> list[str]:
        """Returns the names of the running checks that were edited, disabled or removed since they started."""
        return [name for name, each in self._running.items() if self._assignments.get(name) is not each]

    def start_due(self, now_s: float) -> list[CheckSpec]:
        """Returns the command checks that are due, and marks each as running until `finish` is called for it."""
        idle = (each for name, each in self._assignments.items() if name not in self._running)
        due = sorted((each for each in idle if each.due_s <= now_s), key=lambda each: each.due_s)
        starting = due[: RUNNING_MAX - len(self._running)]
        for assignment in starting:
            assignment.started_s = now_s
            assignment.due_s = now_s + every_ms(assignment.check) / 1000
            self._running[assignment.check.name] = assignment
        return [assignment.check for assignment in starting]

    def next_s(self, now_s: float) -> float:
        """Returns the time of the next run. Overdue runs are ignored: they start when a running command ends."""
        return min((each.due_s for each in self._assignments.values() if each.due_s > now_s), default=inf)

    def finish(self, name: str, outcome: Outcome | None, now_s: float) -> CommandResult | None:
        """Records the end of a run. Returns the new result, or None if the run was obsolete or has no outcome."""
        assignment = self._running.pop(name)
        if outcome is None or self._assignments.get(name) is not assignment:
            return None
        result = assignment.count(outcome, now_s)
        self.results[name] = (result, now_s)
        return result

    # --- for the health gate of a job

    def passing(self) -> list[str]:
        """Returns the names of the checks whose latest run was up or a warning."""
        outcomes = {name: each.outcome for name, each in self._assignments.items()}
        return [name for name, outcome in outcomes.items() if outcome and outcome.state in _PASSING]

    def failing(self, names: Collection[str]) -> dict[str, str]:
        """Returns the output of each named check that is down or unknown, by name.

        A check counts only once it has reached its threshold of consecutive failures.
        """
        results = {name: self.results[name][0] for name in names if name in self.results}
        return {name: result.detail for name, result in results.items() if result.state in (DOWN, UNKNOWN)}

    def request_runs(self, names: Collection[str], now_s: float) -> float:
        """Schedules the named checks to run now, and returns how many seconds to wait for their results.

        The wait is twice the longest timeout, because a run in progress may have to finish first.
        """
        longest_s = 0.0
        for assignment in self._named(names).values():
            assignment.due_s = now_s
            assignment.requested_s = now_s
            assignment.outcome = None
            longest_s = max(longest_s, 2 * timeout_ms(assignment.check) / 1000)
        return longest_s

    def have_outcomes(self, names: Collection[str]) -> bool:
        return all(each.outcome is not None for each in self._named(names).values())

    def failed_runs(self, names: Collection[str]) -> dict[str, str]:
        """Returns the output of the named checks whose latest run failed or hasn't ended."""
        failed = {}
        for name, assignment in self._named(names).items():
            if assignment.outcome is None:
                failed[name] = "no result yet"
            elif assignment.outcome.state not in _PASSING:
                failed[name] = assignment.outcome.detail
        return failed

    def _named(self, names: Collection[str]) -> dict[str, _Assignment]:
        """Returns the assignments of the named checks, except for checks that this host no longer runs."""
        return {name: self._assignments[name] for name in names if name in self._assignments}
