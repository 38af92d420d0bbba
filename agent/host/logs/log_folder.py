"""Opens and lists the files under /var/log, and keeps every link from leading out of it. Does blocking I/O.

Services own folders there, so an unprivileged user can replace any file with a link at any moment.
"""

import contextlib
import errno
import os
import re
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.host.logs.compression import SUFFIXES
from agent.system.platform.privileges import agent_user, group_grant
from discovery.text import os_text

LOG_FOLDER = Path("/var/log")
DEPTH_MAX = 3
"""Levels of folders that are searched for log files."""
SAMPLE_BYTES = 1024
_ROTATED = re.compile(
    r"(.+?)(\.\d{1,3}|\.old|[-.]\d{8,10}(?:-\d+)?|[-.]\d{4}-\d\d-\d\d[-\d]*)?"
    f"({'|'.join(map(re.escape, SUFFIXES))})?"
)
"""Splits the name of a rotated file, such as `error.log.2.gz` or `error.log-20270105`."""
_NO_LOGS = (".zip", ".journal", ".journal~", "eipp.log.xz")
"""Endings of the names of other files. In `eipp.log.xz`, apt lists all installed packages."""


def open_log(path: Path) -> int:
    """Returns a descriptor for reading a regular file under LOG_FOLDER. Raises OSError for any other path."""
    folder = LOG_FOLDER.resolve()
    outside = OSError(
        errno.EXDEV, f"not under {LOG_FOLDER}, or a link that leads out of it; only logs can be read"
    )
    if not Path(os.path.realpath(path)).is_relative_to(folder):
        raise outside

    # O_PATH opens no device and waits for no pipe. The checks apply to the opened file, whatever happens to the path.
    handle = os.open(path, os.O_PATH)
    try:
        by_handle = Path(f"/proc/self/fd/{handle}")
        real_path = by_handle.readlink()
        status = os.fstat(handle)
        if not real_path.is_relative_to(folder):
            raise outside
        if stat.S_ISDIR(status.st_mode) and not os.access(by_handle, os.R_OK):
            raise PermissionError
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "not a regular file; name one log file")
        if status.st_nlink > 1 and status.st_nlink > _names_in(real_path.parent, status):
            raise outside
        return os.open(by_handle, os.O_RDONLY)
    finally:
        os.close(handle)


def _names_in(folder: Path, status: os.stat_result) -> int:
    """Counts the hard links to a file within one folder, where Apache's `rotatelogs -L` makes them."""
    return sum(os.path.samestat(path.lstat(), status) for path in folder.iterdir())


def problem_text(path: Path, error: OSError) -> str:
    """Returns the reason why a log file can't be read, with the fix for a missing permission."""
    if isinstance(error, PermissionError):
        return f"{os_text(path)}: user {agent_user()}, which runs the agent, may not read it; {group_grant('adm')}"
    return f"{os_text(path)}: {error.strerror or error}"


def current_name(path: Path) -> Path:
    """Returns a rotated file's path before its rotation: `error.log` for `error.log.2.gz`."""
    match = _ROTATED.fullmatch(path.name)
    return path.with_name(match[1]) if match else path


def generations(path: Path) -> dict[Path, os.stat_result]:
    """Returns a log's rotated files, oldest first, and then the file itself if it exists."""
    names = [path.name]
    with contextlib.suppress(OSError):
        names += (name for name in os.listdir(path.parent) if name.startswith(path.name))  # noqa: PTH208
    files = {}
    for file in map(path.with_name, names):
        if path in (file, current_name(file)):
            with contextlib.suppress(OSError):
                files[file] = file.stat()

    def age_order(file: Path) -> tuple[bool, int, int]:
        number = re.match(r"\.(\d{1,3})\b", file.name.removeprefix(path.name))
        return file == path, files[file].st_mtime_ns, -int(number[1]) if number else 0

    return {file: files[file] for file in sorted(files, key=age_order)}


def files_in(folder: Path, depth: int = DEPTH_MAX) -> Iterator[Path]:
    """Yields the files in and below a folder. A folder that may not be listed is yielded itself."""
    try:
        with os.scandir(folder) as entries:
            children = [(Path(entry.path), entry.is_dir(follow_symlinks=False)) for entry in entries]
    except PermissionError:
        yield folder
        return
    except OSError:
        return
    for path, is_folder in children:
        if not is_folder:
            yield path
        elif depth > 1 and path != LOG_FOLDER / "journal":
            yield from files_in(path, depth - 1)


def text_logs(files: Iterable[Path]) -> list[Path]:
    """Returns the text logs among `files` by their unrotated names, most recently written first.

    Binary files such as wtmp are left out. Unreadable files are kept, so that the user sees an error for them.
    """
    modified: dict[Path, float] = {}
    for file in files:
        is_compressed = file.suffix in SUFFIXES
        # The current file shows whether a log is text.
        if file.name.endswith(_NO_LOGS) or (is_compressed and os.path.lexists(current_name(file))):
            continue
        try:
            with open(open_log(file), "rb", buffering=0) as opened:
                sample = b"" if is_compressed else opened.read(SAMPLE_BYTES).strip(b"\0")
                modified_s = os.fstat(opened.fileno()).st_mtime
        except PermissionError:
            modified.setdefault(current_name(file), 0)
            continue
        except OSError:
            continue
        if sample.count(0) <= len(sample) // 10:
            log = current_name(file)
            modified[log] = max(modified_s, modified.get(log, 0))
    return sorted(modified, key=lambda log: (-modified[log], log))
