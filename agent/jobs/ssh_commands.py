"""Finds the commands that other machines run on this host over ssh, such as the sending side of a pulled backup.

Tunnels, mounts and editors keep a command open for as long as they are connected, so an idle command doesn't count.
"""

import logging
import re
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from agent.host.services.process_table import Process, command_matches, process_tree, read_text

logger = logging.getLogger(__name__)

SSH_SERVERS = frozenset({"sshd", "sshd-session", "dropbear"})
INTERNAL_SFTP = re.compile(r"@internal-sftp$")
"""Matches the title of the sshd process that serves SFTP without starting another program."""
PASSIVE_PROGRAMS = SSH_SERVERS | {"sh", "bash", "dash", "zsh", "cat", "sftp-server"}
"""Programs that do nothing until their client sends input."""
IDLE_S = 300.0
"""Time without progress after which a command no longer counts."""
PROGRESS_BYTES = 64 * 1024
PROGRESS_CPU_S = 1.0
"""Smallest amounts of output and CPU time that count as progress. Keepalive messages need less."""


class Progress(NamedTuple):
    """The CPU time and bytes written by an ssh command so far. Two samples show whether the command is idle."""

    at_s: float
    cpu_s: float
    written_bytes: int | None
    """None if the kernel doesn't tell this user."""

    def differs_from(self, earlier: Progress) -> bool:
        # The totals can also fall, when a process exits.
        written_bytes = abs((self.written_bytes or 0) - (earlier.written_bytes or 0))
        return written_bytes >= PROGRESS_BYTES or abs(self.cpu_s - earlier.cpu_s) >= PROGRESS_CPU_S


class SshCommands:
    """Tracks the progress of ssh commands over repeated scans."""

    def __init__(self) -> None:
        self._last_progress: dict[int, Progress] = {}

    def working(self, processes: Mapping[int, Process], names: Mapping[int, str]) -> list[Process]:
        """Returns the top process of each ssh command that has no terminal and isn't idle. Does blocking I/O."""
        commands = (process for process in processes.values() if _is_ssh_command(process, names))
        return [each for each in commands if self._is_working(each, process_tree(processes, each.pid), names)]

    def _is_working(self, command: Process, tree: Sequence[Process], names: Mapping[int, str]) -> bool:
        now = Progress(time.monotonic(), sum(each.used_s for each in tree), written_bytes(tree))
        is_unused = now.written_bytes is not None and now.written_bytes < PROGRESS_BYTES
        if is_unused and all(names[each.pid] in PASSIVE_PROGRAMS for each in tree):
            logger.debug("ssh command %d only waits for its client", command.pid)
            return False
        last = self._last_progress.get(command.pid)
        if last is None or now.differs_from(last):
            self._last_progress[command.pid] = now
        elif now.at_s - last.at_s >= IDLE_S:
            logger.debug("ssh command %d is idle", command.pid)
            return False
        return True


def _is_ssh_command(process: Process, names: Mapping[int, str]) -> bool:
    # The server starts each command in a new session, unlike the helpers of a login.
    is_started_by_server = names.get(process.parent) in SSH_SERVERS and process.session == process.pid
    if not is_started_by_server or process.container or process.guest:
        return False
    if names[process.pid] in SSH_SERVERS and not command_matches(process.pid, INTERNAL_SFTP):
        return False  # the server's process for one connection
    return not has_terminal(process.pid)


def has_terminal(pid: int) -> bool:
    """Returns True if a process has a controlling terminal."""
    try:
        return read_text(f"/proc/{pid}/stat").rpartition(")")[2].split()[4] != "0"
    except OSError, IndexError:
        return False


def written_bytes(processes: Sequence[Process]) -> int | None:
    """Returns the bytes that processes and their exited children have written; None if that can't be read."""
    total = 0
    for process in processes:
        try:
            counters = read_text(f"/proc/{process.pid}/io").split()
        except FileNotFoundError, ProcessLookupError:
            continue
        except OSError:
            return None
        total += int(counters[counters.index("wchar:") + 1])
    return total
