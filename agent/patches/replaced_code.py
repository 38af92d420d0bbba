"""Finds the systemd units that still run a program or library which has been replaced on disk.

Runs in a short-lived process, because reading a process's memory map can hang.
"""

import asyncio
import contextlib
import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from agent.host.services.process_table import Process, age_ms, read_text, scan_processes
from agent.patches.package_state import RELOAD_FAILED, StaleUnits
from agent.patches.restart_rules import needrestart_exceptions, reasons_to_spare, serves_others
from agent.system.runtime.event_log import wall_ms
from discovery.errors import QuarterdeckError
from discovery.text import os_text

PROC = Path("/proc")
PACKAGE_FOLDERS = (b"/usr/", b"/lib/", b"/lib32/", b"/lib64/", b"/bin/", b"/sbin/", b"/opt/")
"""Folders of packaged code. A deleted file here counts as replaced even if its path no longer exists, because a
library's file name changes with its version."""
START_SLACK_MS = 1000
COMM_MAX_BYTES = 15
"""Length to which the kernel truncates a process's name."""
_CODE = re.compile(rb"^\S+ ..x. \S+ \S+ \d+ +(/.*)$", re.MULTILINE)
_DELETED = re.compile(rb"^\S+ ..x. \S+ \S+ \d+ +(/.*) \(deleted\)$", re.MULTILINE)
_TEMPORARY = re.compile(rb"^/(dev|run)/|/tmp/|/#\d+$")
"""Matches temporary files with code that a program generates at run time. Their deletion is no sign of an upgrade."""
_UNIT = re.compile(r"^(?:0:|\d+:name=systemd):(?:/[^/\n]+\.slice)*/_?([^/\n]+\.service)", re.MULTILINE)
"""Matches the outermost service in a process's cgroup path: the service of the host's own systemd. Doesn't match
systemd itself, which is in `init.scope` and can't be restarted."""


def read_stale_units(never: list[str]) -> StaleUnits:
    """Returns the units that run replaced code. `never` has patterns of additional units that must not be restarted."""
    if os.geteuid() != 0:
        return StaleUnits()
    members = processes_by_unit()
    pids_by_unit = {unit: list(stale_pids(processes)) for unit, processes in members.items()}
    stale = {unit: pids for unit, pids in pids_by_unit.items() if pids}
    oldest = {unit: pids[0] for unit, pids in stale.items()}
    try:
        reasons = decide_restarts(stale, members, never)
    except QuarterdeckError as error:
        return StaleUnits(oldest, error=str(error))
    return StaleUnits(
        oldest,
        restartable=[unit for unit, reason in reasons.items() if reason is None],
        reload_failed=[unit for unit, reason in reasons.items() if reason == RELOAD_FAILED],
    )


def decide_restarts(
    stale: Mapping[str, Collection[int]], members: Mapping[str, Sequence[Process]], never: Sequence[str]
) -> dict[str, str | None]:
    """Maps each systemd unit in `stale` to the reason why it must not be restarted, or to None if it may be.

    `stale` has the pids that run outdated code, and `members` all processes, both by unit. `never` has patterns of
    additional units to exclude. Raises Refused or Unreachable if systemd doesn't respond.
    """
    if not stale:
        return {}
    # All units are examined: a restart also takes down dependents that run no replaced code.
    programs = {unit: _read_link(f"{PROC}/{processes[0].pid}/exe") for unit, processes in members.items()}
    spared = dict.fromkeys(needrestart_exceptions(programs), "needrestart's configuration")
    for unit, processes in members.items():
        if _serves_others(processes):
            spared[unit] = "runs guests, a mount, networking or a package manager"
    return asyncio.run(reasons_to_spare(stale, spared, never))


def loaded_files(process: Process) -> set[str]:
    """Returns the paths of the executable, libraries and script that a process runs; empty for a container's process.

    Raises OSError if the process has exited.
    """
    if _is_guest(process):
        return set()
    paths = _CODE.findall(Path(f"{PROC}/{process.pid}/maps").read_bytes())
    return {
        path.decode(errors="backslashreplace") for path in (*paths, _script_of(process)) if path is not None
    }


def replaced_files(maps: bytes) -> list[bytes]:
    """Parses /proc/PID/maps, and returns the mapped executables and libraries that have been replaced on disk."""
    paths = (path for path in dict.fromkeys(_DELETED.findall(maps)) if not _TEMPORARY.search(path))
    return [path for path in paths if path.startswith(PACKAGE_FOLDERS) or os.path.lexists(path)]


def unit_of(cgroup: str) -> str | None:
    """Parses /proc/PID/cgroup, and returns the process's systemd service; None for a login session, VM or container."""
    match = _UNIT.search(cgroup)
    return match[1] if match else None


def processes_by_unit() -> Mapping[str, Sequence[Process]]:
    """Returns the processes of each unit, oldest first."""
    by_unit = defaultdict[str, list[Process]](list)
    for process in sorted(scan_processes(PROC).values(), key=lambda each: each.start):
        with contextlib.suppress(OSError):
            unit = unit_of(read_text(f"{PROC}/{process.pid}/cgroup"))
            if unit:
                by_unit[unit].append(process)
    return dict(sorted(by_unit.items()))


def stale_pids(processes: Sequence[Process]) -> Iterator[int]:
    """Yields the pids of processes whose code has been replaced on disk. Skips containers, which have their own files."""
    for process in processes:
        with contextlib.suppress(OSError):
            maps = Path(f"{PROC}/{process.pid}/maps").read_bytes()
            if (replaced_files(maps) or _runs_old_script(process)) and not _is_guest(process):
                yield process.pid


def _runs_old_script(process: Process) -> bool:
    """Returns True if a process was started as a script that has changed since."""
    script = _script_of(process)
    if script is None:
        return False
    changed_ago_ms = wall_ms() - Path(os.fsdecode(script)).stat().st_ctime_ns // 1_000_000
    return 0 <= changed_ago_ms < age_ms(process.start) - START_SLACK_MS


def _script_of(process: Process) -> bytes | None:
    """Returns the path of the packaged script that a process runs, or None. The process's name identifies the script."""
    name = Path(f"{PROC}/{process.pid}/comm").read_bytes().rstrip(b"\n")
    for argument in Path(f"{PROC}/{process.pid}/cmdline").read_bytes().split(b"\0")[1:3]:
        if argument.startswith(PACKAGE_FOLDERS) and argument.rpartition(b"/")[2][:COMM_MAX_BYTES] == name:
            return argument
    return None


def _is_guest(process: Process) -> bool:
    """Returns True if a process is in another PID namespace, as in a container."""
    return _read_link(f"{PROC}/{process.pid}/ns/pid") not in ("", _read_link(f"{PROC}/self/ns/pid"))


def _serves_others(processes: Sequence[Process]) -> bool:
    for process in processes:
        with contextlib.suppress(OSError), os.scandir(f"{PROC}/{process.pid}/fd") as entries:
            name = read_text(f"{PROC}/{process.pid}/comm").strip()
            if (
                process.container
                or process.guest
                or serves_others(name, (_read_link(entry.path) for entry in entries))
            ):
                return True
    return False


def _read_link(path: str) -> str:
    """Returns the target of a symlink in /proc, or an empty string if it can't be read."""
    with contextlib.suppress(OSError):
        return os_text(Path(path).readlink()).removesuffix(" (deleted)")
    return ""
