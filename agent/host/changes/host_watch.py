"""Detects changes to this host since the previous scan, including those made while no agent was running.

The previous state is stored in a file, so it survives a restart and uses no memory in an idle agent.
"""

import gzip
import logging
import os
import subprocess
import sys
import time
import zlib
from collections.abc import Collection, Iterator, Mapping
from io import BytesIO
from itertools import chain
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.host.changes.change import Change
from agent.host.changes.folder_tree import Folders, FolderTree
from agent.host.changes.host_parts import InventoryWatch, addresses, boot, disks, is_same_boot
from agent.host.changes.package_lists import RPM_FORMAT, apk_packages, compare_packages, rpm_packages
from agent.host.changes.package_logs import Parser, dpkg_changes, pacman_changes, without_last_package
from agent.host.changes.single_files import SingleFiles, States
from agent.migrations.host_state import upgrade_host_state
from agent.migrations.rewrite import MALFORMED
from agent.system.files.inotify import FileWatcher
from agent.system.home import write_private
from agent.system.platform.os_info import host_name
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.text import os_text
from discovery.time_units import DAY_MS

logger = logging.getLogger(__name__)


FOLDERS = ("/etc", "/usr/lib/systemd/system", "/lib/systemd/system", "/usr/local/lib/systemd/system")
"""Folders that are watched recursively."""
USER_UNITS = "~/.config/systemd/user"
PACKAGE_LOGS: Mapping[str, Parser] = {
    "/var/log/dpkg.log": dpkg_changes,
    "/var/log/pacman.log": pacman_changes,
}
DPKG_UPDATES = "/var/lib/dpkg/updates"
"""Folder that contains numbered files while dpkg runs, or after dpkg was interrupted."""
APK = "/lib/apk/db/installed"
RPM_FILES = tuple(
    f"{folder}/{name}"
    for folder in ("/var/lib/rpm", "/usr/lib/sysimage/rpm")
    for name in ("rpmdb.sqlite", "rpmdb.sqlite-wal", "Packages", "Packages.db")
)
PACKAGE_FOLDERS = (
    "/var/lib/dpkg",
    DPKG_UPDATES,
    "/var/lib/pacman",
    "/lib/apk/db",
    "/var/lib/rpm",
    "/usr/lib/sysimage/rpm",
)
"""Package database folders. Any package change modifies at least one of them."""
RPM_TIMEOUT_S = 60.0
HISTORY_MS = 30 * DAY_MS
"""Maximum age of the package changes that the very first scan imports from logs."""
CLOCK_STEP_MS = 1_000
DELTA_MAX_FRACTION = 0.25
"""The full state is rewritten once the delta file reaches this fraction of its size."""
GONE = b""
"""Marks a deleted folder in the delta file."""
LINES_BYTES_MAX = 16 << 20
"""Maximum number of bytes read from one log file. Only the end of a longer file is read."""


class Position(msgspec.Struct, frozen=True, array_like=True):
    """The read position in a log file. The inode identifies the file after a rotation."""

    inode: int
    offset: int


def read_new(path: Path, position: Position | None, since_ms: int) -> tuple[Iterator[str], Position | None]:
    """Returns (the log lines after `position`, the new position), following log rotation. Lines are oldest first.

    If `position` is None or its file is gone, all rotated files modified since `since_ms` are read. The caller must
    then drop the lines that it has already processed.
    """
    try:
        status = path.stat()
    except OSError:
        return iter(()), position

    offset = 0
    older: list[Iterator[str]] = []
    if position is not None and position.inode == status.st_ino and position.offset <= status.st_size:
        offset = position.offset
    else:
        for file in _rotated_files(path, since_ms):
            if position is not None and file.stat().st_ino == position.inode:
                older.clear()  # The files before this one have already been read.
                _, data = _read(file, position.offset)
            else:
                _, data = _read(file, 0)
            older.append(_lines(data))

    start, data = _read(path, offset)
    return chain(*older, _lines(data)), Position(status.st_ino, start + data.rfind(b"\n") + 1)


