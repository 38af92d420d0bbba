"""Computes a fingerprint of the installed code, to detect that a process runs an outdated build.

The fingerprint is 12 hex digits of a hash over the source files of PACKAGES, the Python version, and the versions of
the direct dependencies. `running_build` computes it once at startup, and `DiskWatch` again when files change. It
ignores the installation path and file times, so the fingerprints of different nodes are comparable.
"""

import contextlib
import functools
import hashlib
import importlib.util
import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
lazy from importlib import metadata

from agent.system.install.version_folder import installed_path
from discovery.time_units import HOUR_S
lazy from agent.system.files.disk_threads import run_on_disk
lazy from agent.system.files.inotify import FileWatcher

DISTRIBUTION = "quarterdeck"
PACKAGES = ("discovery", "agent", "tui")
DEPENDENCIES = (
    "apprise",
    "asyncssh",
    "bcrypt",
    "click",
    "cronsim",
    "cryptography",
    "dbus-fast",
    "h11",
    "idna",
    "msgspec",
    "packaging",
    "prometheus-client",
    "psutil",
    "pyyaml",
    "requests",
    "textual",
    "tomlkit",
    "tzdata",
    "zeroconf",
)
"""The direct dependencies, as in pyproject.toml. A source checkout has no package metadata that lists them."""
DIGITS = 12
CHECK_EVERY_S = 2.0
FULL_CHECK_EVERY_S = HOUR_S
"""Interval at which all files are checked even without a notification: the kernel doesn't report changes that another
host makes to a shared folder."""
SAME_TICK_NS = 20_000_000
"""Resolution of file timestamps. Two changes within this time may get the same mtime."""

_DIST_INFO = re.compile(r"(.+?)-([0-9][^-]*)\.dist-info")

type FolderTimes = tuple[tuple[str, int], ...]
type Stamp = tuple[object, ...]
"""A cheap summary of file metadata, which is compared to detect changes without reading the files."""


def running_build() -> str:
    """Returns the content hash (build id) of the running code. Call this at startup, because the first result is cached."""
    _stamp, build = _startup_build()
    return build


@functools.cache
def _startup_build() -> tuple[Stamp, str]:
    """Returns (file metadata stamp, content hash) of the installed code, as of the first call."""
    return _SourceFiles().stamp(), fingerprint()


def is_unchanged() -> bool:
    """Returns True if no source file and no dependency has changed since this process started."""
    stamp, _build = _startup_build()
    return _SourceFiles().stamp()[1:] == stamp[1:]


def fingerprint() -> str:
    """Returns the fingerprint of the code on disk: 12 hex digits. Reads every source file; never raises."""
    digest = hashlib.sha256()
    for name, path in sources():
        try:
            with open(path, "rb", buffering=0) as file:  # noqa: PTH123 - a thousand times at each start
                content = file.read()
        except OSError:
            continue
        digest.update(f"{name}\0{len(content)}\0".encode())
        digest.update(content)
    digest.update(f"{sys.implementation.name} {sys.version.split()[0]}\0".encode())
    for dependency, version in _versions(_package_folders()):
        digest.update(f"{dependency} {version}\0".encode())
    return digest.hexdigest()[:DIGITS]


