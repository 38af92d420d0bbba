"""Schedules one host's probes, counts consecutive failures, and detects whether the host's uplink is down. No I/O.

A failed probe of a public address is "suspect": the cause may be the uplink, even if a proxy or captive portal
responds. The failure counts only if it repeats, and something else on the internet works both before and after the
repeat: another check, any verified TLS response, or a request to a "witness" (a node with a public address). If nothing
works, the uplink is down."""

import logging
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf

from msgspec.structs import replace

from agent.checks.probers import Target
from agent.checks.reports import Certificate, HostView, Probed
from agent.protocol.lists.checks import ANSWERED, CONNECT, NAME, REFUSED, TLS
from agent.protocol.ops.probe_result import ProbeResult
from discovery.nat import is_public

logger = logging.getLogger(__name__)

RUNNING_MAX = 200
"""Maximum number of concurrent probes: enough for a thousand checks a minute that all time out."""
BATCH = 10
"""Number of new checks that are scheduled for the same moment, because one wake-up for ten probes costs less CPU."""
BATCH_EVERY_S = 0.5
WITNESS_EVERY_S = 5.0
UPLINK_TEST_FAILURES = 2
"""Number of consecutive failures after which probing a target again reveals nothing more about the uplink."""
TOGETHER_S = 5.0
"""Checks with an interval up to this long are never probed early: they notice a shared outage soon enough."""
CERTIFICATE_PROBES = 3
"""Number of consecutive probes that must see a newer certificate before the old certificate counts as replaced. Both
may alternate behind a load balancer."""
_STEPS = {"tls": TLS, "no_name": NAME}
_BAD_RESPONSES = ("http", "content")
"""Probe outcomes in which the target responded, but with an unexpected status or content."""


@dataclass(slots=True)
class _Assignment:
    """The schedule and latest result of one check that this host probes."""

    target: Target
    due_s: float
    public: str = ""
    """One of the target's addresses if all of them are public; otherwise empty."""
    needs_uplink: bool = False
    """True if probing the target needs the internet: its addresses are public, or unknown."""
    began_s: float | None = None
    """Start time of the running probe; None if no probe is running."""
    last: Probed | None = None
    last_s: float = 0.0
    suspect_failures: int = 0
    """Number of consecutive failed probes that an outage of this host's uplink could explain."""
    suspect_since_s: float = 0.0
    """Time of the failed probe after which the uplink has to be seen working."""
    was_first: bool = False
    """True if this host had no conclusive result for the check when the current run of failures began."""
    began_with_uplink: bool = False
    """True if the uplink was seen to work between `suspect_since_s` and the start of the running probe."""
    has_repeated: bool = False
    """True if the check has failed again after the uplink was seen to work."""
    is_proven: bool = False
    """True once the failures are attributed to the target instead of the uplink."""
    certificate_missed: int = 0
    early_s: dict[bool, float] = field(default_factory=dict)
    """Rate limit for probes ahead of schedule: the next allowed time to test for a recovery (key True) or a failure
    (False)."""

    @property
    def needs_proof(self) -> bool:
        """True if the check has reached its failure threshold, but this host's internet connection may be the cause."""
        is_suspect = self.suspect_failures >= min(UPLINK_TEST_FAILURES, self.target.failures)
        return is_suspect and not self.is_proven and self.last is not None and self.last.is_failing