def _rotated_files(path: Path, since_ms: int) -> Iterator[Path]:
    """Yields the rotated files that were written after `since_ms`, the oldest first."""
    dated_files = []
    for file in path.parent.glob(f"{path.name}[.-]*"):
        try:
            dated_files.append((file.stat().st_mtime_ns, file))
        except OSError:
            continue
    yield from (file for at_ns, file in sorted(dated_files) if at_ns // 1_000_000 >= since_ms)


def _read(path: Path, offset: int) -> tuple[int, bytes]:
    """Returns (start offset, data) for a file from `offset` on, up to LINES_BYTES_MAX. The data is empty on error."""
    try:
        if path.suffix == ".gz":
            with gzip.open(path) as packed:
                return 0, packed.read(LINES_BYTES_MAX)
        with path.open("rb") as plain:
            start = max(offset, os.fstat(plain.fileno()).st_size - LINES_BYTES_MAX)
            plain.seek(start)
            return start, plain.read(LINES_BYTES_MAX)
    except (OSError, EOFError, zlib.error) as error:
        logger.debug("reading a package log failed: %s", type(error).__name__)
        return offset, b""


def _lines(data: bytes) -> Iterator[str]:
    """Yields the newline-terminated lines one by one, because a list of them would use too much memory."""
    for line in BytesIO(data):
        if line.endswith(b"\n"):
            yield line[:-1].decode(errors="backslashreplace")


class LastState(msgspec.Struct):
    """Snapshot of the host at the previous scan, against which changes are detected."""

    agent: str = ""
    boot: str = ""
    kernel: str = ""
    folders: Folders = msgspec.field(default_factory=dict)
    addresses: dict[str, str] = msgspec.field(default_factory=dict)
    disks: dict[str, str] = msgspec.field(default_factory=dict)
    images: dict[str, str] = msgspec.field(default_factory=dict)
    logs: dict[str, Position] = msgspec.field(default_factory=dict)
    packages: dict[str, dict[str, tuple[str, int]]] = msgspec.field(default_factory=dict)
    """Installed packages by package manager, for apk and rpm, which have no reliable log."""
    seen_ms: int = 0
    """Time of the last scan that found a change."""
    open_lines: list[str] = msgspec.field(default_factory=list)
    """Lines of dpkg.log that are deferred to the next scan, because dpkg was still working on their package."""
    uid: int = 0
    """The user who scanned the folders."""
    private_folders: list[str] = msgspec.field(default_factory=list)
    """The folders that this user couldn't list."""
    files: States = msgspec.field(default_factory=dict)
    """The files that `SingleFiles` watches."""


class _Delta(msgspec.Struct):
    """An incremental snapshot: only the folders that differ from the full snapshot, and no packages."""

    after_ms: int
    """The `seen_ms` of the full snapshot that this delta applies to."""
    state: LastState


class StateFile:
    """Stores the host's state as a full snapshot in `path`, plus a small delta file. Does blocking I/O.

    The delta saves disk writes: the snapshot of a large /etc takes a megabyte, and some programs change a file there
    every minute.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._delta_path = path.with_name(f"{path.name}.recent")

    def load(self) -> LastState:
        """Returns the stored state; an empty one if there is none."""
        base = self._load_base()
        try:
            delta = msgspec.msgpack.decode(self._delta_path.read_bytes(), type=_Delta)
        except OSError, msgspec.MsgspecError:
            return base
        if not base.seen_ms or delta.after_ms != base.seen_ms:
            logger.debug("ignoring a delta of the host state that belongs to another snapshot")
            return base
        folders = {key: files for key, files in (base.folders | delta.state.folders).items() if files != GONE}
        return msgspec.structs.replace(delta.state, folders=folders, packages=base.packages)

    def save(self, state: LastState) -> None:
        """Stores a state, unless only `seen_ms` has changed. Raises OSError if the write fails."""
        stored = self.load()
        if stored.seen_ms and stored == msgspec.structs.replace(state, seen_ms=stored.seen_ms):
            return

        base = self._load_base()
        folders = {
            key: state.folders.get(key, GONE)
            for key in base.folders.keys() | state.folders.keys()
            if base.folders.get(key) != state.folders.get(key)
        }
        delta_state = msgspec.structs.replace(state, folders=folders, packages={})
        delta = msgspec.msgpack.encode(_Delta(base.seen_ms, delta_state))
        full = msgspec.msgpack.encode(state)

        same_base = base.seen_ms and (base.agent, base.packages) == (state.agent, state.packages)
        if same_base and len(delta) < DELTA_MAX_FRACTION * len(full):
            write_private(self._delta_path, delta)
        else:
            write_private(self._path, full)
            self._delta_path.unlink(missing_ok=True)

    def _load_base(self) -> LastState:
        try:
            state = msgspec.msgpack.decode(self._path.read_bytes())
            upgrade_host_state(state)
            return msgspec.convert(state, LastState)
        except (OSError, msgspec.MsgspecError, *MALFORMED) as error:
            logger.debug("no usable host state (%s), starting with an empty one", type(error).__name__)
            return LastState()


class ScanScope(NamedTuple):
    """Specifies what to rescan on the host. Falsy if nothing needs a rescan."""

    folders: set[str] | None
    """Folders that may have changed; None for all folders."""
    packages: bool
    inventory: bool
    """True to check the boot, kernel, agent version, addresses and disks."""
    files: bool = False
    """True if one of the single files has changed. Every scan checks them."""

    def __bool__(self) -> bool:
        return self.folders != set() or self.packages or self.inventory or self.files


FULL_SCAN = ScanScope(folders=None, packages=True, inventory=True)


class HostWatch:
    """Detects changes to this host by comparing it with the snapshot in `file`.

    `agent` is the running agent's version. The very first scan ignores files that changed before `started_ms`.
    """

    def __init__(
        self, file: Path, *, agent: str, started_ms: int, folders: tuple[str, ...] = (*FOLDERS, USER_UNITS)
    ) -> None:
        self._file = StateFile(file)
        self._agent = agent
        self._started_ms = started_ms
        self._tree = FolderTree(os.path.expanduser(folder) for folder in folders)  # noqa: PTH111
        self._files = SingleFiles(self._tree)
        self._inventory_watch = InventoryWatch()
        self._package_stamps = self._stamp_packages()
        self._package_watcher = FileWatcher()
        """Watches the package databases, and the parents of watched folders that don't exist yet."""
        self._can_trust_watcher = self._inventory_changed = False
        self._clock_ms = _clock_offset_ms()
        self._unsaved: LastState | None = None

    def close(self) -> None:
        self._inventory_watch.close()

    def limit_warnings(self) -> list[str]:
        """Returns a warning for each exceeded limit that leaves files untracked."""
        return self._tree.limit_warnings()

    def private_folders(self) -> list[str]:
        """Returns the folders whose changes go unnoticed, because the agent may not list them."""
        return sorted(map(os_text, self._tree.private_folders))

    def poll(self) -> ScanScope:
        """Returns the parts of the host that may have changed since the previous call. Does brief blocking I/O."""
        self._renew_watches()
        before = self._package_stamps
        self._package_stamps = self._stamp_packages()
        inventory = self._inventory_watch.changed() or self._inventory_changed
        self._inventory_changed = False
        packages = before != self._package_stamps
        return ScanScope(self._tree.changed_folders(), packages, inventory, self._files.has_changed())

    def may_have_changed(self) -> bool:
        """Returns True if the host may have changed since the last poll, going by inotify and other kernel events.

        Accesses no file system that can hang.
        """
        self._inventory_changed |= self._inventory_watch.changed()
        has_stepped = abs(_clock_offset_ms() - self._clock_ms) >= CLOCK_STEP_MS
        return (
            not self._can_trust_watcher
            or self._inventory_changed
            or has_stepped
            or self._package_watcher.has_pending_events()
            or self._tree.may_have_changed()
            or self._files.may_have_changed()
        )

    def _renew_watches(self) -> None:
        """Renews the inotify watches on the package managers' folders, and on the parents of missing root folders.

        After an inotify event, this also forces one extra poll, because a package manager may write its log late.
        """
        had_event = self._package_watcher.has_changed()
        if had_event or not self._can_trust_watcher:
            existing_parents = (
                next(filter(_is_listable, Path(root).parents)) for root in self._tree.missing_roots
            )
            folders = [*filter(os.path.isdir, PACKAGE_FOLDERS), *map(str, existing_parents)]
            self._can_trust_watcher = self._package_watcher.watch(folders) and not had_event

    @staticmethod
    def _stamp_packages() -> list[tuple[int, int] | None]:
        """Returns (mtime, size) of each package log and database, or None for a missing file."""
        stamps: list[tuple[int, int] | None] = []
        for path in (*PACKAGE_LOGS, DPKG_UPDATES, APK, *RPM_FILES):
            try:
                status = os.stat(path)  # noqa: PTH116 - at each poll
                stamps.append((status.st_mtime_ns, status.st_size))
            except OSError:
                stamps.append(None)
        return stamps

    def clock_step(self) -> Change | None:
        """Returns a change if the system clock was stepped since the previous call, or else None."""
        before = self._clock_ms
        self._clock_ms = _clock_offset_ms()
        step_ms = self._clock_ms - before
        if abs(step_ms) < CLOCK_STEP_MS:
            return None
        now_ms = wall_ms()
        return Change(now_ms, "clock", "clock", _clock_text(now_ms - step_ms), _clock_text(now_ms))

    def changes(
        self, scope: ScanScope, images: Mapping[str, str], compose_files: Collection[str] = ()
    ) -> list[Change]:
        """Scans the parts of the host in `scope`, and returns the changes, oldest first. Does blocking I/O.

        Call `save` once the changes have been recorded.
        """
        last = self._file.load()
        now_ms = wall_ms()
        is_first = not last.seen_ms
        time.tzset()  # The host's time zone may have changed.

        changes = self._files.update(last.files, compose_files, last.seen_ms)
        if scope.packages:
            changes += self._package_changes(last, now_ms)
        if scope.folders != set():
            changes += self._file_changes(last, scope.folders)
        if scope.inventory:
            changes += self._inventory_changes(last, now_ms, is_first)
        for name, image in images.items():
            before = last.images.get(name)
            last.images[name] = image
            if before not in (None, image):
                changes.append(Change(now_ms, "image", name, before, image))

        last.seen_ms = now_ms
        self._unsaved = last
        clamped = (msgspec.structs.replace(change, at_ms=min(change.at_ms, now_ms)) for change in changes)
        return sorted(clamped, key=lambda change: change.at_ms)

    def save(self) -> None:
        """Writes the snapshot from the last call of `changes` to disk. Does blocking I/O."""
        unsaved = self._unsaved
        self._unsaved = None
        with log_and_ignore(logger, "saving the host state", OSError):
            if unsaved is not None:
                self._file.save(unsaved)

    def _file_changes(self, last: LastState, folders: set[str] | None) -> list[Change]:
        since_ms = None if last.seen_ms else self._started_ms
        changes = list(self._tree.update(last.folders, folders, since_ms, last.seen_ms))
        private_folders = self.private_folders()
        if last.uid != os.geteuid() or not set(last.private_folders).issubset(private_folders):
            logger.debug("the agent's access has changed, skipping files that are older than the last scan")
            changes = [change for change in changes if change.at_ms > last.seen_ms]
        last.uid = os.geteuid()
        last.private_folders = private_folders
        return changes

    def _package_changes(self, last: LastState, now_ms: int) -> Iterator[Change]:
        since_ms = last.seen_ms or now_ms - HISTORY_MS
        for log, parse in PACKAGE_LOGS.items():
            before = last.logs.get(log)
            was_running = _is_dpkg_running()
            lines, position = read_new(Path(log), before, since_ms)
            if parse is dpkg_changes:
                lines = chain(last.open_lines, lines)
                last.open_lines = []
                if was_running or _is_dpkg_running():
                    lines = without_last_package(lines, last.open_lines)
            if position is not None:
                last.logs[log] = position
            # After a rotation, lines may have been read before, so they are filtered by time.
            is_continued = before is not None and position is not None and before.inode == position.inode
            yield from (change for change in parse(lines, None) if is_continued or change.at_ms >= since_ms)

        yield from _package_list_changes(last, now_ms)

    def _inventory_changes(self, last: LastState, now_ms: int, is_first: bool) -> Iterator[Change]:
        this_boot, up_ms = boot()
        kernel = os_text(os.uname().release)
        if not is_same_boot(last.boot, this_boot):
            yield Change(now_ms - up_ms, "boot", host_name(), None, kernel)
        if last.kernel not in ("", kernel):
            yield Change(now_ms - up_ms, "kernel", "linux", last.kernel, kernel)
        if last.agent not in ("", self._agent):
            yield Change(now_ms, "agent", "quarterdeck", last.agent, self._agent)
        last.boot = this_boot
        last.kernel = kernel
        last.agent = self._agent

        old_addresses = last.addresses
        old_disks = last.disks
        last.addresses = addresses()
        last.disks = disks()
        if not is_first:
            yield from _compare_items("address", old_addresses, last.addresses, now_ms)
            yield from _compare_items("disk", old_disks, last.disks, now_ms)


def _package_list_changes(last: LastState, now_ms: int) -> Iterator[Change]:
    """Yields the changes to apk and rpm packages, and stores the new package lists in `last`."""
    for manager, read in (("apk", _read_apk), ("rpm by version", _read_rpm)):
        packages = read()
        if packages is None:
            continue
        if manager in last.packages:
            yield from compare_packages(last.packages[manager], packages, now_ms)
        last.packages[manager] = packages


def _compare_items(
    kind: str, before: Mapping[str, str], after: Mapping[str, str], now_ms: int
) -> Iterator[Change]:
    for subject in sorted(before.keys() | after.keys()):
        if before.get(subject) != after.get(subject):
            yield Change(now_ms, kind, subject, before.get(subject), after.get(subject))


def _is_listable(folder: Path) -> bool:
    return folder == folder.parent or os.access(f"{folder}/.", os.R_OK)


def _is_dpkg_running() -> bool:
    try:
        return any(name.isdecimal() for name in os.listdir(DPKG_UPDATES))  # noqa: PTH208
    except OSError:
        return False


def _read_apk() -> dict[str, tuple[str, int]] | None:
    try:
        return apk_packages(Path(APK).read_bytes().decode(errors="backslashreplace").split("\n"))
    except OSError:
        return None


def _read_rpm() -> dict[str, tuple[str, int]] | None:
    if not any(map(os.path.exists, RPM_FILES)):
        return None
    with log_and_ignore(logger, "listing the rpm packages", OSError, subprocess.SubprocessError):
        result = subprocess.run(
            ["rpm", "-qa", "--queryformat", RPM_FORMAT],
            capture_output=True,
            timeout=RPM_TIMEOUT_S,
            stdin=subprocess.DEVNULL,
        )
        if result.returncode == 0:
            return rpm_packages(result.stdout.decode(errors="backslashreplace").split("\n"))
    return None


def version_text(build: str) -> str:
    """Returns the agent's version and build as text. Uses the dist-info folder's name, to avoid importing more modules."""
    for folder in filter(None, sys.path):
        for dist_info in Path(folder).glob("quarterdeck-*.dist-info"):
            return f"{dist_info.name.removesuffix('.dist-info').partition('-')[2]} (build {build})"
    return f"build {build}"


def _clock_offset_ms() -> int:
    """Returns the Unix time of the boot, which shifts when the clock is set, but not when the host is suspended."""
    return wall_ms() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


def _clock_text(at_ms: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(at_ms / 1000))
