"""Hooks through which the demo replaces the real host with a simulated one.

`qd demo` runs many agents on a user's machine, which they must not change. The hidden option `--machine` installs a
subclass of `Machine` for the whole process, before any component is created.
"""

import os
from collections.abc import Iterable
from pathlib import Path

lazy from agent.system.processes.program import Program
lazy from discovery.host_facts import HostFacts
lazy from discovery.member import Vitals


class Machine:
    """Hooks through which the demo simulates a host. This base class represents the real host, and changes nothing.

    If a hook returns None, the caller uses the real value.
    """

    is_isolated = False
    """If True, the agent ignores systemd, container engines, packages, the kernel log and file changes."""
    is_simulated = False
    """True if the node is presented as a separate, simulated host, which supports neither file copies nor sshd."""
    sample_interval_s: float | None = None
    """Interval at which the load is measured and requested from other nodes; None for the default."""
    root = Path("/")
    """Folder with the /proc, /sys and /dev that describe disks and hardware."""

    def program(self, requested: Program) -> Program:
        """Returns the program to start instead of `requested`, so that a simulated host can substitute a harmless one."""
        return requested

    def read(self, function: str, request: object) -> object | None:
        """Returns a simulated response for a function that `Reader` would run in a subprocess."""
        return None

    def package_stamp(self) -> str | None:
        """Returns a string that changes whenever a simulated host's software packages change."""
        return None

    def disk_space(self, mount: str) -> tuple[int, int] | None:
        """Returns the simulated (total bytes, used bytes) of a mount."""
        return None

    def pids(self, proc: Path) -> Iterable[str]:
        """Returns the pids of the host's processes, as names in `proc`."""
        return filter(str.isdecimal, os.listdir(proc))  # noqa: PTH208

    def cores(self) -> float:
        """Returns the number of CPU cores, which is used to express CPU time as a share of the host's capacity."""
        return os.cpu_count() or 1

    def capacity(self) -> tuple[int, int] | None:
        """Returns a simulated host's (CPU millicores, memory in MiB)."""
        return None

    def facts(self, measured: HostFacts) -> HostFacts:
        """Returns the hostname, operating system and uptime to report in place of the measured ones."""
        return measured

    def vitals(self, measured: Vitals) -> Vitals:
        """Returns the load to report in place of the measured one. Called once per load sample."""
        return measured


_current = Machine()


def machine() -> Machine:
    """Returns the active `Machine`, which is the real host unless the demo has installed a simulation."""
    return _current


def install_machine(replacement: Machine) -> None:
    """Makes `machine()` return `replacement`, a simulated host, for the rest of this process's life."""
    global _current
    _current = replacement
