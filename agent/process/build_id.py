"""Fingerprint of the code, to find out if a process runs the code that is on disk.

The fingerprint is 12 hex digits of a hash over the source files of the three packages, the version of the interpreter and
the installed versions of the direct dependencies. A process computes it once at its start (`running_build`); `DiskWatch`
computes it again when files have changed. Nodes are comparable however they were installed: paths are relative to their
package, and file times don't count.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib.util
import os
import re
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from agent.process import code_archive

if TYPE_CHECKING:
    from agent.process.system.inotify import FileWatcher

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
    "platformdirs",
    "prometheus-client",
    "psutil",
    "pyyaml",
    "requests",
    "textual",
    "tomlkit",
    "tzdata",
    "zeroconf",
)
"""The direct dependencies, for a bare checkout without the metadata of the distribution."""
DIGITS = 12
CHECK_EVERY_S = 2.0
FULL_CHECK_EVERY_S = 600.0
"""Interval at which all files are checked even without a notification: the kernel doesn't report changes that another
host makes to a shared folder."""
SAME_TICK_NS = 20_000_000
"""Resolution of file times: file systems take them from a clock that stands still for some milliseconds."""

_DIST_INFO = re.compile(r"(.+?)-([0-9][^-]*)\.dist-info")
_REQUIRES = re.compile(r"Requires-Dist: *([A-Za-z0-9._-]+)")

Stamp = tuple[object, ...]


def running_build() -> str:
    """Returns the fingerprint of the running code. The first call finds it, so make that one at the start. From then on this
    process imports modules from the archive of its build, if there is one."""
    return _at_start()[1]


@functools.cache
def _at_start() -> tuple[Stamp, str]:
    code_archive.open_archive()
    stamp = _SourceFiles().stamp()
    key, build = code_archive.label() or ("", "")
    return stamp, build if key == _archive_key(stamp) else fingerprint()


def keep_code() -> None:
    """Keeps the modules of this build, for imports after an upgrade and for the next start."""
    stamp, build = _at_start()
    label = _archive_key(stamp), build

    def is_current() -> bool:
        return _SourceFiles().stamp()[1:] == stamp[1:]

    if code_archive.label() == label or not is_current():
        return
    code_archive.open_archive(wanted=label)  # another agent may have written it meanwhile
    if code_archive.label() == label:
        return
    modules = [
        (name.removesuffix(".py").removesuffix("/__init__").replace("/", "."), path)
        for name, path in _sources()
        if not name.startswith("tui/")
    ]
    # A full disk, or a source that was just replaced: this process then imports from the files on disk.
    with contextlib.suppress(OSError, SyntaxError):
        code_archive.write_archive(label, modules, is_current)


def _archive_key(stamp: Stamp) -> str:
    """Returns a value that differs whenever the fingerprint may differ."""
    return hashlib.sha256(repr((sys.version, _folders(), stamp[1:])).encode()).hexdigest()


def fingerprint() -> str:
    """Returns the fingerprint of the code on disk: 12 hex digits. Takes a few milliseconds; never raises."""
    digest = hashlib.sha256()
    for name, path in _sources():
        try:
            with open(path, "rb") as f:  # noqa: PTH123 - five hundred times at each start
                content = f.read()
        except OSError:
            continue
        digest.update(f"{name}\0{len(content)}\0".encode())
        digest.update(content)
    digest.update(f"{sys.implementation.name} {sys.version.split()[0]}\0".encode())
    for dependency, version in _versions(_package_folders()):
        digest.update(f"{dependency} {version}\0".encode())
    return digest.hexdigest()[:DIGITS]


class DiskWatch:
    """Watches the fingerprint of the code on disk. Files are checked (mtime and size) at most every `check_every_s` seconds,
    and read only if something changed since `known`. `changes` avoids most checks of a process that runs for long."""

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
        """Folders that `changes` has watched since before their files were last checked."""
        self._due_at = 0.0
        self._has_news = True

    def current(self) -> str:
        """Returns the fingerprint of the disk, at most `check_every_s` old."""
        now = self._clock()
        if self._checked_at is None or now - self._checked_at >= self._check_every_s:
            self._checked_at = now
            if not self.may_have_changed():
                return self.last
            if self._changes is not None:
                self._has_news, self._due_at = False, now + FULL_CHECK_EVERY_S
                folders = self._files.folders
                self._watched = folders if self._changes.watch(folders) else set()
            stamp = self._files.stamp()
            if stamp[1:] != self._stamp[1:] or not self.last:
                self.last = fingerprint()
            self._stamp = stamp
        return self.last

    def may_have_changed(self) -> bool:
        """Returns True unless nothing can have changed since all files were checked. Reads no file."""
        if self._changes is None:
            return True
        folders = self._files.folders
        self._has_news |= self._changes.has_changed() or not folders or folders != self._watched
        return self._has_news or self._clock() >= self._due_at or self._stamp[0] != _package_folders()

    def is_current(self, build: str) -> bool | None:
        """Returns True if `build` is the code on disk; None if the build is unknown."""
        return build == self.current() if build else None


class CodeWatch:
    """Watches if a node and its daemons run the code on disk. `old_daemons()`: the daemons that don't."""

    def __init__(self, node: str, build: str, old_daemons: Callable[[], Sequence[str]]) -> None:
        from agent.process.system.inotify import FileWatcher  # late: `qd --version` needs no ctypes

        self._node = node
        self._build = build
        self._old_daemons = old_daemons
        self._disk = DiskWatch(known=_at_start(), changes=FileWatcher())

    async def check(self) -> None:
        """Checks the disk if something may have changed, in a thread: hundreds of files that were not read for a while take
        a slow disk a good part of a second."""

        from agent.process.system.disk_threads import run_on_disk  # late: it loads asyncio

        if self._disk.may_have_changed():
            await run_on_disk(self._disk.current)

    @property
    def stale(self) -> str:
        """Differences between the running code and the disk, with the command to run; "" if there are none."""
        if (on_disk := self._disk.last) != self._build:
            return f"build {on_disk} is installed; run `qd update {self._node}`"
        if old := self._old_daemons():
            return f"newer code of {', '.join(old)} is installed; run `qd restart-daemons {self._node}`"
        return ""


