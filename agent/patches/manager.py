"""Defines the package manager interface, and runs package tools non-interactively. All calls block."""

import os
import re
import subprocess
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from agent.patches.package_state import Plan
from agent.protocol.lists.patches import Package
from agent.system.processes.descriptors import wait_readable

UNATTENDED = {
    "LC_ALL": "C.UTF-8",
    "LANGUAGE": "",
    "DEBIAN_FRONTEND": "noninteractive",
    "APT_LISTCHANGES_FRONTEND": "none",
    "APT_LISTBUGS_FRONTEND": "none",
    "UCF_FORCE_CONFFOLD": "1",
    "NEEDRESTART_SUSPEND": "1",
}
"""Environment that makes package tools print English, never prompt, keep edited configuration, and skip
needrestart."""
SYSTEM_PATH = ("/usr/sbin", "/usr/bin", "/sbin", "/bin")
"""Folders that dpkg requires in PATH."""
ERROR_CHARS = 240
NO_SPACE = "No space left on device"
_URL_SECRETS = re.compile(r"(?<=://)[^/\s]*@|(?<=\S)\?\S+")


class ManagerFailed(Exception):
    """Raised when a package manager operation fails. The message is one line for the operator."""


class ProgramResult(NamedTuple):
    """Exit status of a program, and its combined stdout and stderr."""

    status: int
    output: str


class FetchResult(NamedTuple):
    """Result of fetching the package lists."""

    error: str | None
    has_any_source: bool
    """True if at least one package source responded."""
    failed: Mapping[str, str] = {}
    """The error of each source that is known to have failed."""


class Manager(Protocol):
    """A package manager. Its methods raise ManagerFailed."""

    name: str
    program: str

    def has_sources(self) -> bool: ...

    def lists(self) -> dict[str, int | None]:
        """Returns the last known fetch time of each source's package list, or None if the list is missing."""

    def mark(self) -> bool:
        """Creates a marker file that the package manager deletes when it next fetches all lists successfully.

        A missing marker then reveals a successful fetch, even by another program. Returns False if the file can't be
        created, or isn't needed because this package manager records fetch times itself.
        """

    def is_marked(self) -> bool: ...

    def tried_ms(self) -> int | None:
        """Returns when any program last tried to fetch the package lists, or None if that is unknown.

        The Unix time is an upper bound: the real attempt may have been earlier.
        """

    def pending(self) -> Plan:
        """Returns the pending upgrades according to the cached package lists. Needs no lock, network or root."""

    def refresh(self) -> FetchResult: ...

    def leave_out(self, sources: Collection[str]) -> None:
        """Excludes the given package sources from later plans and upgrades."""

    def plan(self, security: bool) -> Plan:
        """Returns the package changes that `upgrade` would make, limited to security fixes if `security` is set."""

    def upgrade(self, plan: Plan, security: bool, *, download_only: bool) -> None:
        """Downloads or installs the planned upgrades, and prints the package manager's output."""


def run(argv: Sequence[str], *, show: bool = False) -> ProgramResult:
    """Runs a program non-interactively and captures its output. With `show`, also copies the output to stdout."""
    path = os.pathsep.join(dict.fromkeys([*os.get_exec_path(), *SYSTEM_PATH]))
    chunks = []
    try:
        process = subprocess.Popen(
            argv,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={**os.environ, **UNATTENDED, "PATH": path},
        )
    except OSError as error:
        raise ManagerFailed(f"{argv[0]}: {error.strerror}") from error
    for chunk in _read_chunks(process):
        chunks.append(chunk)
        if show:
            sys.stdout.buffer.write(chunk)
            sys.stdout.buffer.flush()
    return ProgramResult(process.returncode, b"".join(chunks).decode(errors="backslashreplace"))


def _read_chunks(process: subprocess.Popen[bytes]) -> Iterable[bytes]:
    """Yields output until the process exits. Doesn't wait for EOF, because a newly started daemon may hold the pipe open."""
    assert process.stdout is not None
    with process.stdout as pipe:
        while True:
            has_ended = process.poll() is not None
            is_ready = wait_readable([pipe.fileno()], 0 if has_ended else 0.5)
            chunk = os.read(pipe.fileno(), 65536) if is_ready else b""
            if chunk:
                yield chunk
            elif is_ready or has_ended:
                process.wait()
                return


def check_output(
    program: str, result: ProgramResult, error_prefixes: tuple[str, ...], ok_statuses: Collection[int] = (0,)
) -> str:
    """Returns the output of a successful program. Otherwise raises ManagerFailed with the output's error line."""
    if result.status not in ok_statuses:
        raise ManagerFailed(
            f"{program}: {error_line(result.output, error_prefixes) or f'exit {result.status}'}"
        )
    return result.output


def error_line(output: str, error_prefixes: tuple[str, ...]) -> str:
    """Returns a one-line error message from a program's output: the first line with an error prefix, or the last line."""
    lines = [" ".join(line.split()) for line in without_secrets(output).splitlines() if line.strip()]
    if not lines:
        return ""
    index = next(
        (index for index, line in enumerate(lines) if line.startswith(error_prefixes)), len(lines) - 1
    )
    line_count = 2 if lines[index].endswith(":") else 1  # the detail follows a colon on the next line
    error = " ".join(lines[index : index + line_count])[:ERROR_CHARS]
    disk_full = next((line[-ERROR_CHARS // 2 :] for line in lines if NO_SPACE in line), None)
    if disk_full is None or NO_SPACE in error:
        return error
    # On a full disk, the package manager's own error only says that a script failed.
    return f"{disk_full}; {error}"[:ERROR_CHARS]


def without_secrets(text: str) -> str:
    """Removes credentials and query strings from the URLs in a text, so that every role may read the text."""
    return _URL_SECRETS.sub("", text)


def sort_by_priority(packages: Iterable[Package]) -> list[Package]:
    """Sorts packages: security fixes first, then upgrades before new packages, then by name."""
    return sorted(packages, key=lambda each: (not each.security, each.before is None, each.name))
