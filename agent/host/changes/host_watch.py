"""All changes of this host since the last look, also those of the time without an agent.

The last known state is in a file, so that an idle agent holds none of it in memory, and the next process finds what
changed meanwhile.
"""

from __future__ import annotations

import contextlib
import gzip
import os
import subprocess
import sys
import time
import zlib
from collections.abc import Iterator, Mapping
from io import BytesIO
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.host.changes.change import Change
from agent.host.changes.folder_tree import Folders, FolderTree
from agent.host.changes.host_parts import HostSigns, addresses, boot, disks
from agent.host.changes.package_lists import RPM_FORMAT, apk_packages, compare_packages, rpm_packages
from agent.host.changes.package_logs import Parser, dpkg_changes, pacman_changes, without_last_package
from agent.process.event_log import wall_ms
from agent.process.home import write_private
from agent.process.host_text import host_text
from agent.process.system.inotify import FileWatcher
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
PACKAGE_FOLDERS = (
    "/var/lib/dpkg",
    DPKG_STEPS,
    "/var/lib/pacman",
    "/lib/apk/db",
    "/var/lib/rpm",
    "/usr/lib/sysimage/rpm",
)
"""One of these changes whenever a package does."""
RPM_TIMEOUT_S = 60.0
HISTORY_MS = 30 * 24 * 3_600_000
"""Age of the oldest changes of packages that the first look lists."""
CLOCK_STEP_MS = 1_000
RECENT_SHARE = 0.25
"""Size of the recent changes, as a share of the whole state, from which that is written again."""
GONE = b""
LINES_BYTES_MAX = 16 << 20
"""Maximum that is read of one file; of a longer one the end."""


class Position(msgspec.Struct, frozen=True, array_like=True):
    """End of what was read: the file, by its inode, and the number of bytes."""

    inode: int
    offset: int


def read_new(path: Path, position: Position | None, since_ms: int) -> tuple[Iterator[str], Position | None]:
    """Returns the lines after a position, oldest first, and the new position. Where the file of that position is gone, or
    without one, all files are read that were written after `since_ms`: then the caller drops the lines that it knows."""
    try:
        status = path.stat()
    except OSError:
        return iter(()), position
    same = position is not None and position.inode == status.st_ino and position.offset <= status.st_size
    older: list[Iterator[str]] = []
    for file in () if same else _rotated(path, since_ms):
        if position is not None and file.stat().st_ino == position.inode:
            older = [_lines(_read(file, position.offset)[1])]  # the files before this one were read
        else:
            older.append(_lines(_read(file, 0)[1]))
    start, data = _read(path, position.offset if same and position is not None else 0)
    return chain(*older, _lines(data)), Position(status.st_ino, start + data.rfind(b"\n") + 1)