@functools.cache
def _folders() -> tuple[tuple[str, str], ...]:
    """Returns (package, folder) of the three packages, as this process's import system finds them."""
    found = []
    for package in PACKAGES:
        try:
            spec = importlib.util.find_spec(package)
        except (ImportError, ValueError):
            continue
        found += [(package, folder) for folder in (spec.submodule_search_locations or ())] if spec else []
    return tuple(found)


def _walk(name: str, folder: str, walked: dict[str, int]) -> list[tuple[str, str]]:
    """Returns (name, path) of the sources in a folder and below it. Adds the mtime of each folder to `walked`."""
    found: list[tuple[str, str]] = []
    try:
        walked[folder] = _changed_ns(folder)
        entries = sorted(os.scandir(folder), key=lambda entry: entry.name)
    except OSError:
        return found
    for entry in entries:
        if entry.name.endswith(".py"):
            found.append((f"{name}/{entry.name}", entry.path))
        elif entry.name.isidentifier() and entry.name != "__pycache__" and entry.is_dir():
            found += _walk(f"{name}/{entry.name}", entry.path, walked)
    return found


def _sources(walked: dict[str, int] | None = None) -> list[tuple[str, str]]:
    walked = {} if walked is None else walked
    return [found for package, folder in _folders() for found in _walk(package, folder, walked)]


def _changed_ns(folder: str) -> int:
    return os.stat(folder).st_mtime_ns  # noqa: PTH116 - hundreds of times a minute


def _package_folders() -> Stamp:
    """Returns the folders of installed packages with their mtimes, which change with every installation."""
    places = []
    for folder in sys.path:
        try:
            places.append((folder, _changed_ns(folder)) if folder else None)
        except OSError:
            continue
    return tuple(place for place in places if place)


