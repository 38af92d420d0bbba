"""Defines the state that an aggregator keeps for each check, and what an edit of the check does to it. No I/O."""

from __future__ import annotations  # noqa: TID251

import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import NamedTuple

from agent.checks.history import History
from agent.checks.pauses import PauseSpan
from agent.checks.probers import Target
from agent.checks.reports import Probed, Verdict
from agent.protocol.lists.checks import COMMAND, PENDING
from agent.protocol.ops.endpoint import parse_check_url
from agent.spec.spec_file import CheckSpec
from agent.text.masking import Source, mask
lazy from agent.checks.command_verdict import HostState

WAITING = "not all reports have come yet"
"""Reason shown for a check whose state is unknown because the aggregator is still waiting for reports."""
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

    def evaluate_by(self, deadline_ms: float, now: Now) -> None:
        """Schedules the check's next evaluation no later than the Unix time `deadline_ms`."""
        delay_s = max(MIN_DELAY_S, (deadline_ms - now.ms) / 1000)
        self.due_s = min(self.due_s, now.s + delay_s)


def history_for(check: CheckSpec, old: CheckStatus | None, now: Now) -> History:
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
    if check.url is None and schedule_checksum(old.check) != schedule_checksum(check):
        history.moves = {schedule_checksum(check): now.ms}
    if old.check.on != check.on:
        history.released |= {key: max(ms, now.ms) for key, ms in history.expected.items()}
    if check.enabled and not old.check.enabled:
        resume(history, check, now)
    return history


def resume(history: History, check: CheckSpec, now: Now) -> None:
    """Clears the failing hosts and the certificate from the history of a check that is enabled or added again.

    A heartbeat's schedule restarts from now, so that runs missed in the meantime don't count as late.
    """
    history.failed = []
    history.certificate = None
    if check.heartbeat is not None:
        history.moves = {schedule_checksum(check): now.ms}


def schedule_checksum(check: CheckSpec) -> int:
    """Returns a checksum of the spec keys that define when and on which hosts a heartbeat's job must run."""
    return zlib.crc32(f"{check.heartbeat} {check.timezone} {check.on} {bool(check.token)}".encode())


def median(times: Sequence[float]) -> float | None:
    """Returns the lower median, or None without values. Importing `statistics` would cost 0.3 MB of memory."""
    return sorted(times)[(len(times) - 1) // 2] if times else None
