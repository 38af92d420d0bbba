"""Finds the units that still run a program or library which was replaced since. Runs in a short-lived process: reading the
memory map of a process can hang."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from agent.host.services.process_table import Process, age_ms, read_text, scan_processes
from agent.patches.package_state import StaleUnits
from agent.patches.restart_rules import needrestart_exceptions, restartable, serves_others
from agent.process.event_log import wall_ms
from agent.process.host_text import host_text
from discovery.errors import QuarterdeckError

OF_PACKAGES = (b"/usr/", b"/lib/", b"/lib32/", b"/lib64/", b"/bin/", b"/sbin/", b"/opt/")
"""Folders in which a file counts though no other has its name now: the name of a library has its version."""
START_SLACK_MS = 1000
_DELETED = re.compile(rb"^\S+ ..x. \S+ \S+ \d+ +(/.*) \(deleted\)$", re.MULTILINE)
_PASSING = re.compile(rb"^/(dev|run)/|/tmp/|/#\d+$")
"""Files into which a program writes code for itself."""
_UNIT = re.compile(
    r"^(?:0:|\d+:name=systemd):(?:/[^/\n]+\.slice)*/_?([^/\n]+\.service|init\.scope)", re.MULTILINE
)
"""The outermost unit of a process, which is the one that the host's own systemd runs."""


def read_stale_units(never: list[str]) -> StaleUnits:
    """Returns the units that run replaced code. `never`: patterns of further units that must not be restarted."""
    if os.geteuid() != 0:
        return StaleUnits()
    members = _by_unit(scan_processes().values())
    stale = {unit: pids for unit, of in sorted(members.items()) if (pids := list(_stale_pids(of)))}
    if not stale:
        return StaleUnits({})
    programs = {unit: _link(f"/proc/{of[0].pid}/exe") for unit, of in members.items()}
    spared = needrestart_exceptions(programs) | {unit for unit, of in members.items() if _serves_others(of)}
    oldest = {unit: pids[0] for unit, pids in stale.items()}
    try:
        return StaleUnits(oldest, asyncio.run(restartable(stale, spared, never)))
    except QuarterdeckError as why:
        return StaleUnits(oldest, error=str(why))


def replaced_files(maps: bytes) -> list[bytes]:
    """Returns the replaced files with code in the text of /proc/PID/maps."""
    paths = (path for path in dict.fromkeys(_DELETED.findall(maps)) if not _PASSING.search(path))
    return [path for path in paths if path.startswith(OF_PACKAGES) or os.path.lexists(path)]


def unit_of(cgroup: str) -> str | None:
    """Returns the service of the host's own systemd in the text of /proc/PID/cgroup; None for a login or a guest."""
    return found[1] if (found := _UNIT.search(cgroup)) else None


def _by_unit(processes: Iterable[Process]) -> Mapping[str, Sequence[Process]]:
    """Returns the processes of each unit, oldest first."""
    found = defaultdict[str, list[Process]](list)
    for process in sorted(processes, key=lambda each: each.start):
        with contextlib.suppress(OSError):
            if unit := unit_of(read_text(f"/proc/{process.pid}/cgroup")):
                found[unit].append(process)
    return found


def _stale_pids(processes: Sequence[Process]) -> Iterator[int]:
    """Yields the processes that run replaced code. The files of a container are not the host's."""
    for process in processes:
        with contextlib.suppress(OSError):
            maps = Path(f"/proc/{process.pid}/maps").read_bytes()
            if (replaced_files(maps) or _runs_old_script(process)) and not _is_guest(process):
                yield process.pid


def _runs_old_script(process: Process) -> bool:
    """Returns True if a process was started as a script that has changed since. The kernel names it after that script."""
    name = Path(f"/proc/{process.pid}/comm").read_bytes().rstrip(b"\n")
    for word in Path(f"/proc/{process.pid}/cmdline").read_bytes().split(b"\0")[1:3]:
        if word.startswith(OF_PACKAGES) and word.rpartition(b"/")[2][:15] == name:
            changed_ago_ms = wall_ms() - Path(os.fsdecode(word)).stat().st_ctime_ns // 1_000_000
            return 0 <= changed_ago_ms < age_ms(process.start) - START_SLACK_MS
    return False


def _is_guest(process: Process) -> bool:
    return _link(f"/proc/{process.pid}/ns/pid") not in ("", _link("/proc/self/ns/pid"))


def _serves_others(processes: Sequence[Process]) -> bool:
    for process in processes:
        with contextlib.suppress(OSError), os.scandir(f"/proc/{process.pid}/fd") as entries:
            name = read_text(f"/proc/{process.pid}/comm").strip()
            if process.container or serves_others(name, (_link(entry.path) for entry in entries)):
                return True
    return False


def _link(path: str) -> str:
    """Returns where a link of /proc leads; empty if it is gone."""
    with contextlib.suppress(OSError):
        return host_text(Path(path).readlink()).removesuffix(" (deleted)")
    return ""
