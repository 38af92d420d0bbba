"""Reports of one host about checks, as they are sent and stored, and the verdict that follows from them. Pure."""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from agent.spec.check_rules import FAILURES

UnixMs = Annotated[int, Meta(ge=0, le=2**53)]
NodeId = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]


class Runs(msgspec.Struct, frozen=True, omit_defaults=True):
    """All that one host knows of one heartbeat."""

    started_at_ms: int | None = None
    """Start of the last run. If that is later than `ended_at_ms`, it still runs."""
    ended_at_ms: int | None = None
    """End of the last run that has ended."""
    ok: bool = False
    took_ms: int | None = None
    detail: str = ""
    """Outcome of that run in one line, which everybody may read."""
    lines: tuple[str, ...] = ()
    """Its last lines, which need the role `operate`."""
    good_at_ms: int | None = None
    """End of the last good run."""
    timezone: str = ""
    unended_ms: UnixMs | None = None
    """Start of an earlier run that still went on when the last one ended."""


class Certificate(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The earliest end in a chain of certificates, and the time from which the chain counts as expiring."""

    expires_at_ms: int
    expiring_at_ms: int
    name: str = ""
    """Name of the certificate; empty if it is the target's own."""


class Probed(msgspec.Struct, frozen=True, array_like=True):
    """The last probe of one check by one host."""

    stamp: int
    """Checksum of the keys of the check that decide about its result."""
    failures: int
    """Failures in a row; 0 if this probe succeeded."""
    is_first: bool
    """True for the first probe, and for those that fail after it until the host counts as failing."""
    took_ms: Annotated[float, Meta(ge=0, le=2**53)]
    detail: str = ""
    address: str = ""
    certificate: Certificate | None = None
    line_down: bool = False
    """True if it has failed while the host's own line was down."""
    unable: bool = False
    """True if the host couldn't make the probe, as when a secret is missing."""
    step: str = ""
    """The step at which the probe has failed, if that was before any request was sent."""
    answer: str = ""
    """ANSWERED or REFUSED, if it has failed in such a way."""
    failing_from: Annotated[int, Meta(ge=1)] = FAILURES
    """Failures in a row from which the host counts as failing."""

    @property
    def counts(self) -> bool:
        """True if it says something about the target."""
        return not self.line_down and not self.unable

    @property
    def is_failing(self) -> bool:
        return self.failures >= self.failing_from


class HostView(msgspec.Struct, frozen=True):
    """The network as one host sees it."""

    interfaces: tuple[str, ...] = ()
    """Its own addresses, each with the length of its network: `192.168.1.5/24`."""
    names: dict[str, tuple[str, ...]] = {}
    """Addresses of the names that checks use, as they were last known; none for a name that it could never resolve."""
    lost: tuple[str, ...] = ()
    """Names that it could resolve earlier, and can't now."""


class Verdict(NamedTuple):
    """The state of a check."""

    state: str
    reason: str = ""
    hosts: tuple[str, ...] = ()
    """Ids of the hosts that it belongs to. For a heartbeat that is down: those at fault."""
    until_ms: int | None = None
    """Unix time at which the state of a heartbeat changes without any news."""
