"""Prints, as JSON, what the kernel and the programs of a host show of its storage. It runs on the test machine, with nothing
but Python's own library. `tests/agent/host/recorded_host.py` reads it."""

import contextlib
import json
import os
import re
import subprocess
import sys
from pathlib import Path

DISKS = ("sys/block/[sv]d*", "sys/block/dm-*", "sys/block/md*")
OF_DISK = (
    "dev removable */partition */dev queue/rotational device/model device/vendor device/state dm/name dm/uuid"
)
OF_ARRAY = "md/uuid md/dev-*/state md/dev-*/errors md/dev-*/slot"
FILES = (
    *(f"{disk}/{name}" for disk in DISKS for name in f"{OF_DISK} {OF_ARRAY}".split()),
    *("etc/fstab", "etc/zfs/zpool.cache", "proc/self/mountinfo", "proc/mdstat", "proc/swaps"),
    *("proc/sys/kernel/random/boot_id", "proc/fs/ext4/*/options", "proc/spl/kstat/zfs/*/state"),
    *("sys/fs/ext4/*/errors_count", "sys/fs/ext4/*/journal_task"),
    *("sys/fs/btrfs/*/label", "sys/fs/btrfs/*/devinfo/*/missing", "sys/fs/btrfs/*/devinfo/*/error_stats"),
    "run/udev/data/b8:*",
)
NAMES = (
    *(f"{disk}/{name}" for disk in DISKS for name in ("holders/*", "slaves/*")),
    *(
        "sys/fs/btrfs/*/devices/*",
        "sys/class/block/[sv]d*",
        "dev/[sv]d*",
        "dev/dm-*",
        "dev/mapper/*",
        "dev/zfs",
    ),
)
"""Of these it only matters whether they are there, and whether they lead somewhere."""
PROGRAMS = (
    "dmsetup status --noflush",
    "zpool status -p",
    "zfs list -Hp -o name,used,available,referenced,quota,refquota",
)
SCAN, ASK_DRIVE = "smartctl --scan --json=c", "smartctl --json=c -n standby -i -H -A -l error"
OF_STORAGE = re.compile(
    r"error(?! -2$)|Aborting journal|-fs |XFS \(|BTRFS|md/raid|device-mapper: (thin|raid)"
)
LINES_OF_A_KIND = 3


def matches(patterns: tuple[str, ...]) -> list[Path]:
    return sorted(path for pattern in patterns for path in Path().glob(pattern))


def files() -> dict[str, str]:
    found = {}
    for path in matches(FILES):
        with contextlib.suppress(OSError):
            lines = path.read_bytes().decode("latin-1").splitlines(keepends=True)
            if path.parts[0] == "run":
                lines = [line for line in lines if re.match("E:ID_(SERIAL_SHORT|FS_TYPE|FS_LABEL)=", line)]
            elif path.name == "mountinfo":
                lines = [
                    line for line in lines if not re.match(r"/(sys|proc|dev|run|tmp)\b", line.split()[4])
                ]
            elif path.name == "options":
                lines = [line for line in lines if line.startswith(("errors=", "rw", "ro"))]
            found[str(path)] = "".join(lines)
    return found | {str(path): "" for path in matches(NAMES) if path.exists()}


def links() -> dict[str, str]:
    broken = {str(path): "nowhere" for path in matches(NAMES) if not path.exists()}
    return broken | {str(path): path.readlink().name for path in matches(("sys/dev/block/*",))}


def programs(lines: tuple[str, ...]) -> dict[str, str]:
    found = {}
    for line in lines:
        with contextlib.suppress(FileNotFoundError):
            found[line] = subprocess.run(line.split(), capture_output=True, text=True, timeout=60).stdout
    return found


def spaces(table: str) -> dict[str, list[int]]:
    """Returns for each mount the figures of statvfs, and the error of stat."""
    found = {}
    for path in (line.split()[4] for line in table.splitlines()):
        disk, error = os.statvfs(path), 0
        try:
            Path(path).stat()
        except OSError as why:
            error = why.errno or 0
        figures = disk.f_frsize, disk.f_blocks, disk.f_bfree, disk.f_bavail, disk.f_files, disk.f_ffree
        found[path] = [*figures, disk.f_fsid, error]
    return found


def kernel_log() -> list[str]:
    """Returns the records about storage. Of those that differ only in figures, the first of each minute are enough."""
    log, found, seen = os.open("dev/kmsg", os.O_RDONLY | os.O_NONBLOCK), [], list[object]()
    with contextlib.suppress(BlockingIOError):
        while record := os.read(log, 8192).decode().partition("\n")[0]:
            kind = int(record.split(",")[2]) // 60_000_000, re.sub(r"\d+", "", record)
            if OF_STORAGE.search(record) and seen.count(kind) < LINES_OF_A_KIND:
                found.append(record)
                seen.append(kind)
    return found


if __name__ == "__main__":
    os.chdir("/")
    shown = files()
    smart = (SCAN, f"{ASK_DRIVE} {Path('dev/drive-a').resolve()}") if "smart" in sys.argv else ()
    record = {
        "kernel": os.uname().release,
        "up_s": round(float(Path("proc/uptime").read_text().split()[0])),
        "files": shown,
        "links": links(),
        "programs": programs(PROGRAMS + smart),
        "spaces": spaces(shown["proc/self/mountinfo"]),
        "log": kernel_log(),
    }
    json.dump(record, sys.stdout)
