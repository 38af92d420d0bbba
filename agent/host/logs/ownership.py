"""Finds the files under /var/log that a systemd service writes, without configuration. Does blocking I/O.

A file that a service's process has open for writing is certain. Redis and scripts close their log after each line, and a
failed service has no process. A service therefore also owns the files that its definition mentions or that are named after
it, unless another service has them open.
"""

import contextlib
import glob
import os
import re
import stat
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.host.logs import log_folder
from agent.host.logs.log_folder import current_name, files_in, text_logs
from agent.spec.unit_names import SUFFIX
from agent.system.files.path_calls import announce_path
from discovery.bounded_dict import BoundedDict

LOGS_MAX = 100
"""Number of logs that are read for one service. Those written last are preferred."""
SCAN_REUSE_S = 0.5
"""Age up to which a scan of all open files is reused, as when many units fail together."""
DEFINITION_MAX_BYTES = 256 * 1024
_SETTING = re.compile(
    r"^\s*(Exec[SR]\w+|Environment\w*|Standard[OE]\w+|ReadWrite\w+|LogsDirectory)\s*=(.*)", re.MULTILINE
)
_NO_WRITE = re.compile(
    r"^\s*[#;].*|(?<![\w.-])(?:z?cat|z?grep|tail|head|awk|wc|ls|du|tar|rsync|find|rm)\s[^;|&>\n]*",
    re.MULTILINE,
)
"""Matches comments, and commands that take a log as their input."""
_PATH = r"""/[^\s"'`;:,|&<>(){}$%*\\=]*"""


class Writer(NamedTuple):
    """A service that writes logs. `uid` is the user whose systemd instance runs it, or None for a system service."""

    unit: str
    uid: int | None = None


class Definition(NamedTuple):
    """A service's names and unit files, from which its log files are found."""

    writer: Writer
    names: list[str]
    """The unit's name and its aliases."""
    unit_files: list[str]


class OpenLogs:
    """Knows which services have which logs open for writing."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._scanned_at = -SCAN_REUSE_S
        self._current: dict[Path, set[Writer]] = {}
        self._seen = BoundedDict[tuple[Path, Writer], None](1000)

    def current(self) -> dict[Path, set[Writer]]:
        with self._lock:
            if not 0 <= time.monotonic() - self._scanned_at < SCAN_REUSE_S:
                self._current = defaultdict(set)
                for log, writer in _scan_processes():
                    self._current[log].add(writer)
                    self._seen[log, writer] = None
                self._scanned_at = time.monotonic()
            return dict(self._current)

    def ever_written_by(self, writer: Writer) -> list[Path]:
        """Returns the logs that a service had open in any scan so far, even if it has stopped since."""
        with self._lock:
            return [log for log, each in self._seen if each == writer]


open_logs = OpenLogs()


def find_logs(services: Iterable[Definition]) -> list[Path]:
    """Returns the logs that these services write, by their unrotated names."""
    writers = open_logs.current()
    files: set[Path] = set()
    for service in services:
        candidates = open_logs.ever_written_by(service.writer)
        for place in (*_mentioned_places(service), *places_named_after(service.names)):
            candidates += (
                file for file in _files_at(place, service.writer.unit) if _may_claim(service.writer, file)
            )
        files.update(
            file for file in candidates if service.writer in writers.get(current_name(file), [service.writer])
        )
    return sorted(text_logs(files)[:LOGS_MAX])


def _may_claim(writer: Writer, file: Path) -> bool:
    """Returns False if a user's unit refers to another user's file, which a notification must not quote."""
    with contextlib.suppress(OSError):
        return writer.uid in (None, file.stat().st_uid)
    return writer.uid is None


def places_named_after(names: Iterable[str]) -> Iterator[Path]:
    """Yields the files and folders that are named after units, such as `nginx/`, `fail2ban.log` and `samba/log.smbd`."""
    for stem in {glob.escape(name.removesuffix(SUFFIX).partition("@")[0]) for name in names}:
        for pattern in (
            stem,
            f"{stem}.log*",
            f"{stem}.err",
            f"{stem}.out",
            f"*/{stem}.log*",
            f"*/log.{stem}",
        ):
            yield from _matches(f"{log_folder.LOG_FOLDER}/{pattern}")


def _matches(pattern: str) -> Iterator[Path]:
    return map(Path, glob.glob(pattern))  # noqa: PTH207 - Path.glob raises errors in private folders


def _files_at(place: Path, unit: str) -> list[Path]:
    """Returns the files at or below a path. For an instance of a template unit, only those named after the instance."""
    if not os.path.isdir(place):  # noqa: PTH112 - Path.is_dir may raise
        return [place]
    instance = unit.removesuffix(SUFFIX).partition("@")[2]
    pattern = re.compile(rf"(?<![^\W_]){re.escape(instance)}(?![^\W_])" if instance else "")
    return [file for file in files_in(place) if file == place or pattern.search(str(file))]


def _mentioned_places(service: Definition) -> Iterator[Path]:
    """Yields the paths under /var/log in a unit's settings, and in the scripts and configuration files that they name."""
    folder = str(log_folder.LOG_FOLDER)
    texts = []
    for unit_file in service.unit_files:
        for key, value in _SETTING.findall(_read_text(unit_file).replace("\\\n", " ")):
            setting = _expand_specifiers(value, service.writer.unit)
            if key == "LogsDirectory":
                setting = " ".join(f"{folder}/{name}" for name in setting.replace('"', "").split())
            texts.append(setting)
            if key.startswith(("Exec", "Environment")):
                texts += (
                    _read_text(path) for path in re.findall(_PATH, setting) if not path.startswith(folder)
                )

    mention = re.compile(rf"(?<![\w/.]){re.escape(folder)}({_PATH})([$%*{{]?)")
    for text in texts:
        for below, variable in mention.findall(_NO_WRITE.sub("", text)) if folder in text else ():
            if below.strip("/."):
                # A variable, as in `backup-$(date +%F).log`, may stand for anything.
                yield from _matches(glob.escape(folder + below) + ("*" if variable else ""))


