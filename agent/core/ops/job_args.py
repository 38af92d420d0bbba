"""Arguments of the ops on jobs: work that hosts do one batch after the other. Pure.

An operator signs a job once. It names its hosts, its command and its end, so that no node can use it for anything else.
"""

from __future__ import annotations

import shlex
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from agent.core.ops.exec_args import LONGEST_MS, SHOWN_CHARS, Word
from discovery import levels

HOSTS_MAX = 500
"""Most hosts in one job. Its signed message has room for them and for the other nodes of the mesh."""
HostId = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
JobId = Annotated[str, Meta(pattern=r"^[0-7][0-9A-HJKMNP-TV-Z]{25}\Z")]
SHORT_CHARS = 128
ShortText = Annotated[str, Meta(max_length=SHORT_CHARS)]
Reboot = Literal["never", "needed", "always"]
SETTLE_MS, SETTLE_MAX_MS = 20_000, 3_600_000
"""Time for which a service has to run after its start: the default, and the limit."""


class PatchArgs(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Has each host install its pending upgrades, in place of a command."""

    security: bool = False
    """True if only security fixes are installed."""


class Window(msgspec.Struct, frozen=True):
    """One scheduled time of a `[[patch]]` entry."""

    name: Annotated[str, Meta(max_length=64)]
    start_ms: Annotated[int, Meta(ge=0, lt=2**47)]
    left_out: Annotated[dict[ShortText, ShortText], Meta(max_length=HOSTS_MAX)] = {}
    """Names of the entry's hosts that have no turn, each with the reason."""
    missed: ShortText | None = None
    """Reason why it closed without having begun. For 0.4.0 its job is one whose time was over before any turn."""


class JobArgs(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One round of work on each of these hosts."""

    batches: Annotated[
        list[Annotated[list[HostId], Meta(min_length=1, max_length=HOSTS_MAX)]],
        Meta(min_length=1, max_length=HOSTS_MAX),
    ]
    """Ids of the hosts, in their order. Hosts of one batch work at the same time."""
    others: Annotated[list[HostId], Meta(max_length=1000)] = []
    """Ids of the other nodes that the mesh had at the start. The job goes on while more than half of all are there."""
    argv: Annotated[list[Word], Meta(max_length=4096)] = []
    """The program and its arguments; empty for none. No shell reads them."""
    timeout_ms: Annotated[int, Meta(ge=1, le=LONGEST_MS)] | None = None
    drain: bool = False
    """True if each host is drained first, and resumed at the end."""
    reboot: Reboot = "never"
    until_ms: Annotated[int, Meta(ge=0, le=2**53)]
    """Time from which no host begins any more, in Unix milliseconds."""
    settle_ms: Annotated[int, Meta(ge=0, le=SETTLE_MAX_MS)] | None = None
    """None: SETTLE_MS, and 0 on hosts of 0.3.0. That version can't read a job that has this key."""
    patch: PatchArgs | None = None

    @property
    def level(self) -> int:
        """The level that a node needs to read this job."""
        if self.patch is not None:
            return levels.PATCHING
        return levels.JOBS if self.settle_ms is None else levels.SETTLING

    @property
    def settling_ms(self) -> int:
        return SETTLE_MS if self.settle_ms is None else self.settle_ms

    @property
    def hosts(self) -> list[str]:
        return [host for batch in self.batches for host in batch]

    @property
    def verb(self) -> str:
        """Name of the command that started the job."""
        return "patch" if self.patch is not None else "run" if self.argv else "reboot"

    @property
    def has_command(self) -> bool:
        return bool(self.argv) or self.patch is not None

    def __str__(self) -> str:
        if self.patch is not None:
            return "patch --security" if self.patch.security else "patch"
        return shlex.join(self.argv)[:SHOWN_CHARS]


class JobRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names the job to pause, resume or cancel."""

    job: JobId
    skip: Annotated[list[HostId], Meta(max_length=HOSTS_MAX)] = []
    """For a resume: hosts that failed. The job goes on without them."""
    retry: Annotated[list[HostId], Meta(max_length=HOSTS_MAX)] = []
    """For a resume: hosts that failed, and begin again. 0.3.0 can't read an op that has this key."""
