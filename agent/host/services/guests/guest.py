"""Data model of a guest, and the interface that each hypervisor's backend implements."""

from collections.abc import Collection, Mapping, Sequence
from typing import Literal, Protocol, runtime_checkable

import msgspec

type GuestType = Literal["vm", "container"]
type GuestState = Literal["running", "paused", "stopped", "failed"]
"""`failed` is for an error state of the hypervisor, such as a pause after an I/O error. A crashed guest is `stopped`."""
type StopCause = Literal["requested", "crashed", "unclear"]
"""
- `requested`: stopped, hibernated or migrated through the hypervisor.
- `crashed`: crashed, was killed, or failed to start.
- `unclear`: either crashed, or shut itself down without a request to the hypervisor.
"""
MAYBE_REQUESTED = "a crash can't be told from a shutdown inside the guest or a requested stop"
"""End of the reason for an `unclear` stop if a request would have left no evidence either."""
REQUEST_VALID_S = 300.0
"""Time within which a guest must stop for an unconfirmed stop request to count as the cause."""


class Stop(msgspec.Struct, frozen=True):
    """Evidence of how a guest's latest run ended."""

    cause: StopCause
    at_ms: int | None = None
    """Unix time of the stop, if known. A stop before the host's boot doesn't explain why the guest hasn't started."""
    reason: str = ""
    """Replaces the default text for `cause`, for example with `stopped by root@pam`."""
    run_started_ms: int | None = None
    """For an `unclear` stop: Unix time at which the hypervisor logged the start of the run."""


class Guest(msgspec.Struct, frozen=True, kw_only=True):
    """Virtual machine or system container, as its hypervisor's files and the kernel describe it."""

    id: str
    """Identifier that is unique within the hypervisor. Names need not be unique."""
    name: str
    type: GuestType
    state: GuestState
    reason: str = ""
    """Explanation of the state `failed`, or of why a stopped guest can't start."""
    autostart: bool = False
    """True if the guest starts at boot, or if a high-availability manager wants it to run."""
    may_be_restored: bool = True
    """False if the guest ceases to exist when it stops, or if a high-availability manager decides where it runs."""
    start_delay_ms: int = 0
    """Pause that the hypervisor makes at boot after starting this guest, before starting the next."""
    started_s: float | None = None
    """Start of the current run on CLOCK_BOOTTIME. Negative if the guest ran on another host before this one booted."""
    stop: Stop | None = None
    """For a stopped guest: how its latest run ended. None counts as `unclear` if the guest ran since the boot."""
    busy: str = ""
    """Operation in progress, such as `backup`. A busy guest raises no alert for up to a day."""
    busy_since_ms: int | None = None
    """Unix time at which the guest became busy. By default, the time at which the agent noticed."""
    moved_to: str = ""
    """Host to which the guest has migrated. Such a guest has no row on this host."""
    pid: int | None = None
    unit: str = ""
    """systemd unit that may run this guest alone, such as `pve-container@101.service`."""
    cgroup: str = ""
    """Control group, as `guest_cgroup` returns it: `qemu.slice/100.scope`, `lxc/101` or `lxc.payload.web`."""
    cpu: float | None = None
    """Share of the host's processors, 0 to 1. By default, measured from the processes of `cgroup` and `pid`."""
    mem_bytes: int | None = None


class Backup(msgspec.Struct, frozen=True):
    """Backup task that has ended. An aborted task has neither succeeded nor failed."""

    id: str
    guest_id: str
    """Empty if the task concerned several guests."""
    has_succeeded: bool
    saved: Collection[str]
    """Ids of the guests that the task has backed up."""
    failed: Mapping[str, str]
    """Error for each guest whose backup has failed. The key is `guest_id` if the task failed as a whole."""


@runtime_checkable
class BackupLog(Protocol):
    """Interface of a `Hypervisor` that makes its own backups."""

    def guest_ids(self) -> Collection[str]:
        """Returns the ids of this host's guests and templates at the last read."""

    def backups_after(self, last_id: str | None) -> Sequence[Backup]:
        """Returns the backups that ended after `last_id`, oldest first; for None, only the latest. Does blocking I/O."""


class Hypervisor(Protocol):
    """Backend that reads the guests of one hypervisor. `hypervisors.py` lists the implementations.

    The constructor takes the root of the file system as a `Path`, and does no I/O.
    """

    gap: str
    """Message about the data that the last successful read lacked, such as stale metrics; normally empty."""

    def read(self) -> Sequence[Guest]:
        """Returns this host's guests, without templates. An omitted guest counts as deleted.

        Does blocking I/O, in one thread at a time. It is called every ten seconds, so unchanged files must not be parsed
        again. Raises OSError if a file is unreadable, or Unreachable with a complete message if the data is stale or
        invalid. The guests then keep their last state, and the hypervisor is reported as unreadable.
        """

    def commands(self, verb: str, guest: Guest) -> list[list[str]]:
        """Returns the command lines that `start`, cleanly `stop`, or `restart` a guest, to be run in order."""
