"""`qd deploy` on three Debian hosts: a first deploy beside that of the latest release, and an upgrade.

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
from typing import NamedTuple

import pytest

from bench.figures import Figure
from bench.fleet import Hangar
from tests.hosts.nspawn_hosts import USER, HostNetwork
from tests.hosts.operator_machine import Operator
from tests.needs import HOSTS_PACKAGES
from tests.stored.releases import LATEST_RELEASE

BAR_FIRST_LINE_MS = 1000.0
BAR_OF_RELEASE = 0.5
HOSTS = ("web-1", "web-2", "web-3")
DEPLOY = f"qd deploy {' '.join(f'root@{name}' for name in HOSTS)} --mesh lab"
CHANGE_ONE_MODULE = "cd ~/.local/quarterdeck/lib/*/site-packages && echo 'CHANGED = 1' >>agent/node/launch.py"


class Timing(NamedTuple):
    first_line_s: float
    whole_s: float


def measure(hangar: Hangar) -> Iterator[Figure]:
    released, first, upgrades = [], [], []
    for _ in range(hangar.runs(3, 1)):
        with operator_with_hosts(hangar, *HOSTS) as operator, operator.using_release(LATEST_RELEASE):
            released.append(_deploy(operator))
        with operator_with_hosts(hangar, *HOSTS) as operator:
            first.append(_deploy(operator))
            operator.output(CHANGE_ONE_MODULE)
            upgrades.append(_deploy(operator))

    peer = Figure(f"first deploy with {LATEST_RELEASE}", "s", [each.whole_s for each in released])
    yield peer
    yield Figure("first deploy", "s", [each.whole_s for each in first], BAR_OF_RELEASE * peer.median)
    yield Figure(
        "its first line of output", "ms", [1000 * each.first_line_s for each in first], BAR_FIRST_LINE_MS
    )
    yield Figure("upgrade of one module", "s", [each.whole_s for each in upgrades])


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


def _deploy(operator: Operator) -> Timing:
    # The empty line starts the clock, after the login to the operator's machine.
    argv = operator.machine.ssh_command(f". ~/.profile; echo; {DEPLOY} 2>&1", USER)
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        lines = [(time.monotonic(), line) for line in process.stdout]
    if process.returncode:
        raise RuntimeError("".join(line for _, line in lines))
    began, first, *_, last = (at for at, _ in lines)
    return Timing(first - began, last - began)
