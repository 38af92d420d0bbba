"""All changes of this host since the last look, also those of the time without an agent.

The last known state is in a file, so that an idle agent holds none of it in memory, and the next process finds what
changed meanwhile.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.host.changes.change import Change
from agent.host.changes.folder_tree import FolderTree
from agent.host.changes.host_parts import HostSigns, addresses, boot, disks
from agent.host.changes.package_lists import RPM_FORMAT, apk_packages, compare_packages, rpm_packages
from agent.host.changes.package_logs import Parser, dpkg_changes, pacman_changes, without_last_package
from agent.host.changes.rotated_log import read_new
from agent.host.changes.state_file import LastState, StateFile
from agent.process.event_log import wall_ms
from agent.process.host_text import host_text
from agent.process.system.os_info import host_name

FOLDERS = ("/etc", "/usr/lib/systemd/system", "/lib/systemd/system", "/usr/local/lib/systemd/system")
"""Folders whose files are watched, with all folders in them."""
USER_UNITS = "~/.config/systemd/user"
PACKAGE_LOGS: Mapping[str, Parser] = {
    "/var/log/dpkg.log": dpkg_changes,
    "/var/log/pacman.log": pacman_changes,
}
DPKG_STEPS = "/var/lib/dpkg/updates"
"""Has files while dpkg runs, and after it was interrupted."""
APK = "/lib/apk/db/installed"
RPM_FILES = tuple(
    f"{folder}/{name}"
    for folder in ("/var/lib/rpm", "/usr/lib/sysimage/rpm")
    for name in ("rpmdb.sqlite", "rpmdb.sqlite-wal", "Packages", "Packages.db")
)
RPM_TIMEOUT_S = 60.0
HISTORY_MS = 30 * 24 * 3_600_000
"""Age of the oldest changes of packages that the first look lists."""
CLOCK_STEP_MS = 1_000


class News(NamedTuple):
    """Parts of the host to look at again. `folders`: those that may have changed; None means all."""

    folders: set[str] | None
    packages: bool
    parts: bool

    def __bool__(self) -> bool:
        return self.folders != set() or self.packages or self.parts


ALL = News(None, True, True)


class HostWatch:
    """Watches one host. `agent` names the version that runs; `started_ms`: what changed earlier is no change at the first
    look of all. `file` holds the last known state."""

    def __init__(
        self, file: Path, *, agent: str, started_ms: int, folders: tuple[str, ...] = (*FOLDERS, USER_UNITS)
    ) -> None:
        self._file = StateFile(file)
        self._agent = agent
        self._started_ms = started_ms
        self._tree = FolderTree(os.path.expanduser(folder) for folder in folders)  # noqa: PTH111
        self._signs = HostSigns()
        self._package_files = self._stamp_packages()
        self._clock_ms = _clock_offset_ms()
        self._unsaved: LastState | None = None

    def close(self) -> None:
        self._signs.close()

    def news(self) -> News:
        """Returns what may have changed since the last call. Costs some system calls."""
        before, self._package_files = self._package_files, self._stamp_packages()
        return News(self._tree.changed_folders(), before != self._package_files, self._signs.changed())

    @staticmethod
    def _stamp_packages() -> list[tuple[int, int] | None]:
        found: list[tuple[int, int] | None] = []
        for path in (*PACKAGE_LOGS, DPKG_STEPS, APK, *RPM_FILES):
            try:
                status = os.stat(path)  # noqa: PTH116 - at each look
                found.append((status.st_mtime_ns, status.st_size))
            except OSError:
                found.append(None)
        return found

    def clock_step(self) -> Change | None:
        """Returns the change of the clock since the last call, if somebody set it."""
        before, self._clock_ms = self._clock_ms, _clock_offset_ms()
        step_ms = self._clock_ms - before
        if abs(step_ms) < CLOCK_STEP_MS:
            return None
        now_ms = wall_ms()
        return Change(now_ms, "clock", "clock", _clock_text(now_ms - step_ms), _clock_text(now_ms))

    def changes(self, news: News, images: Mapping[str, str]) -> list[Change]:
        """Returns what changed. `save` stores the new state, once the changes are safe. Blocks: call it in a thread."""
        last, now_ms = self._file.load(), wall_ms()
        is_first = not last.seen_ms
        time.tzset()  # somebody may have set another time zone
        found: list[Change] = []
        if news.packages:
            found += self._package_changes(last, now_ms)
        if news.folders != set():
            since_ms = self._started_ms if is_first else None
            found += self._tree.update(last.folders, news.folders, since_ms, last.seen_ms)
        if news.parts:
            found += self._part_changes(last, now_ms, is_first)
        for name, image in images.items():
            before, last.images[name] = last.images.get(name), image
            if before not in (None, image):
                found.append(Change(now_ms, "image", name, before, image))
        last.seen_ms = now_ms
        self._unsaved = last
        return sorted(
            (msgspec.structs.replace(c, at_ms=min(c.at_ms, now_ms)) for c in found), key=lambda c: c.at_ms
        )

    def save(self) -> None:
        """Stores the state of the last look. Blocks, too."""
        unsaved, self._unsaved = self._unsaved, None
        with contextlib.suppress(OSError):
            if unsaved is not None:
                self._file.save(unsaved)

    def _package_changes(self, last: LastState, now_ms: int) -> Iterator[Change]:
        since_ms = last.seen_ms or now_ms - HISTORY_MS
        for log, parse in PACKAGE_LOGS.items():
            before = last.logs.get(log)
            was_running = _dpkg_runs()
            lines, position = read_new(Path(log), before, since_ms)
            if parse is dpkg_changes:
                lines, last.open_lines = chain(last.open_lines, lines), []
                if was_running or _dpkg_runs():
                    lines = without_last_package(lines, last.open_lines)
            if position is not None:
                last.logs[log] = position
            is_continued = before is not None and position is not None and before.inode == position.inode
            yield from (c for c in parse(lines, None) if is_continued or c.at_ms >= since_ms)
        last.packages.pop("rpm", None)  # up to 0.3.0: one version of each name, which can't be compared
        for manager, read in (("apk", _read_apk), ("rpm by version", _read_rpm)):
            if (packages := read()) is not None:
                if manager in last.packages:
                    yield from compare_packages(last.packages[manager], packages, now_ms)
                last.packages[manager] = packages

    def _part_changes(self, last: LastState, now_ms: int, is_first: bool) -> Iterator[Change]:
        this_boot, up_ms = boot()
        kernel = host_text(os.uname().release)
        if last.boot != this_boot:
            yield Change(now_ms - up_ms, "boot", host_name(), None, kernel)
        if last.kernel not in ("", kernel):
            yield Change(now_ms - up_ms, "kernel", "linux", last.kernel, kernel)
        if last.agent not in ("", self._agent):
            yield Change(now_ms, "agent", "quarterdeck", last.agent, self._agent)
        last.boot, last.kernel, last.agent = this_boot, kernel, self._agent
        there = {"address": (last.addresses, addresses()), "disk": (last.disks, disks())}
        last.addresses, last.disks = (after for _, after in there.values())
        for kind, (before, after) in there.items() if not is_first else ():
            for subject in sorted(before.keys() | after.keys()):
                old, new = before.get(subject), after.get(subject)
                if old != new:
                    yield Change(now_ms, kind, subject, old, new)


def _dpkg_runs() -> bool:
    try:
        return any(name.isdecimal() for name in os.listdir(DPKG_STEPS))  # noqa: PTH208
    except OSError:
        return False


def _read_apk() -> dict[str, tuple[str, int]] | None:
    try:
        return apk_packages(host_text(Path(APK).read_bytes()).split("\n"))
    except OSError:
        return None


def _read_rpm() -> dict[str, tuple[str, int]] | None:
    if not any(map(os.path.exists, RPM_FILES)):
        return None
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        done = subprocess.run(
            ["rpm", "-qa", "--queryformat", RPM_FORMAT],
            capture_output=True,
            timeout=RPM_TIMEOUT_S,
            stdin=subprocess.DEVNULL,
        )
        if done.returncode == 0:
            return rpm_packages(host_text(done.stdout).split("\n"))
    return None


def version_text(build: str) -> str:
    """Returns the installed version and the build of this agent, as far as they are known without loading more modules."""
    for folder in filter(None, sys.path):
        for found in Path(folder).glob("quarterdeck-*.dist-info"):
            return f"{found.name.removesuffix('.dist-info').partition('-')[2]} (build {build})"
    return f"build {build}"


def _clock_offset_ms() -> int:
    """Returns the wall time of the boot; it changes when somebody sets the clock, not while the host sleeps."""
    return wall_ms() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


def _clock_text(at_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms / 1000))