class DiskWatch:
    """Tracks the fingerprint (content hash) of the installed code, to detect upgrades.

    File mtimes and sizes are checked at most every `check_every_s`, and contents are read only after a change. `known`
    is an earlier result to start from: (file metadata stamp, fingerprint). If the inotify watcher `changes` is given,
    most checks are skipped until it reports a change.
    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        check_every_s: float = CHECK_EVERY_S,
        known: tuple[Stamp, str] = ((), ""),
        changes: FileWatcher | None = None,
    ) -> None:
        self._clock = clock
        self._check_every_s = check_every_s
        self._checked_at: float | None = None
        self._stamp, self.last = known
        """Stamp and fingerprint of the last check."""
        self._files = _SourceFiles()
        self._changes = changes
        self._watched: set[str] = set()
        """Folders whose inotify watch was added before the last check, so that no change can have been missed."""
        self._full_check_at = 0.0
        self._has_pending_change = True

    def current(self) -> str:
        """Returns the fingerprint of the code on disk. The result is cached for `check_every_s`."""
        now = self._clock()
        if self._checked_at is not None and now - self._checked_at < self._check_every_s:
            return self.last
        self._checked_at = now
        if not self.may_have_changed():
            return self.last

        if self._changes is not None:
            self._has_pending_change = False
            self._full_check_at = now + FULL_CHECK_EVERY_S
            folders = self._files.folders
            self._watched = folders if self._changes.watch(folders) else set()

        stamp = self._files.stamp()
        # The first item is skipped, because it also changes when an unrelated package is installed.
        if stamp[1:] != self._stamp[1:] or not self.last:
            self.last = fingerprint()
        self._stamp = stamp
        return self.last

    def may_have_changed(self) -> bool:
        """Returns True if the code may have changed since the last check. Doesn't read any file."""
        if self._changes is None:
            return True
        folders = self._files.folders
        is_fully_watched = bool(folders) and folders == self._watched
        self._has_pending_change |= self._changes.has_changed() or not is_fully_watched
        return (
            self._has_pending_change
            or self._clock() >= self._full_check_at
            or self._stamp[0] != _package_folders()
        )

    def is_current(self, build: str) -> bool | None:
        """Returns True if `build` is the fingerprint of the code on disk, or None if `build` is empty."""
        return build == self.current() if build else None


class CodeWatch:
    """Detects that a node or its daemons run outdated code. `old_daemons` returns the outdated daemons' names."""

    def __init__(self, node: str, build: str, old_daemons: Callable[[], Sequence[str]]) -> None:
        self._node = node
        self._build = build
        self._old_daemons = old_daemons
        self._disk = DiskWatch(known=_startup_build(), changes=FileWatcher())

    async def check(self) -> None:
        """Refreshes the fingerprint of the code on disk, if files may have changed.

        Uses a thread, because checking hundreds of uncached files can take most of a second on a slow disk.
        """
        if self._disk.may_have_changed():
            await run_on_disk(self._disk.current)

    @property
    def stale(self) -> str:
        """A message that says which code is outdated and how to update it. Empty if all code is current."""
        on_disk = self._disk.last
        if on_disk != self._build:
            return f"build {on_disk} is installed; run `qd update {self._node}`"
        if old := self._old_daemons():
            return f"newer code of {', '.join(old)} is installed; run `qd restart-daemons {self._node}`"
        return ""


@functools.cache
def _folders() -> tuple[tuple[str, str], ...]:
    """Returns (package, folder) for each of PACKAGES, in the installed version."""
    folders = []
    for package in PACKAGES:
        try:
            spec = importlib.util.find_spec(package)
        except ImportError, ValueError:
            continue
        if spec is not None:
            folders += [(package, installed_path(folder)) for folder in spec.submodule_search_locations or ()]
    return tuple(folders)


def _find_sources(name: str, folder: str, folder_mtimes: dict[str, int]) -> list[tuple[str, str]]:
    """Returns (relative name, path) of each Python file under a folder, and fills in `folder_mtimes`."""
    sources: list[tuple[str, str]] = []
    try:
        folder_mtimes[folder] = _mtime_ns(folder)
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
    except OSError:
        return sources
    for entry in entries:
        if entry.name.endswith(".py"):
            sources.append((f"{name}/{entry.name}", entry.path))
        elif entry.name.isidentifier() and entry.name != "__pycache__" and entry.is_dir():
            sources += _find_sources(f"{name}/{entry.name}", entry.path, folder_mtimes)
    return sources


def sources(folder_mtimes: dict[str, int] | None = None) -> list[tuple[str, str]]:
    """Returns (relative name, path) of each of Quarterdeck's own Python files.

    If `folder_mtimes` is given, it is filled with the modification time of each visited folder.
    """
    folder_mtimes = {} if folder_mtimes is None else folder_mtimes
    return [
        source for package, folder in _folders() for source in _find_sources(package, folder, folder_mtimes)
    ]


