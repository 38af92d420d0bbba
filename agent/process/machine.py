"""Hooks through which the demo replaces the real host with a simulated one.

`qd demo` runs many agents on a user's machine, which they must not change. The hidden option `--machine` installs a
subclass of `Machine` for the whole process, before any component is created.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agent.process.program import Program
    from discovery.host_facts import HostFacts
    from discovery.member import Vitals


class Machine:
    """Hooks for simulating a host. This base class represents the real host, so its methods override nothing."""

    is_isolated = False
    """If True, the agent ignores systemd, container engines, packages, the kernel log and file changes."""
    is_simulated = False
    """True if the node is presented as a separate, simulated host, which supports neither file copies nor sshd."""
    sample_interval_s: float | None = None
    """Interval at which the load is measured and requested from other nodes; None for the default."""
    root = Path("/")
    """Folder with the /proc, /sys and /dev that describe disks and hardware."""

    def program(self, requested: Program) -> Program:
        """Returns the program to start for a daemon, command or helper."""
        return requested

    def read(self, function: str, request: object) -> object | None:
        """Returns a simulated response for a `Reader` function, or None to run the real function."""
        return None

    def package_stamp(self) -> str | None:
        """Returns a value that changes with the packages, or None to derive it from the package database."""
        return None

    def disk_space(self, mount: str) -> tuple[int, int] | None:
        """Returns the total and used bytes of a file system, or None to ask the kernel."""
        return None

    def pids(self, proc: Path) -> Iterable[str]:
        """Returns the pids of the host's processes, as names in `proc`."""
        return filter(str.isdecimal, os.listdir(proc))  # noqa: PTH208

    def cores(self) -> float:
        """Returns the number of cores that counts as full load for a process."""
        return os.cpu_count() or 1

    def capacity(self) -> tuple[int, int] | None:
        """Returns thousandths of a core and MiB of memory, or None to measure them."""
        return None

    def facts(self, measured: HostFacts) -> HostFacts:
        """Returns the hostname, system and uptime to report."""
        return measured

    def vitals(self, measured: Vitals) -> Vitals:
        """Returns the load to report. Called once per sample."""
        return measured


_current = Machine()


def machine() -> Machine:
    """Returns the active `Machine`, which is the real host unless the demo has installed a simulation."""
    return _current


def install_machine(replacement: Machine) -> None:
    """Replaces the machine for the rest of this process's life."""
    global _current
    _current = replacement