def _expand_specifiers(value: str, unit: str) -> str:
    name = unit.removesuffix(SUFFIX)
    prefix, _, instance = name.partition("@")
    values = {"n": unit, "N": name, "p": prefix, "i": instance, "I": instance.replace("-", "/")}
    values["L"] = str(log_folder.LOG_FOLDER)
    return re.sub(r"%(.)", lambda match: values.get(match[1], match[0]), value)


def _read_text(path: str) -> str:
    """Returns the content of a small text file, and an empty string for any other path."""
    announce_path(path)
    with contextlib.suppress(OSError, ValueError):
        status = Path(path).stat()
        # The files in /proc have the size 0, and reading some of them blocks.
        if stat.S_ISREG(status.st_mode) and 0 < status.st_size <= DEFINITION_MAX_BYTES:
            with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:  # noqa: PTH123
                data = file.read(DEFINITION_MAX_BYTES) or b""
            return "" if b"\0" in data else os.fsdecode(data)
    return ""


def _scan_processes() -> Iterator[tuple[Path, Writer]]:
    """Yields each log that a process of a service has open for writing."""
    real_folder = f"{log_folder.LOG_FOLDER.resolve()}/"
    for pid in filter(str.isdecimal, os.listdir("/proc")):  # noqa: PTH208
        with contextlib.suppress(OSError):
            writer = writer_of(os.fsdecode(Path(f"/proc/{pid}/cgroup").read_bytes()))
            if writer is None:
                continue
            for fd in os.listdir(f"/proc/{pid}/fd"):  # noqa: PTH208
                link = f"/proc/{pid}/fd/{fd}"
                with contextlib.suppress(OSError):
                    target = os.readlink(link)  # noqa: PTH115 - a Path for each socket is slow
                    is_written = target.startswith(real_folder) and os.lstat(link).st_mode & stat.S_IWUSR
                    # In a container, the same path is another file.
                    if is_written and Path(link).samefile(target):
                        yield current_name(log_folder.LOG_FOLDER / target.removeprefix(real_folder)), writer


def writer_of(cgroup: str) -> Writer | None:
    """Returns the service of a process, given its /proc/PID/cgroup; None if it isn't in a service."""
    units = re.findall(r"/([^/\n]+\.service)(?=/|$)", cgroup, re.MULTILINE)
    if not units:
        return None
    user = re.search(r"/user@(\d+)\.service/", cgroup)
    return Writer(units[-1], int(user[1]) if user else None)
