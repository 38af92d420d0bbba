"""The probes of one host: when each is due, its failures in a row, and whether the host's own line is down. Pure.

If the check of a public address fails, the cause may be the line: a proxy or a captive portal answers even then. So that
failure counts only if it comes again after something else in the internet has worked: another check, any answer behind a
verified certificate, or a node with a public address. If nothing does, the line is down.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf

from msgspec.structs import replace

from agent.checks.probers import Target
from agent.checks.reports import Certificate, HostView, Probed
from agent.core.lists.checks import ANSWERED, CONNECT, NAME, REFUSED, TLS
from agent.core.ops.probe_result import ProbeResult
from discovery.nat import is_public

RUNNING_MAX = 200
"""Probes at a time: enough for a thousand checks a minute that all run into their time limit."""
BATCH, BATCH_EVERY_S = 10, 0.5
"""New checks begin in batches, which they keep: a process that wakes up once for ten probes costs less."""
WITNESS_EVERY_S = 5.0
SILENT_FROM = 2
"""Failures in a row after which another probe of a target can't tell more about the line."""
TOGETHER_S = 5.0
"""Checks with such a period fail together as it is."""
CERTIFICATE_PROBES = 3
"""Probes after which a certificate counts as replaced. Old and new ones alternate behind a load balancer."""
_STEPS = {"tls": TLS, "no_name": NAME}


@dataclass(slots=True)
class _Duty:
    target: Target
    due_s: float
    public: str = ""
    """One address of the target, if all are public."""
    outward: bool = False
    """True if it needs the line: it is public, or has no known address."""
    began_s: float | None = None
    """Start of the probe that runs."""
    last: Probed | None = None
    last_s: float = 0.0
    silent: int = 0
    """Failures in a row of a target that needs the line."""
    silent_since_s: float = 0.0
    was_first: bool = False
    """True if this host had no verdict of its own when these failures began."""
    began_with_line: bool = False
    """True if, before the running probe began, the line was seen to work since the first of these failures."""
    is_proven: bool = False
    """True once such a probe has failed."""
    certificate_missed: int = 0
    early_s: dict[bool, float] = field(default_factory=dict)
    """Time before which it isn't probed early again: for a recovery (True), and for a failure."""

    @property
    def needs_proof(self) -> bool:
        """True if its failures would count, but the line may be their cause."""
        is_silent = self.silent >= min(SILENT_FROM, self.target.failures)
        return is_silent and not self.is_proven and self.last is not None and self.last.is_failing


