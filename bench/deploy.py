"""`qd deploy` on a Debian host: time to the first line of output, and the modules that an upgrade compiles.

Needs what the tests on hosts need.
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.figures import Figure
from bench.fleet import Hangar
from tests.hosts.nspawn_hosts import USER, HostNetwork
from tests.hosts.operator_machine import Operator
from tests.needs import HOSTS_PACKAGES

BAR_FIRST_LINE_MS = 1000.0
DEPLOY = "qd deploy root@web-1 --mesh lab"
CHANGE_ONE_MODULE = "cd ~/.local/quarterdeck/lib/*/site-packages && echo 'CHANGED = 1' >>agent/node/launch.py"
COMPILED = "find /opt/quarterdeck/current/ -name '*.pyc' -links 1 | wc -l"
"""Counts the bytecode files that the current version doesn't share with the previous one."""


def measure(hangar: Hangar) -> Iterator[Figure]:
    with operator_with_hosts(hangar, "web-1") as operator:
        yield from _deploy(operator, "first deploy")
        operator.output(CHANGE_ONE_MODULE)
        yield from _deploy(operator, "upgrade of one module")


@contextlib.contextmanager
def operator_with_hosts(hangar: Hangar, *names: str) -> Iterator[Operator]:
    """Yields an operator who has installed this checkout, in a network of hosts without an agent."""
    if os.geteuid() != 0 or not all(map(shutil.which, HOSTS_PACKAGES)):
        pytest.skip(f"needs root and {', '.join(HOSTS_PACKAGES)}")
    hangar.clear()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, HostNetwork(Path(folder)) as network:
        operator = Operator(network, Path(folder))
        network.up(*names)
        yield operator


def _deploy(operator: Operator, what: str) -> Iterator[Figure]:
    # The empty line starts the clock, after the login to the operator's machine.
    argv = operator.machine.ssh_command(f". ~/.profile; echo; {DEPLOY} 2>&1", USER)
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        lines = [(time.monotonic(), line) for line in process.stdout]
    if process.returncode:
        raise RuntimeError("".join(line for _, line in lines))
    began, first, *_, last = (at for at, _ in lines)
    yield Figure(f"{what}: first line of output", "ms", [1000 * (first - began)], BAR_FIRST_LINE_MS)
    yield Figure(f"{what}: whole command", "s", [last - began])
    yield Figure(f"{what}: modules compiled", "files", [int(operator.network["web-1"].output(COMPILED))])
