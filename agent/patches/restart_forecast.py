"""Predicts the unit restarts that pending upgrades will need, for `qd patch --dry-run`. Runs in a short-lived process."""

import contextlib
import os
from collections.abc import Sequence

from agent.patches.manager import check_output, run
from agent.patches.package_state import ForecastRequest
from agent.patches.replaced_code import decide_restarts, loaded_files, processes_by_unit, stale_pids
from agent.protocol.lists.patches import PlannedRestart

LIST_FILES = {"apt": ("dpkg-query", "--listfiles"), "dnf": ("rpm", "--query", "--list")}


def forecast_restarts(request: ForecastRequest) -> list[PlannedRestart]:
    """Returns the units that already run replaced code, or that run code of a package with a pending upgrade.

    Raises ManagerFailed if a package query fails, and Refused or Unreachable if systemd doesn't respond.
    """
    members = processes_by_unit()
    fixed_files = _package_files(request.manager, [each.name for each in request.packages if each.security])
    other_files = _package_files(
        request.manager, [each.name for each in request.packages if not each.security]
    )
    affected: dict[str, set[int]] = {}
    affected_by_fixes = set()
    for unit, processes in members.items():
        stale = set(stale_pids(processes))
        for process in processes:
            with contextlib.suppress(OSError):  # the process has exited
                files = loaded_files(process)
                needs_fix = process.pid in stale or not files.isdisjoint(fixed_files)
                if needs_fix:
                    affected_by_fixes.add(unit)
                if needs_fix or not files.isdisjoint(other_files):
                    affected.setdefault(unit, set()).add(process.pid)
    reasons = decide_restarts(affected, members, request.never)
    return [PlannedRestart(unit, unit in affected_by_fixes, reason) for unit, reason in reasons.items()]


def _package_files(manager: str, packages: Sequence[str]) -> set[str]:
    """Returns the installed files of packages, both as listed and as /proc shows them where /lib links to /usr/lib."""
    if not packages:
        return set()
    command = LIST_FILES[manager]
    if manager == "apt":
        packages = _with_architecture(packages)
    output = check_output(command[0], run([*command, *packages]), ("dpkg-query:", "error:", "package "))
    listed = [line.rpartition("/") for line in output.splitlines() if line.startswith("/")]
    resolved = {folder: os.path.realpath(folder or "/") for folder in {folder for folder, _, _ in listed}}
    return {f"{spelling}/{name}" for folder, _, name in listed for spelling in (folder, resolved[folder])}


def _with_architecture(packages: Sequence[str]) -> list[str]:
    """Converts apt's package names to dpkg's. dpkg rejects a plain `libc6` that is installed for two architectures."""
    result = run(["dpkg-query", "-Wf", "${db:Status-Abbrev}${binary:Package}\\n", *packages])
    rows = check_output("dpkg-query", result, ("dpkg-query:",)).splitlines()
    # n: not installed; c: only the configuration is left.
    return [row[3:] for row in rows if row[1:2] not in "nc"]