def _mtime_ns(folder: str) -> int:
    return os.stat(folder).st_mtime_ns  # noqa: PTH116 - hundreds of times a minute


def _package_folders() -> FolderTimes:
    """Returns (folder, mtime) for each folder on `sys.path`, to detect that a package was installed."""
    package_folders = []
    for folder in map(installed_path, filter(None, sys.path)):
        with contextlib.suppress(OSError):
            package_folders.append((folder, _mtime_ns(folder)))
    return tuple(package_folders)


@functools.lru_cache(maxsize=4)
def _versions(package_folders: FolderTimes) -> tuple[tuple[str, str], ...]:
    """Returns (name, version) of each direct dependency, with the version `-` if it isn't installed."""
    installed = _installed_versions(folder for folder, _mtime in package_folders)
    return tuple((name, installed.get(name) or _metadata_version(name)) for name in DEPENDENCIES)


def own_version() -> str | None:
    """Returns the version of Quarterdeck, or None in a source checkout that isn't installed."""
    version = _installed_versions(sys.path).get(DISTRIBUTION) or _metadata_version(DISTRIBUTION)
    return None if version == "-" else version


def version_line() -> str:
    """Returns `quarterdeck X.Y.Z (build 12HEX)`."""
    return f"quarterdeck {own_version() or '0+unpackaged'} (build {fingerprint()})"


def _installed_versions(folders: Iterable[str]) -> dict[str, str]:
    """Returns the version of each distribution, from the name of its .dist-info folder.

    importlib.metadata is only the fallback, because it would double the time of `qd --version`.
    """
    versions: dict[str, str] = {}
    for folder in folders:
        for name in _list_folder(folder):
            match = _DIST_INFO.fullmatch(name)
            if match:
                versions.setdefault(_normalize_name(match[1]), match[2])
    return versions


def _list_folder(folder: str) -> list[str]:
    try:
        return sorted(path.name for path in Path(folder).iterdir()) if folder else []
    except OSError:
        return []


def _normalize_name(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _metadata_version(name: str) -> str:
    try:
        return metadata.version(name)
    except metadata.PackageNotFoundError, OSError:
        return "-"


class _SourceFiles:
    """A cached list of the source files. Listing is slow, so it is repeated only after a folder has changed."""

    def __init__(self) -> None:
        self._folders: dict[str, int] = {}
        self._listed_ns = 0
        self._paths: list[str] = []

    @property
    def folders(self) -> set[str]:
        """The folders that contained the source files when they were last listed."""
        return set(self._folders)

    def stamp(self) -> Stamp:
        """Returns a value that changes whenever the installed code may have changed, without reading that code.

        The value is a pair. Its first item has the mtimes of the folders on `sys.path`, which also change when an
        unrelated package is installed. The second is a digest of the dependencies' versions, and of each source file's
        path, mtime and size.
        """
        if not self._folders or any(self._has_folder_changed(*folder) for folder in self._folders.items()):
            self._folders = {}
            self._listed_ns = time.time_ns()
            self._paths = [path for _, path in sources(self._folders)]
        package_folders = _package_folders()
        digest = hashlib.sha256(repr(_versions(package_folders)).encode())
        for path in self._paths:
            try:
                stat = os.stat(path)  # noqa: PTH116
            except OSError:
                continue
            digest.update(f"{path} {stat.st_mtime_ns} {stat.st_size}\n".encode(errors="surrogateescape"))
        return package_folders, digest.digest()

    def _has_folder_changed(self, folder: str, mtime_ns: int) -> bool:
        """Returns True if a folder may have changed since it was listed.

        A folder that was modified just before the listing counts as changed, because a second change within the same
        clock tick leaves the same mtime.
        """
        try:
            return _mtime_ns(folder) != mtime_ns or mtime_ns > self._listed_ns - SAME_TICK_NS
        except OSError:
            return True
