"""Arguments of the signed commands that start and control rolling jobs. Pure.

A rolling job runs a command, upgrade or reboot on many hosts, one batch after another. An operator signs it once. The
signature covers the hosts, the command and the deadline, so that no node can reuse it for anything else.
"""

import re
import shlex
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from agent.protocol.ops.exec_args import DURATION_MAX_MS, SHOWN_CHARS, Argument
from discovery.time_units import HOUR_MS

HOSTS_MAX = 500
"""Maximum number of hosts in a job. Their ids and those of the other nodes must fit into one signed message."""
type HostId = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
type JobId = Annotated[str, Meta(pattern=r"^[0-7][0-9A-HJKMNP-TV-Z]{25}\Z")]
SHORT_CHARS = 128
type ShortText = Annotated[str, Meta(max_length=SHORT_CHARS)]
type Reboot = Literal["never", "needed", "always"]
SETTLE_MS = 20_000
"""Default time for which a started service must keep running before the job continues."""
SETTLE_MAX_MS = HOUR_MS
REBOOT_MS = 600_000
"""Shortest time that a host may be offline while it runs a job."""
ALL_SERVICES = "*"
type ServicePatterns = Annotated[list[ShortText], Meta(max_length=200)]


class PatchArgs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of a job that installs pending package upgrades instead of running a command."""

    security: bool = False
    """True if only security fixes are installed."""


class ImageArgs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of a job that updates or rolls back the images of containers."""

    patterns: ServicePatterns
    """The selected services, each as `PROJECT` or `PROJECT/SERVICE`, with optional wildcards."""
    by_host: dict[HostId, ServicePatterns] = {}
    """The selection of each host to which `patterns` doesn't apply."""
    rollback: bool = False

    def patterns_of(self, host: str) -> list[str]:
        return self.by_host.get(host, self.patterns)

    @property
    def all_patterns(self) -> list[str]:
        lists = (self.patterns, *self.by_host.values())
        return list(dict.fromkeys(pattern for patterns in lists for pattern in patterns))

    @property
    def verb(self) -> str:
        return "images rollback" if self.rollback else "images update"

    def __str__(self) -> str:
        if ALL_SERVICES in self.all_patterns:
            return self.verb
        return " ".join([self.verb, *self.all_patterns])[:SHOWN_CHARS]


def check_service_pattern(pattern: str) -> None:
    """Raises ValueError unless a pattern has the form `PROJECT` or `PROJECT/SERVICE`."""
    if len(pattern) > SHORT_CHARS or not re.fullmatch(r"[\w.@*?-]+(/[\w.@*?-]+)?", pattern):
        raise ValueError(f'"{pattern}" is not a project or service; write PROJECT or PROJECT/SERVICE')


def selects_service(patterns: Iterable[str], names: Sequence[str]) -> bool:
    """Returns True if any pattern matches one of a service's names."""
    return any(fnmatchcase(name, pattern) for pattern in patterns for name in names)


class Window(msgspec.Struct, frozen=True):
    """One scheduled maintenance window for package upgrades, from a `[[patch]]` entry of the spec."""

    name: Annotated[str, Meta(max_length=64)]
    start_ms: Annotated[int, Meta(ge=0, lt=2**47)]
    left_out: Annotated[dict[ShortText, ShortText], Meta(max_length=HOSTS_MAX)] = {}
    """The reason why each skipped host isn't patched in this window, by host name."""
    missed: ShortText | None = None
    """The reason why the window closed before patching started."""


class JobArgs(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The definition of a job: its batches of hosts, the work for each host, and the deadline."""

    batches: Annotated[
        list[Annotated[list[HostId], Meta(min_length=1, max_length=HOSTS_MAX)]],
        Meta(min_length=1, max_length=HOSTS_MAX),
    ]
    """Ids of the hosts, in their order. Hosts of one batch work at the same time."""
    others: Annotated[list[HostId], Meta(max_length=1000)] = []
    """Ids of the mesh's other nodes at the job's start. The job needs a quorum of these nodes and its own hosts."""
    argv: Annotated[list[Argument], Meta(max_length=4096)] = []
    """The program and its arguments, run without a shell. Empty if the job only patches or reboots."""
    timeout_ms: Annotated[int, Meta(ge=1, le=DURATION_MAX_MS)] | None = None
    drain: bool = False
    """True if each host is drained first, and resumed at the end."""
    reboot: Reboot = "never"
    until_ms: Annotated[int, Meta(ge=0, le=2**53)]
    """The deadline after which no further host starts, in Unix milliseconds."""
    settle_ms: Annotated[int, Meta(ge=0, le=SETTLE_MAX_MS)] | None = None
    """Time for which a started service must keep running before the job continues. None means SETTLE_MS."""
    patch: PatchArgs | None = None
    images: ImageArgs | None = None
    force: bool = False
    """True if a host may reboot although the last reload of one of its services failed."""

    @property
    def settling_ms(self) -> int:
        return SETTLE_MS if self.settle_ms is None else self.settle_ms

    @property
    def hosts(self) -> list[str]:
        return [host for batch in self.batches for host in batch]

    @property
    def verb(self) -> str:
        """Name of the command that started the job."""
        if self.patch is not None:
            return "patch"
        if self.images is not None:
            return "images"
        return "run" if self.argv else "reboot"

    @property
    def has_command(self) -> bool:
        return bool(self.argv) or self.patch is not None or self.images is not None

    def __str__(self) -> str:
        if self.patch is not None:
            text = "patch --security" if self.patch.security else "patch"
            return text if self.images is None else f"{text}, {self.images}"
        if self.images is not None:
            return str(self.images)
        return shlex.join(self.argv)[:SHOWN_CHARS]


class JobRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names the job to pause, resume or cancel."""

    job: JobId
    skip: Annotated[list[HostId], Meta(max_length=HOSTS_MAX)] = []
    """The failed hosts to skip when the job resumes."""
    retry: Annotated[list[HostId], Meta(max_length=HOSTS_MAX)] = []
    """The failed hosts to retry when the job resumes."""
