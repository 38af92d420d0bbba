"""Finds in the kernel's log which disks give errors, and which file systems it has stopped. Pure."""

from __future__ import annotations

import re
from collections import Counter

import msgspec

MARKS = (b"error, dev ", b"-fs (", b"XFS (", b"Aborting journal")
"""A record without one of these says nothing of disks."""
MINUTE_MS = 60_000
DISKS_MAX = 256
_ERROR = re.compile(
    r"(?:\w+: )?(?P<what>(?!operation not supported)[\w/ ]+ error), dev (?P<disk>\w+), sector \d+"
    r"(?: op 0x[01]:|$| flags)"
)
"""Only reading and writing count: many sound disks refuse a discard."""
_OF_FILE_SYSTEM = re.compile(r"(?:EXT[234]-fs|F2FS-fs|XFS) \((?P<device>[\w!/-]+)\): (?P<text>.*)")
_STOPS = re.compile(
    r"Remounting filesystem read-only|shut down requested|Shutting down filesystem|has been shut down"
)
_NO_JOURNAL = re.compile(r"Aborting journal on device (?P<device>\S+)-\d+\.")
"""From then on an ext4 takes no writes, but it says so only when a program tries."""
_MOUNTS = re.compile(r"mounted filesystem|unmounting filesystem|(?:Un)?[Mm]ounting .*Filesystem|Mounted with")


class DiskError(msgspec.Struct, frozen=True, array_like=True):
    """An error of reading or writing. `number` is that of its record in the log of this boot."""

    disk: str
    what: str
    at_ms: int
    number: int


class DiskLines:
    """The disk errors and stopped file systems in the kernel's log. Devices are named as in /sys/class/block."""

    def __init__(self) -> None:
        self.stopped = set[str]()
        """Devices whose file system the kernel has stopped since it was mounted."""
        self.failed_reads = Counter[str]()
        """For each device with an XFS, the errors of its metadata since it was mounted. These don't stop it."""
        self._errors: dict[str, list[DiskError]] = {}

    def errors_after(self, number: int) -> list[DiskError]:
        """Returns for each disk its last errors in two different minutes, as far as they came after that record."""
        return [each for errors in self._errors.values() for each in errors if each.number > number]

    def take(self, number: int, at_ms: int, text: str) -> None:
        if found := _ERROR.match(text):
            disk = re.sub(r"^(nvme\d+)c\d+", r"\1", found["disk"])  # one of several paths to it
            earlier = [e for e in self._errors.pop(disk, ()) if e.at_ms // MINUTE_MS != at_ms // MINUTE_MS]
            self._errors[disk] = [*earlier[-1:], DiskError(disk, found["what"], at_ms, number)]
            if len(self._errors) > DISKS_MAX:
                del self._errors[next(iter(self._errors))]
        elif found := _NO_JOURNAL.match(text):
            self.stopped.add(found["device"])
        elif found := _OF_FILE_SYSTEM.match(text):
            if _STOPS.search(found["text"]):
                self.stopped.add(found["device"])
            elif _MOUNTS.match(found["text"]):
                self.stopped.discard(found["device"])
                del self.failed_reads[found["device"]]
            elif found["text"].startswith("metadata I/O error"):
                self.failed_reads[found["device"]] += 1