class OwnProbes:
    """Schedules the probes that are assigned to this host, and turns their outcomes into results for the
    aggregators."""

    def __init__(self) -> None:
        self._assignments: dict[str, _Assignment] = {}
        self.results: dict[str, tuple[Probed, float]] = {}
        """The result to send to the aggregators and the time of its probe, by check name."""
        self._changed: dict[str, bool] = {}
        self._responded_s = -inf
        """Start time of the latest successful request to the internet."""
        self._no_witness_s = -inf
        """Start time of the latest uplink test in which no node with a public address responded."""
        self._witness_due_s = inf
        self._witness_began_s: float | None = None
        self._can_test_uplink = False
        """True if this host probes at least two public addresses, and so can distinguish an uplink outage from a
        target's."""
        self._is_in_doubt = False
        """True while a public target fails and nothing has shown since that the uplink works."""
        self.is_uplink_down = False

    def assign(self, targets: Iterable[Target], view: HostView, now_s: float) -> None:
        """Sets the checks that this host probes. Unchanged checks keep their schedule and failure counts."""
        before = self._assignments
        self._assignments = {}
        new = 0
        for target in targets:
            assignment = before.get(target.check.name)
            if assignment is None or assignment.target.stamp != target.stamp:
                batch = new // BATCH
                delay_s = (batch * BATCH_EVERY_S) % target.every_s
                assignment = _Assignment(target, now_s + delay_s)
                new += 1
            elif target.every_s != assignment.target.every_s:
                assignment.due_s = now_s
            addresses = target.addresses(view)
            assignment.target = target
            assignment.needs_uplink = all(map(is_public, addresses))
            if assignment.needs_uplink:
                assignment.public = min(addresses, default="")
            else:
                assignment.public = ""
                assignment.suspect_failures = 0
            self._assignments[target.check.name] = assignment
        self.results = {name: result for name, result in self.results.items() if name in self._assignments}
        self._evaluate_uplink(now_s)

    # --- work

    def start_due(self, now_s: float) -> list[Target]:
        """Returns the checks to probe now, and marks them as running. The caller must call `finish` for each."""
        idle = [each for each in self._assignments.values() if each.began_s is None]
        running = len(self._assignments) - len(idle)
        free_slots = max(0, RUNNING_MAX - running)
        due = sorted((each for each in idle if each.due_s <= now_s), key=lambda each: each.due_s)
        starting = due[:free_slots]
        for assignment in starting:
            has_uplink_worked = self._responded_s >= assignment.suspect_since_s
            assignment.began_with_uplink = assignment.suspect_failures > 0 and has_uplink_worked
            assignment.began_s = now_s
            # A punctual probe stays in its batch; a late probe restarts its schedule instead of catching up.
            if now_s - assignment.due_s > BATCH_EVERY_S:
                assignment.due_s = now_s
            assignment.due_s += assignment.target.every_s
        return [assignment.target for assignment in starting]

    def next_s(self, now_s: float) -> float:
        """Returns the time of the next probe or uplink test. Overdue probes are ignored: they start when a running
        probe ends."""
        due = (assignment.due_s for assignment in self._assignments.values() if assignment.due_s > now_s)
        return min(min(due, default=inf), self._witness_due_s if self._witness_began_s is None else inf)

    def start_witness(self, now_s: float) -> bool:
        """Returns True if the caller must now test the uplink by contacting public nodes, and then call
        `finish_witness`."""
        if self._witness_began_s is not None or now_s < self._witness_due_s:
            return False
        self._witness_began_s = now_s
        self._witness_due_s = inf
        return True

    def take_changes(self) -> dict[str, bool]:
        """Returns the checks with a new result since the last call. Each name maps to True if the check's state may
        change."""
        changed = self._changed
        self._changed = {}
        return {name: is_urgent for name, is_urgent in changed.items() if name in self.results}

    # --- results

    def finish_witness(self, has_responded: bool, now_s: float) -> None:
        """Records whether any node with a public address responded to the uplink test."""
        asked_s = self._witness_began_s or now_s
        self._witness_began_s = None
        if has_responded:
            self._responded_s = max(self._responded_s, asked_s)
        else:
            self._no_witness_s = asked_s
        self._evaluate_uplink(now_s)

    def finish(self, target: Target, result: ProbeResult, now_s: float) -> None:
        """Records the result of a probe that `start_due` started."""
        assignment = self._assignments.get(target.check.name)
        # `began_s` is None while no probe is running.
        if assignment is None or assignment.began_s is None or assignment.target.stamp != target.stamp:
            return  # the check was removed or edited during the probe
        is_reached = _has_reached_target(target, result)
        if is_reached and assignment.public:
            self._responded_s = max(self._responded_s, assignment.began_s)
        assignment.began_s = None

        self._record_result(assignment, target, result, is_reached, now_s)
        if assignment.suspect_failures or self._is_in_doubt or self.is_uplink_down:
            self._evaluate_uplink(now_s)
        self._publish(assignment)

    def _record_result(
        self, assignment: _Assignment, target: Target, result: ProbeResult, is_reached: bool, now_s: float
    ) -> None:
        """Stores a probe's result. If the target has just failed or recovered, also probes related targets."""
        # "unable" means that this host couldn't run the probe, which says nothing about the target.
        is_unable = result.result == "unable"
        previous = _previous_result(assignment, result)
        # A failure is suspect if an outage of this host's uplink could explain it.
        if is_reached or is_unable or not assignment.needs_uplink:
            assignment.suspect_failures = 0
            assignment.is_proven = False
        else:
            _count_suspect_failure(assignment, previous, now_s)
        assignment.last = _build_result(target, result, previous, _certificate(assignment, result))
        assignment.last_s = now_s
        if assignment.needs_proof and assignment.public and not self._can_test_uplink:
            # This failure is reported now. Doubting it once a second address is added would look like a recovery.
            assignment.is_proven = True

        if previous is not None and not is_unable:
            was_ok = not previous.failures
            if was_ok != result.ok:
                logger.debug("check %s: probe result changed to %s", target.check.name, result.result)
                failure = previous if result.ok else assignment.last
                self._probe_related(assignment.target, failure.step, now_s, is_recovery=result.ok)

    def _probe_related(self, changed: Target, failed_step: str, now_s: float, *, is_recovery: bool) -> None:
        """Probes early the checks that may fail or recover together with `changed`, so that they share a notification."""
        for assignment in self._assignments.values():
            if assignment.last is None or assignment.began_s is not None:
                continue
            is_ok = not assignment.last.failures
            if is_ok == is_recovery:
                continue  # already in the new state
            target = assignment.target
            # A DNS failure may affect every hostname; other failures affect one host.
            is_related = target.is_name if failed_step == NAME else target.host == changed.host
            is_rate_limited = now_s < assignment.early_s.get(is_recovery, -inf)
            if is_related and target.every_s > TOGETHER_S and not is_rate_limited:
                assignment.due_s = min(assignment.due_s, now_s)
                assignment.early_s[is_recovery] = now_s + target.every_s

    def _evaluate_uplink(self, now_s: float) -> None:
        """Decides whether this host's internet connection is down. If in doubt, brings other probes forward to test it."""
        # `external` targets have public or unknown addresses. `each.public` is a known public address, or else empty.
        external = [each for each in self._assignments.values() if each.needs_uplink]
        public = [each for each in external if each.public and not (each.last and each.last.unable)]
        could_test = self._can_test_uplink
        was_down = self.is_uplink_down
        # With only one public address to probe, a failed target looks the same as a failed uplink.
        self._can_test_uplink = len({each.public for each in public}) > 1

        # The time of the earliest failed probe after which the uplink hasn't been seen working.
        doubt_since_s = self._recheck_suspects(external, now_s) if self._can_test_uplink else None
        self._is_in_doubt = doubt_since_s is not None
        if doubt_since_s is None:
            # No need to contact the witnesses: public nodes whose response would prove that the uplink works.
            self._witness_due_s = inf
            self.is_uplink_down = False
        else:
            self._test_uplink(public, doubt_since_s, now_s)

        if was_down and not self.is_uplink_down:
            logger.debug("the uplink no longer counts as down")
            _retry_after_uplink_outage(external, now_s)
        if could_test != self._can_test_uplink or was_down != self.is_uplink_down:
            for assignment in external:
                self._publish(assignment)

    def _recheck_suspects(self, external: Iterable[_Assignment], now_s: float) -> float | None:
        """Probes again, or confirms as down, the checks that failed before this host's internet connection last worked.

        Returns the time of the earliest unconfirmed failure since then, or None if there is none.
        """
        unexplained = []
        for assignment in external:
            if not assignment.needs_proof:
                continue
            if assignment.suspect_since_s > self._responded_s:
                unexplained.append(assignment.suspect_since_s)
            elif assignment.has_repeated:
                logger.debug("check %s: fails although the uplink works", assignment.target.check.name)
                assignment.is_proven = True
                self._publish(assignment)
            else:
                _probe_early(assignment, now_s)
        return min(unexplained, default=None)

    def _test_uplink(self, public: list[_Assignment], doubt_since_s: float, now_s: float) -> None:
        """Tests this host's internet connection after a probe of a public address failed at `doubt_since_s`.

        Schedules probes of the other `public` targets, and requests to mesh nodes with a public address. The connection
        is declared down once all of them have failed.
        """
        untried = [each for each in public if each.suspect_failures < UPLINK_TEST_FAILURES]
        untried.sort(key=lambda each: each.suspect_failures)
        # Widen the test with each failed target, so that one broken site doesn't trigger all probes.
        failed_count = len(public) - len(untried)
        for assignment in untried[: 2 * failed_count + 2]:
            _probe_early(assignment, now_s)

        have_witnesses_failed = self._no_witness_s >= doubt_since_s
        if not have_witnesses_failed:
            self._witness_due_s = now_s
            return
        self._witness_due_s = self._no_witness_s + WITNESS_EVERY_S
        if not untried and not self.is_uplink_down:
            logger.debug(
                "the uplink is down: %s public targets fail, and no public node responds", len(public)
            )
            self.is_uplink_down = True

    def _publish(self, assignment: _Assignment) -> None:
        """Updates the probe result that this host reports for a check.

        Failures that this host's own internet connection may have caused don't count towards the failure threshold.
        """
        result = assignment.last
        if result is None:
            return
        if assignment.suspect_failures and self.is_uplink_down:
            result = replace(result, line_down=True)
        elif assignment.suspect_failures and self._can_test_uplink and not assignment.is_proven:
            # Report a failure, but don't let the unproven failures reach the threshold.
            proven = result.failures - assignment.suspect_failures
            failing_from = result.failing_from if proven else max(2, result.failing_from)
            result = replace(
                result, failures=max(1, proven), failing_from=failing_from, is_first=assignment.was_first
            )
        name = assignment.target.check.name
        before = self.results.get(name)
        if before != (result, assignment.last_s):
            self.results[name] = result, assignment.last_s
            is_urgent = before is None or _verdict_inputs(before[0]) != _verdict_inputs(result)
            self._changed[name] = is_urgent or self._changed.get(name, False)