def _rotated(path: Path, since_ms: int) -> Iterator[Path]:
    """Yields the rotated files that were written after `since_ms`, the oldest first."""
    found = []
    for file in path.parent.glob(f"{path.name}[.-]*"):
        try:
            found.append((file.stat().st_mtime_ns, file))
        except OSError:
            continue
    yield from (file for at_ns, file in sorted(found) if at_ns // 1_000_000 >= since_ms)


def _read(path: Path, offset: int) -> tuple[int, bytes]:
    """Returns the bytes from an offset on, at most the last LINES_BYTES_MAX, and where they begin. Returns none if the file
    can't be read."""
    try:
        if path.suffix == ".gz":
            with gzip.open(path) as packed:
                return 0, packed.read(LINES_BYTES_MAX)
        with path.open("rb") as plain:
            start = max(offset, os.fstat(plain.fileno()).st_size - LINES_BYTES_MAX)
            plain.seek(start)
            return start, plain.read(LINES_BYTES_MAX)
    except (OSError, EOFError, zlib.error):
        return offset, b""


def _lines(data: bytes) -> Iterator[str]:
    """Yields the complete lines. A list of all would take more memory than everything else here."""
    for line in BytesIO(data):
        if line.endswith(b"\n"):
            yield host_text(line[:-1])


class LastState(msgspec.Struct):
    """State of the host at the last look."""

    agent: str = ""
    boot: str = ""
    kernel: str = ""
    folders: Folders = msgspec.field(default_factory=dict)
    addresses: dict[str, str] = msgspec.field(default_factory=dict)
    disks: dict[str, str] = msgspec.field(default_factory=dict)
    images: dict[str, str] = msgspec.field(default_factory=dict)
    logs: dict[str, Position] = msgspec.field(default_factory=dict)
    packages: dict[str, dict[str, tuple[str, int]]] = msgspec.field(default_factory=dict)
    """Installed packages of a manager without a log."""
    seen_ms: int = 0
    """Time of the last look that found something new."""
    open_lines: list[str] = msgspec.field(default_factory=list)
    """Lines of dpkg.log that were read, about the package that dpkg was working on."""


class _Recent(msgspec.Struct):
    """A later state. It has only the folders that differ from the whole state, and no packages."""

    after_ms: int
    """`seen_ms` of the whole state that it follows. Version 0.3.0 writes that one alone."""
    state: LastState


class StateFile:
    """The state in `path`, and what has changed since in a second file: a large /etc takes a megabyte, and some programs
    change a file there every minute. All methods block."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._recent_path = path.with_name(f"{path.name}.recent")

    def load(self) -> LastState:
        """Returns the stored state; an empty one if there is none."""
        whole = self._whole()
        try:
            recent = msgspec.msgpack.decode(self._recent_path.read_bytes(), type=_Recent)
        except (OSError, msgspec.MsgspecError):
            return whole
        if not whole.seen_ms or recent.after_ms != whole.seen_ms:
            return whole
        folders = {
            key: files for key, files in (whole.folders | recent.state.folders).items() if files != GONE
        }
        return msgspec.structs.replace(recent.state, folders=folders, packages=whole.packages)

    def save(self, state: LastState) -> None:
        """Stores a state, unless only its time is new. OSError."""
        stored = self.load()
        if stored.seen_ms and stored == msgspec.structs.replace(state, seen_ms=stored.seen_ms):
            return
        whole = self._whole()
        folders = {
            key: state.folders.get(key, GONE)
            for key in whole.folders.keys() | state.folders.keys()
            if whole.folders.get(key) != state.folders.get(key)
        }
        later = msgspec.structs.replace(state, folders=folders, packages={})
        recent, everything = map(msgspec.msgpack.encode, (_Recent(whole.seen_ms, later), state))
        same_base = whole.seen_ms and (whole.agent, whole.packages) == (state.agent, state.packages)
        if same_base and len(recent) < RECENT_SHARE * len(everything):
            write_private(self._recent_path, recent)
        else:
            write_private(self._path, everything)
            self._recent_path.unlink(missing_ok=True)

    def _whole(self) -> LastState:
        try:
            return msgspec.msgpack.decode(self._path.read_bytes(), type=LastState)
        except (OSError, msgspec.MsgspecError):
            return LastState()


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
        self._hints = FileWatcher()
        """Watches the folders of package managers, and those in which a missing root would appear."""
        self._has_hints = self._parts_changed = False
        self._clock_ms = _clock_offset_ms()
        self._unsaved: LastState | None = None

    def close(self) -> None:
        self._signs.close()

    def left_out(self) -> list[str]:
        """Returns a sentence for each limit beyond which changes of files aren't noted."""
        return self._tree.left_out()

    def news(self) -> News:
        """Returns what may have changed since the last call. Costs some system calls."""
        self._renew_hints()
        before, self._package_files = self._package_files, self._stamp_packages()
        parts, self._parts_changed = self._signs.changed() or self._parts_changed, False
        return News(self._tree.changed_folders(), before != self._package_files, parts)

    def may_have_news(self) -> bool:
        """Returns False if the kernel has told of nothing since the last look. Touches no file system that can hang."""
        self._parts_changed |= self._signs.changed()
        has_stepped = abs(_clock_offset_ms() - self._clock_ms) >= CLOCK_STEP_MS
        return (
            not self._has_hints
            or self._parts_changed
            or has_stepped
            or self._hints.has_news()
            or self._tree.has_news()
        )

    def _renew_hints(self) -> None:
        """A hint counts for two looks, as a package manager may write its log later."""
        if (had_hint := self._hints.has_changed()) or not self._has_hints:
            nearest = (next(filter(Path.is_dir, Path(root).parents)) for root in self._tree.missing_roots)
            folders = [*filter(os.path.isdir, PACKAGE_FOLDERS), *map(str, nearest)]
            self._has_hints = self._hints.watch(folders) and not had_hint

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
