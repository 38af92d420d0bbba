"""Types of the probe results and job runs that hosts exchange and store, and of a check's computed state."""

from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from agent.spec.check_rules import FAILURES
from agent.system.clocks.host_time import ClockStep
from agent.text.masking import Masked

FRESH_PERIODS = 3
"""Number of probe intervals after which a result is too old to use."""
NAMED = 3
"""Maximum number of hosts or addresses named in the reason for a check's state."""
type UnixMs = Annotated[int, Meta(ge=0, le=2**53)]
type NodeId = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]


class FailedRun(msgspec.Struct, frozen=True):
    """A failed run of a heartbeat's job. The fields mean the same as in `Runs`."""

    ended_at_ms: int
    detail: str
    lines: tuple[Masked, ...] = ()


class Runs(msgspec.Struct, frozen=True, omit_defaults=True):
    """The latest runs of a heartbeat's job, as reported to one host."""

    started_at_ms: int | None = None
    """Start of the latest run. The job is still running if this is later than `ended_at_ms`."""
    ended_at_ms: int | None = None
    """End of the latest completed run."""
    ok: bool = False
    took_ms: int | None = None
    detail: str = ""
    """One-line outcome of the latest completed run. Visible to every role."""
    lines: tuple[Masked, ...] = ()
    """Last output lines of the latest completed run. Reading them needs the role `operate`."""
    good_at_ms: int | None = None
    """End of the latest successful run."""
    timezone: str = ""
    unended_ms: UnixMs | None = None
    """Start of an earlier, overlapping run that was still running when the latest run ended."""
    failure: FailedRun | None = None
    """The latest failed run. A success doesn't clear it, so that the failure is still notified."""
    streak_ms: UnixMs | None = None
    """Start of the first of the latest runs that have skipped no period."""
    run_error_ms: int = 0
    """How far the system clock, which cron follows, was ahead of these times at the latest completed run."""
    clock_error_ms: int = 0
    """How far it is ahead now."""

    def moved(self, step: ClockStep) -> Runs:
        """Returns a copy with all timestamps shifted by a clock jump."""

        def moved(ms: int | None) -> int | None:
            return ms and step.moved(ms)

        ended_ms = self.ended_at_ms or 0
        return replace(
            self,
            started_at_ms=moved(self.started_at_ms),
            ended_at_ms=moved(self.ended_at_ms),
            good_at_ms=moved(self.good_at_ms),
            unended_ms=moved(self.unended_ms),
            streak_ms=moved(self.streak_ms),
            failure=self.failure and replace(self.failure, ended_at_ms=step.moved(self.failure.ended_at_ms)),
            run_error_ms=self.run_error_ms + ended_ms - step.moved(ended_ms),
        )


class Certificate(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The certificate that expires first in a TLS chain: its expiry time, and the time from which to warn."""

    expires_at_ms: int
    expiring_at_ms: int
    name: str = ""
    """Name of the certificate; empty for the target's own (leaf) certificate."""


class Probed(msgspec.Struct, frozen=True, array_like=True):
    """The result of one host's latest probe of a check."""

    stamp: int
    """Checksum of the check's settings at the time of the probe, to detect results of an outdated spec."""
    failures: int
    """Failures in a row; 0 if this probe succeeded."""
    is_first: bool
    """True while the result is provisional: for a host's first probe, and for an initial run of failures below the
    failure threshold."""
    took_ms: Annotated[float, Meta(ge=0, le=2**53)]
    detail: str = ""
    address: str = ""
    certificate: Certificate | None = None
    line_down: bool = False
    """True if the probe failed while the probing host's internet uplink was down."""
    unable: bool = False
    """True if the host couldn't make the probe, as when a secret is missing."""
    step: str = ""
    """NAME (lookup), CONNECT or TLS if the probe failed at that step, before sending a request; otherwise empty."""
    answer: str = ""
    """ANSWERED if the probe failed on a bad response, REFUSED if the connection was refused; otherwise empty."""
    failing_from: Annotated[int, Meta(ge=1)] = FAILURES
    """Number of consecutive failed probes at which the probing host considers the target down."""

    @property
    def counts(self) -> bool:
        """True if the result reflects the target's health, and not a problem of the probing host."""
        return not self.line_down and not self.unable

    @property
    def is_failing(self) -> bool:
        return self.failures >= self.failing_from


class CommandResult(msgspec.Struct, frozen=True):
    """The state of a command check on one host, after its latest run."""

    stamp: int
    """Checksum of the check's settings at the time of the run."""
    state: str
    """The state with the `failures` threshold applied."""
    since_ms: UnixMs
    """Time in that state."""
    ok: bool
    """True if the latest run exited with 0."""
    took_ms: Annotated[float, Meta(ge=0, le=2**53)]
    detail: str


class HostView(msgspec.Struct, frozen=True):
    """One host's network interfaces and DNS results, used to choose which hosts can probe a target."""

    interfaces: tuple[str, ...] = ()
    """The host's own addresses with their prefix lengths, such as `192.168.1.5/24`."""
    names: dict[str, tuple[str, ...]] = {}
    """Last known addresses of each hostname that checks use; empty for a name that never resolved on this host."""
    lost: tuple[str, ...] = ()
    """Hostnames that resolved on this host earlier, but not in the latest lookup."""


class Verdict(NamedTuple):
    """The computed state of a check (such as up or down), with the reason shown to the user."""

    state: str
    reason: str = ""
    hosts: tuple[str, ...] = ()
    """Ids of the hosts on which the target or job runs. For a heartbeat that is down, only the failed or late hosts."""
    until_ms: int | None = None
    """Unix time at which a heartbeat's state changes if no further report arrives."""
    ping_host: str = ""
    """Id of the host that received the last ping of a heartbeat that is now late."""
