"""The request and response of the child process that reads the hardware. The response is also stored."""

from collections.abc import Sequence
from typing import Literal

import msgspec

from agent.host.disk_lines import DiskError
from agent.protocol.noisy_units import matches_any
from discovery.wording import counted

LOST_MAX = 16
NO_NEW_ERRORS = "no new errors for a week"
STOPPED = "stopped"
type HealthState = Literal["ok", "warning", "failing", "unknown"]


class Count(msgspec.Struct, frozen=True, array_like=True):
    """A hardware error counter that also tracks its recent growth.

    `grew_at_ms` is the time of the last increase, and `value - before` is the total of the latest burst of increases.
    """

    value: int
    before: int = 0
    grew_at_ms: int = 0

    def growth(self, now_ms: int, span_ms: int) -> int:
        """Returns the counter's latest increase, or 0 if it hasn't grown within the last `span_ms`."""
        is_recent = self.grew_at_ms > 0 and self.grew_at_ms > now_ms - span_ms
        return max(0, self.value - self.before) if is_recent else 0

    def advance(self, value: int, now_ms: int, span_ms: int) -> Count:
        """Returns the counter updated to `value`. Increases that are less than `span_ms` apart accumulate."""
        if value > self.value:
            return Count(value, self.before if self.growth(now_ms, span_ms) else self.value, now_ms)
        return Count(value, self.before, self.grew_at_ms) if value else Count(0)


class Device(msgspec.Struct, frozen=True, omit_defaults=True):
    """A drive, array, pool or sensor, as it was at `at_ms`. Times are Unix milliseconds."""

    kind: Literal["drive", "raid", "pool", "sensor"]
    name: str
    state: HealthState
    reason: str | None = None
    temperature: float | None = None
    model: str | None = None
    serial: str | None = None
    at_ms: int = 0
    since_ms: int = 0
    """Time at which the device was first seen in its current state."""
    faults: tuple[str, ...] = ()
    """Labels of distinct faults, such as `data lost`. A new label means that the problem got worse; see `Problem.worse`."""
    lapse: str | None = None
    """A note such as `no new errors for a week`, if earlier errors have expired without a repair."""
    first_name: str | None = None
    """The original name of an array that was renamed by a reboot."""
    read_only_at: str | None = None
    """The mount point of a btrfs file system that has become read-only."""
    is_denied: bool = False
    """True if the agent lacks the privileges to read the device's health completely."""

    def is_among(self, patterns: Sequence[str]) -> bool:
        """Returns True if a pattern matches the device's name or equals its serial number, which survives a renaming."""
        return self.serial in patterns or matches_any(self.name, patterns)


def is_sleep_reason(reason: str) -> bool:
    """Returns True if `reason` says that a drive wasn't queried so that it can sleep.

    The text is searched because a stored `Device` has no field for this.
    """
    return "sleep" in reason


def lost_members(count: int) -> tuple[str, ...]:
    """Returns cumulative labels for lost RAID disks: ("1 member lost", "2 members lost") for a count of 2.

    Each further loss adds a new label, from which alerting detects that the problem got worse.
    """
    return tuple(f"{counted(lost, 'member')} lost" for lost in range(1, min(count, LOST_MAX) + 1))


class Drive(msgspec.Struct, frozen=True, omit_defaults=True):
    """A drive's latest SMART data. Retained while the drive sleeps or can't be read, and across agent restarts."""

    name: str
    at_ms: int
    model: str | None = None
    serial: str | None = None
    passed: bool | None = None
    """The drive's overall SMART self-assessment; None if it reports none."""
    complaints: tuple[str, ...] = ()
    """Descriptions of the drive's NVMe critical warnings and failed ATA attributes."""
    counts: dict[str, Count] = {}
    """Error counters by label, such as `pending sectors`."""
    temperature: float | None = None
    wear: int | None = None
    """Percentage of the SSD's rated life that is used."""
    is_solid: bool = False
    """True if the drive reports that it is solid-state."""
    traffic: str = ""
    """The kernel's counts of sectors read and written at `at_ms`, for detecting an idle drive."""
    missed_until_ms: int = 0
    """Time until which a vanished drive stays listed; 0 if the drive is present."""
    is_needed: bool = False
    """True if the drive is in use, and no check of mounts, arrays or pools would report its loss."""


class LoggedErrors(msgspec.Struct, frozen=True, array_like=True):
    """A disk's latest I/O error in the kernel log.

    `what` is the kernel's description. `is_failing` is True after errors in two different minutes within a day.
    """

    what: str
    at_ms: int
    is_failing: bool


class KnownArray(msgspec.Struct, frozen=True, array_like=True):
    """A RAID array's earlier disk counts, which show whether it has lost a disk or was always incomplete."""

    first_name: str
    most_members: int
    """The highest number of working members seen so far."""
    whole_with: int = 0
    """The number of members when the array was last complete."""


class Past(msgspec.Struct, frozen=True, omit_defaults=True):
    """History that is carried from one hardware reading to the next, apart from the drives' SMART data."""

    counts: dict[str, Count] = {}
    """Error counters of the members of arrays and pools."""
    arrays: dict[str, KnownArray] = {}
    """The history of each RAID array, by UUID or else by name."""
    logged: dict[str, LoggedErrors] = {}
    """The latest kernel I/O error of each disk, by serial number or else by name."""
    in_use: list[str] = []
    """Names of the disks that were in use. Remembered because a failing disk may be unmounted before the next reading."""


class HardwareRequest(msgspec.Struct, frozen=True):
    """Input of a hardware reading. Arrays, pools and sensors are always read, and drives optionally."""

    drives: Literal["none", "used", "all"] = "none"
    """The drives to query. `used` skips idle rotating disks, so that they can spin down."""
    known: list[Drive] = []
    """The drives' SMART data from earlier readings."""
    busy: list[str] = []
    """The disks in `Hardware.waiting` that have just had I/O, and are therefore awake."""
    ignored: tuple[str, ...] = ()
    root: str = "/"
    """The folder with /proc, /sys and /dev."""
    past: Past = msgspec.field(default_factory=Past)
    errors: list[DiskError] = []
    """Disk errors that the kernel has logged since the drives were last read."""
    drive_types: tuple[str, ...] = ()
    clock_error_ms: int = 0
    """How far the system clock is ahead of the agent's steady time, which dates the readings."""


class Hardware(msgspec.Struct, frozen=True, omit_defaults=True):
    """The result of a hardware reading: the health of each device, and the history for the next reading."""

    devices: list[Device] = []
    known: list[Drive] = []
    """The latest SMART data of each drive."""
    waiting: list[str] = []
    """Names in /sys/block of the disks whose query is postponed until they have I/O."""
    late: list[str] = []
    """The device kinds, other than drives, whose reading timed out."""
    past: Past = msgspec.field(default_factory=Past)
    log_read: tuple[str, int] = ("", -1)
    """The (id of the log, sequence number) of the last kernel log record that `past` includes."""
