"""Blocking reads of files and of /proc that the hypervisors' backends share."""

import os
import re
from collections.abc import Callable
from pathlib import Path

from agent.host.services.process_table import read_text

FILE_MAX_BYTES = 1 << 20
_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
_COMMAND_SOCKET = re.compile(rb" @(/[^\n]+)/command@*\n")


def file_version(path: str | Path) -> tuple[int, int, int] | None:
    """Returns a value that changes when a file or folder is changed or replaced; None if the path doesn't exist."""
    try:
        status = os.stat(path)  # noqa: PTH116
    except FileNotFoundError, NotADirectoryError:
        return None
    return status.st_ino, status.st_ctime_ns, status.st_size


def list_folder(path: str) -> list[str]:
    """Returns the names in a folder; none if it doesn't exist. Raises OSError if the folder is unreadable."""
    try:
        return os.listdir(path)  # noqa: PTH208
    except FileNotFoundError, NotADirectoryError:
        return []


def read_tail(path: str | Path, max_bytes: int = FILE_MAX_BYTES) -> str:
    """Returns the last `max_bytes` of a text file, without a byte order mark."""
    with open(path, "rb") as file:  # noqa: PTH123
        file.seek(max(0, os.fstat(file.fileno()).st_size - max_bytes))
        return file.read(max_bytes).decode("utf-8-sig", "backslashreplace")


class ParsedFiles[T]:
    """Caches the parsed content of the last `max_bytes` of each file until the file changes."""

    def __init__(self, parse: Callable[[str], T], max_bytes: int = FILE_MAX_BYTES) -> None:
        self._parse = parse
        self._max_bytes = max_bytes
        self._parsed: dict[str, tuple[object, T]] = {}
        self._used: set[str] = set()

    def get(self, path: str) -> T | None:
        """Returns the parsed file, or None if it doesn't exist. Raises OSError if the file is unreadable."""
        version = file_version(path)
        if version is None:
            return None
        cached = self._parsed.get(path)
        if cached is None or cached[0] != version:
            try:
                cached = version, self._parse(read_tail(path, self._max_bytes))
            except FileNotFoundError:
                return None
            self._parsed[path] = cached
        self._used.add(path)
        return cached[1]

    def prune(self) -> None:
        """Drops the files that weren't requested since the previous call."""
        for path in self._parsed.keys() - self._used:
            del self._parsed[path]
        self._used.clear()


def process_started_s(pid: int) -> float | None:
    """Returns the start of a process on CLOCK_BOOTTIME; None if the process has exited, even if it isn't reaped yet."""
    try:
        fields = read_text(f"/proc/{pid}/stat").rpartition(")")[2].split(None, 20)
    except FileNotFoundError, ProcessLookupError:
        return None
    if not fields or fields[0] in ("Z", "X"):
        return None
    return int(fields[19]) / _TICKS_PER_SECOND


def running_lxc_folders(root: Path) -> set[str]:
    """Returns the folder of each running LXC container, such as `/var/lib/lxc/101`, from its abstract command socket."""
    sockets = (root / "proc/net/unix").read_bytes()
    return {os.fsdecode(folder) for folder in _COMMAND_SOCKET.findall(sockets)}