@functools.lru_cache(maxsize=4)
def _versions(places: Stamp) -> tuple[tuple[str, str], ...]:
    """Returns (name, version) of each direct dependency, `-` for a missing one. Cached until `places` changes.

    The versions come from the folder names that installers leave. importlib.metadata returns the same but costs an agent
    10 ms and several modules, so it is used only if those names are not enough."""
    installed = _installed()
    required = _required(installed[DISTRIBUTION][1]) if DISTRIBUTION in installed else []
    return tuple(
        (name, installed[name][0] if name in installed else _metadata_version(name))
        for name in sorted(required or DEPENDENCIES)
    )


def own_version() -> str | None:
    """Returns the installed version of Quarterdeck; None in a bare checkout."""
    found = _installed().get(DISTRIBUTION)
    version = found[0] if found else _metadata_version(DISTRIBUTION)
    return None if version == "-" else version


def version_line() -> str:
    """Returns `quarterdeck X.Y.Z (build 12HEX)`."""
    return f"quarterdeck {own_version() or '0+unpackaged'} (build {fingerprint()})"


def _installed() -> dict[str, tuple[str, str]]:
    """Returns the version and the METADATA file of each installed distribution."""
    installed: dict[str, tuple[str, str]] = {}
    for folder in sys.path:
        for name in _names(folder):
            if found := _DIST_INFO.fullmatch(name):
                installed.setdefault(_normal(found[1]), (found[2], f"{folder}/{name}/METADATA"))
    return installed


def _names(folder: str) -> list[str]:
    try:
        return sorted(path.name for path in Path(folder).iterdir()) if folder else []
    except OSError:
        return []


def _normal(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def _required(metadata: str) -> list[str]:
    """Returns the direct dependencies in a distribution's METADATA, without those of its extras."""
    try:
        lines = Path(metadata).read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return []
    lines = lines[: lines.index("")] if "" in lines else lines
    found = [_REQUIRES.match(line) for line in lines if "extra ==" not in line]
    return [_normal(match[1]) for match in found if match]


def _metadata_version(name: str) -> str:
    import importlib.metadata

    try:
        return importlib.metadata.version(name)
    except (importlib.metadata.PackageNotFoundError, OSError):
        return "-"


class _SourceFiles:
    """The source files. Each is checked, and folders are listed again only if they changed: listing takes longer."""

    def __init__(self) -> None:
        self._folders: dict[str, int] = {}
        self._listed_ns = 0
        self._paths: list[str] = []

    @property
    def folders(self) -> set[str]:
        """The folders of the sources, as of the last check."""
        return set(self._folders)

    def stamp(self) -> Stamp:
        """Returns a value that changes whenever the fingerprint may have changed: `_package_folders`, and a hash of the
        versions of the dependencies and of path, mtime and size of every source. The first one alone changes with other
        packages, too."""
        if not self._folders or any(self._changed(*folder) for folder in self._folders.items()):
            self._folders, self._listed_ns = {}, time.time_ns()
            # Interning shares each path with the code archive and the loaded module.
            self._paths = [sys.intern(path) for _, path in _sources(self._folders)]
        places = _package_folders()
        seen = hashlib.sha256(repr(_versions(places)).encode())
        for path in self._paths:
            try:
                stat = os.stat(path)  # noqa: PTH116
            except OSError:
                continue
            seen.update(f"{path} {stat.st_mtime_ns} {stat.st_size}\n".encode(errors="surrogateescape"))
        return places, seen.digest()

    def _changed(self, folder: str, changed_ns: int) -> bool:
        """Returns True if a folder changed. That includes folders that had just changed when they were listed: a file that
        came within the same tick of the clock has the same time."""
        try:
            return _changed_ns(folder) != changed_ns or changed_ns > self._listed_ns - SAME_TICK_NS
        except OSError:
            return True