def _probe_early(assignment: _Assignment, now_s: float) -> None:
    if assignment.began_s is None:
        assignment.due_s = min(assignment.due_s, now_s)


def _retry_after_uplink_outage(external: Iterable[_Assignment], now_s: float) -> None:
    """Attributes the checks' recent failures to the uplink outage, and schedules new probes at once."""
    for assignment in external:
        if assignment.suspect_failures and assignment.last is not None:
            assignment.last = replace(assignment.last, line_down=True)
            assignment.due_s = now_s
            assignment.suspect_failures = 0
            assignment.is_proven = False
            assignment.began_with_uplink = False


def _count_suspect_failure(assignment: _Assignment, previous: Probed | None, now_s: float) -> None:
    """Counts a failed probe that this host's own internet connection may have caused."""
    assignment.suspect_failures += 1
    if assignment.began_with_uplink:
        # The uplink may have dropped again since it last worked, so it must also work after this probe.
        assignment.has_repeated = True
        assignment.suspect_since_s = now_s
    if assignment.suspect_failures == 1:
        assignment.has_repeated = False
        assignment.suspect_since_s = now_s
        assignment.was_first = _is_undecided(previous)


def _has_reached_target(target: Target, result: ProbeResult) -> bool:
    """Returns True if a probe succeeded, or got a response over verified TLS, which a captive portal can't fake."""
    is_verified = result.cert_expires_at_ms is not None and target.check.verify is not False
    return result.ok or (result.result in _BAD_RESPONSES and is_verified)