class OwnProbes:
    """Holds the checks that this host probes."""

    def __init__(self) -> None:
        self._duties: dict[str, _Duty] = {}
        self.results: dict[str, tuple[Probed, float]] = {}
        """The results as others get them, each with its time."""
        self._changed: dict[str, bool] = {}
        self._answered_s = -inf
        """Start of the last request to the internet that has succeeded."""
        self._no_witness_s = -inf
        """Start of the last request that no node with a public address answered."""
        self._witness_due_s = inf
        self._asking_since_s: float | None = None
        self._can_tell = False
        """True if this host probes two public addresses or more."""
        self._is_in_doubt = False
        self.is_line_down = False

    def assign(self, targets: Iterable[Target], view: HostView, now_s: float) -> None:
        """Takes the checks that this host has to probe from now on."""
        before, self._duties, new = self._duties, {}, 0
        for target in targets:
            duty = before.get(target.check.name)
            if duty is None or duty.target.stamp != target.stamp:
                duty = _Duty(target, now_s + new // BATCH * BATCH_EVERY_S % target.every_s)
                new += 1
            elif target.every_s != duty.target.every_s:
                duty.due_s = now_s
            addresses = target.addresses(view)
            duty.target, duty.outward = target, all(map(is_public, addresses))
            duty.public = min(addresses, default="") if duty.outward else ""
            duty.silent *= duty.outward
            self._duties[target.check.name] = duty
        self.results = {name: result for name, result in self.results.items() if name in self._duties}
        self._judge_line(now_s)

    # --- work

    def start_due(self, now_s: float) -> list[Target]:
        """Returns the checks to probe now. Each has to get its `finish`."""
        waiting = [duty for duty in self._duties.values() if duty.began_s is None]
        room = RUNNING_MAX - len(self._duties) + len(waiting)
        due = sorted((duty for duty in waiting if duty.due_s <= now_s), key=lambda duty: duty.due_s)[
            : max(0, room)
        ]
        for duty in due:
            duty.began_with_line = duty.silent > 0 and self._answered_s >= duty.silent_since_s
            is_late = now_s - duty.due_s > BATCH_EVERY_S
            duty.began_s, duty.due_s = now_s, (now_s if is_late else duty.due_s) + duty.target.every_s
        return [duty.target for duty in due]

    def next_s(self, now_s: float) -> float:
        """Returns the time of the next work. A probe that is overdue waits for the end of another."""
        due = (duty.due_s for duty in self._duties.values() if duty.due_s > now_s)
        return min(min(due, default=inf), self._witness_due_s if self._asking_since_s is None else inf)

    def start_witness(self, now_s: float) -> bool:
        """Returns True if the nodes with a public address have to be asked now. The outcome goes to `witnessed`."""
        if self._asking_since_s is not None or now_s < self._witness_due_s:
            return False
        self._asking_since_s, self._witness_due_s = now_s, inf
        return True

    def take_changes(self) -> dict[str, bool]:
        """Returns the names of the new results, each with True if it may change a verdict."""
        changed, self._changed = self._changed, {}
        return {name: is_urgent for name, is_urgent in changed.items() if name in self.results}

    # --- results

    def witnessed(self, has_answered: bool, now_s: float) -> None:
        asked_s, self._asking_since_s = self._asking_since_s or now_s, None
        if has_answered:
            self._answered_s = max(self._answered_s, asked_s)
        else:
            self._no_witness_s = asked_s
        self._judge_line(now_s)

    def finish(self, target: Target, result: ProbeResult, now_s: float) -> None:
        """Takes the result of a probe from `start_due`."""
        duty = self._duties.get(target.check.name)
        if duty is None or duty.began_s is None or duty.target.stamp != target.stamp:
            return
        began_s, duty.began_s = duty.began_s, None
        is_unable = result.result == "unable"
        has_answer, has_certificate = (
            result.result in ("http", "content"),
            result.cert_expires_at_ms is not None,
        )
        is_reached = result.ok or (has_answer and has_certificate and target.check.verify is not False)
        if is_reached and duty.public:
            self._answered_s = max(self._answered_s, began_s)
        duty.silent = 0 if is_reached or is_unable or not duty.outward else duty.silent + 1
        before = duty.last if duty.last is not None and not duty.last.unable else None
        if before is not None and before.line_down and not result.ok:
            before = None  # failures that the line has caused don't count towards two in a row
        duty.is_proven = duty.silent > 0 and (duty.is_proven or duty.began_with_line)
        is_undecided = before is None or (before.is_first and before.failures > 0)
        if duty.silent == 1:
            duty.silent_since_s, duty.was_first = now_s, is_undecided
        failures = 0 if result.ok else 1 + (before.failures if before else 0)
        duty.last_s = now_s
        duty.last = Probed(
            stamp=target.stamp,
            failures=failures,
            failing_from=target.failures,
            is_first=before is None if result.ok else is_undecided and failures < target.failures,
            took_ms=result.took_ms,
            detail=result.detail or "",
            address=result.address or "",
            certificate=_certificate(duty, result),
            unable=is_unable,
            step=CONNECT if result.no_connection else _STEPS.get(result.result, ""),
            answer=ANSWERED
            if has_answer or (has_certificate and result.result == "tls")
            else REFUSED * (result.result == "refused"),
        )
        if before is not None and not is_unable and bool(before.failures) == result.ok:
            self._probe_alike(duty, before if result.ok else duty.last, now_s)
        if duty.silent or self._is_in_doubt or self.is_line_down:
            self._judge_line(now_s)
        self._publish(duty)

    def _probe_alike(self, changed: _Duty, failure: Probed, now_s: float) -> None:
        """Brings forward the probes that may fail, or work again, for the same cause. So they share a message."""
        is_good = failure is not changed.last
        for duty in self._duties.values():
            if duty.last is None or duty.began_s is not None or bool(duty.last.failures) != is_good:
                continue
            is_alike = (
                duty.target.is_name if failure.step == NAME else duty.target.host == changed.target.host
            )
            if is_alike and duty.target.every_s > TOGETHER_S and now_s >= duty.early_s.get(is_good, -inf):
                duty.due_s, duty.early_s[is_good] = min(duty.due_s, now_s), now_s + duty.target.every_s

    def _judge_line(self, now_s: float) -> None:
        """Finds out whether the line is down, and brings forward the probes that can tell."""
        outward = [duty for duty in self._duties.values() if duty.outward]
        public = [duty for duty in outward if duty.public and not (duty.last and duty.last.unable)]
        before = self._can_tell, self.is_line_down
        self._can_tell = len({duty.public for duty in public}) > 1
        held = [duty for duty in outward if self._can_tell and duty.needs_proof]
        unexplained = [duty.silent_since_s for duty in held if duty.silent_since_s > self._answered_s]
        wanted = [duty for duty in held if duty.silent_since_s <= self._answered_s and duty.began_s is None]
        self._is_in_doubt = bool(unexplained)
        if unexplained:
            untried = sorted((duty for duty in public if duty.silent < SILENT_FROM), key=lambda d: d.silent)
            wanted += untried[: 2 * (len(public) - len(untried)) + 2]
            has_asked = self._no_witness_s >= min(unexplained)
            self._witness_due_s = self._no_witness_s + WITNESS_EVERY_S if has_asked else now_s
            self.is_line_down |= has_asked and not untried
        else:
            self._witness_due_s, self.is_line_down = inf, False
        if before[1] and not self.is_line_down:
            for duty in outward:
                if duty.silent and duty.last is not None:
                    duty.last, duty.due_s = replace(duty.last, line_down=True), now_s
                    duty.silent, duty.is_proven, duty.began_with_line = 0, False, False
        for duty in wanted:
            if duty.began_s is None:
                duty.due_s = min(duty.due_s, now_s)
        if before != (self._can_tell, self.is_line_down):
            for duty in outward:
                self._publish(duty)

    def _publish(self, duty: _Duty) -> None:
        if (result := duty.last) is None:
            return
        if duty.silent and self.is_line_down:
            result = replace(result, line_down=True)
        elif duty.silent and self._can_tell and not duty.is_proven:
            proven = result.failures - duty.silent
            failing_from = result.failing_from if proven else max(2, result.failing_from)
            result = replace(
                result, failures=max(1, proven), failing_from=failing_from, is_first=duty.was_first
            )
        name = duty.target.check.name
        before = self.results.get(name)
        if before != (result, duty.last_s):
            self.results[name] = result, duty.last_s
            is_urgent = before is None or _gist(before[0]) != _gist(result)
            self._changed[name] = is_urgent or self._changed.get(name, False)


def _gist(result: Probed) -> tuple[object, ...]:
    return (
        bool(result.failures),
        result.is_failing,
        result.is_first,
        result.counts,
        result.stamp,
        result.certificate,
        result.answer,
    )


def _certificate(duty: _Duty, result: ProbeResult) -> Certificate | None:
    """Returns the certificate that ends first, of those that the last probes have seen."""
    known = duty.last.certificate if duty.last is not None else None
    if result.cert_expires_at_ms is None:
        return None if result.ok else known
    ends_at_ms = result.cert_expires_at_ms
    seen = Certificate(ends_at_ms, result.cert_expiring_at_ms or ends_at_ms, result.cert_name)
    duty.certificate_missed = duty.certificate_missed + 1 if known is not None and known < seen else 0
    if 0 < duty.certificate_missed < CERTIFICATE_PROBES:
        return known
    duty.certificate_missed = 0
    return seen
