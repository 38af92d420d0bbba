"""Parses kernel log messages for disk I/O errors and for file systems that the kernel has shut down. Pure."""

import re
from collections import Counter

import msgspec

from discovery.time_units import MINUTE_MS

DISK_KEYWORDS = (b"error, dev ", b"-fs (", b"XFS (", b"Aborting journal")
"""Substrings for a quick filter: every relevant kernel log record contains one of them."""
DISKS_MAX = 256
_IO_ERROR = re.compile(
    r"(?:\w+: )?(?P<what>(?!operation not supported)[\w/ ]+ error), dev (?P<disk>\w+), sector \d+"
    r"(?: op 0x[01]:|$| flags)"
)
"""Matches failed reads and writes only, because many healthy disks reject discard requests."""
_FILE_SYSTEM_MESSAGE = re.compile(r"(?:EXT[234]-fs|F2FS-fs|XFS) \((?P<device>[\w!/-]+)\): (?P<text>.*)")
_SHUTDOWN = re.compile(
    r"Remounting filesystem read-only|shut down requested|Shutting down filesystem|has been shut down"
)
_JOURNAL_ABORTED = re.compile(r"Aborting journal on device (?P<device>\S+)-\d+\.")
"""Matches an aborted ext4 journal. The file system then rejects writes, but logs that only at the next attempt."""
_MOUNT_OR_UNMOUNT = re.compile(
    r"mounted filesystem|unmounting filesystem|(?:Un)?[Mm]ounting .*Filesystem|Mounted with"
)


class DiskError(msgspec.Struct, frozen=True, array_like=True):
    """A failed read or write that the kernel logged."""

    disk: str
    what: str
    """The kernel's description, such as `I/O error`."""
    at_ms: int
    number: int
    """Sequence number of the log record within this boot."""


class DiskLines:
    """The disk errors and stopped file systems in the kernel's log. Devices are named as in /sys/class/block."""

    def __init__(self) -> None:
        self.stopped = set[str]()
        """Devices whose file system the kernel has shut down or made read-only since the last mount."""
        self.failed_reads = Counter[str]()
        """Number of XFS metadata I/O errors since the last mount, by device. XFS keeps running after such errors."""
        self.is_from_journal = False
        """True if the messages come from the journal. Their numbers then can't be compared with those of /dev/kmsg."""
        self._errors: dict[str, list[DiskError]] = {}

    def errors_after(self, number: int) -> list[DiskError]:
        """Returns the disk errors whose sequence number in the kernel log is greater than `number`.

        At most two errors per disk are retained: the latest ones that occurred in different minutes.
        """
        return [each for errors in self._errors.values() for each in errors if each.number > number]

    def add_line(self, number: int, at_ms: int, text: str) -> None:
        """Updates the errors and stopped devices from one kernel message. `number` is its sequence number."""
        if match := _IO_ERROR.match(text):
            # With NVMe multipath, nvme0c1n1 is one of several paths to nvme0n1.
            disk = re.sub(r"^(nvme\d+)c\d+", r"\1", match["disk"])
            self._add_error(DiskError(disk, match["what"], at_ms, number))
        elif match := _JOURNAL_ABORTED.match(text):
            self.stopped.add(match["device"])
        elif match := _FILE_SYSTEM_MESSAGE.match(text):
            device = match["device"]
            message = match["text"]
            if _SHUTDOWN.search(message):
                self.stopped.add(device)
            elif _MOUNT_OR_UNMOUNT.match(message):
                self.stopped.discard(device)
                del self.failed_reads[device]
            elif message.startswith("metadata I/O error"):
                self.failed_reads[device] += 1

    def _add_error(self, error: DiskError) -> None:
        minute = error.at_ms // MINUTE_MS
        # Reinserting the disk keeps the dict ordered by last error, so the oldest entry is evicted first.
        earlier = [each for each in self._errors.pop(error.disk, ()) if each.at_ms // MINUTE_MS != minute]
        self._errors[error.disk] = [*earlier[-1:], error]
        if len(self._errors) > DISKS_MAX:
            del self._errors[next(iter(self._errors))]