def _previous_result(assignment: _Assignment, result: ProbeResult) -> Probed | None:
    """Returns the previous probe result, to continue its count of consecutive failures; None if the count restarts."""
    previous = assignment.last
    if previous is None or previous.unable:
        return None
    if previous.line_down and not result.ok:
        return None  # failures caused by the uplink don't count towards the threshold
    return previous


def _is_undecided(previous: Probed | None) -> bool:
    """Returns True if this host's probes of a check have neither succeeded nor reached the failure threshold yet."""
    return previous is None or (previous.is_first and previous.failures > 0)


def _build_result(
    target: Target, result: ProbeResult, previous: Probed | None, certificate: Certificate | None
) -> Probed:
    """Converts a raw probe result to the form that is sent to aggregators, which counts consecutive failures."""
    if result.ok:
        failures = 0
        is_first = previous is None
    else:
        failures = 1 if previous is None else previous.failures + 1
        is_first = _is_undecided(previous) and failures < target.failures
    return Probed(
        stamp=target.stamp,
        failures=failures,
        failing_from=target.failures,
        is_first=is_first,
        took_ms=result.took_ms,
        detail=result.detail or "",
        address=result.address or "",
        certificate=certificate,
        unable=result.result == "unable",
        step=CONNECT if result.no_connection else _STEPS.get(result.result, ""),
        answer=_reachability(result),
    )


def _reachability(result: ProbeResult) -> str:
    """Returns ANSWERED or REFUSED if a failed probe shows that the target's host is reachable; otherwise empty."""
    has_bad_certificate = result.result == "tls" and result.cert_expires_at_ms is not None
    if result.result in _BAD_RESPONSES or has_bad_certificate:
        return ANSWERED
    if result.result == "refused":
        return REFUSED
    return ""


def _verdict_inputs(result: Probed) -> tuple[object, ...]:
    """Returns the fields of a probe result that can change a check's state or its alerts."""
    return (
        bool(result.failures),
        result.is_failing,
        result.is_first,
        result.counts,
        result.stamp,
        result.certificate,
        result.answer,
    )


def _certificate(assignment: _Assignment, result: ProbeResult) -> Certificate | None:
    """Returns the certificate that expires first among those that a check's last few probes have seen."""
    known = assignment.last.certificate if assignment.last is not None else None
    expires_at_ms = result.cert_expires_at_ms
    if expires_at_ms is None:
        return None if result.ok else known
    seen = Certificate(expires_at_ms, result.cert_expiring_at_ms or expires_at_ms, result.cert_name)
    if known is not None and known < seen:
        # Another server behind the same load balancer may still have the old certificate.
        assignment.certificate_missed += 1
        if assignment.certificate_missed < CERTIFICATE_PROBES:
            return known
    assignment.certificate_missed = 0
    return seen
