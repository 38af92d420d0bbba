"""CPU time of the agent's whole unit, and its private memory, on idle Debian hosts with a contact and ten checks.

The previous release runs at the same time in a network of its own, and so does node_exporter, which is read every 15 s.
Needs what the tests on hosts need.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench.figures import Figure
from bench.fleet import Hangar
from bench.footprint import PRIVATE_KIB
from bench.idle import BAR_PRIVATE
from tests.certificates import self_signed
from tests.hosts.downloads import receiver_programs
from tests.hosts.nspawn_hosts import HostNetwork, NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import NTFY
from tests.needs import HOSTS_PACKAGES
from tests.stored.releases import LATEST_RELEASE

EXPORTER = "prometheus-node-exporter"
AGENT = "quarterdeck"
NAMES = ("web-1", "web-2", "web-3", "web-4")
"""The first sends the alerts, and the second stands by. The last is read-only, except with the previous release."""
CHECKS = 10
READ_EVERY_S = 15
REST_S = 300
WINDOW_S = 360
BAR_SENDER = 1.0
BAR_OTHERS = 0.7
"""The limits of CPU time are multiples of node_exporter's."""


def measure(hangar: Hangar) -> Iterator[Figure]:
    if os.geteuid() != 0 or not all(map(shutil.which, (*HOSTS_PACKAGES, EXPORTER))):
        yield Figure("idle unit", "", [], note=f"needs root, {EXPORTER} and {', '.join(HOSTS_PACKAGES)}")
        return
    hangar.clear()
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        _current_mesh(Path(folder)) as current,
        _previous_mesh(Path(folder)) as previous,
    ):
        exporter_host = current[-1]
        _start_exporter(exporter_host)
        time.sleep(hangar.runs(REST_S, 5))
        units = [(exporter_host, EXPORTER), *((host, AGENT) for host in current + previous)]
        percents = _cpu_percents(units, hangar.runs(WINDOW_S, 2 * READ_EVERY_S))
        private_mib = {host: int(host.output(PRIVATE_KIB)) / 1024 for host in current + previous}

    exporter = percents[exporter_host, EXPORTER]
    yield Figure("node_exporter on a Debian host: processor time", "% of a core", [exporter])
    for who, hosts, cpu_bar, memory_bar in (
        ("the sender", current[:1], BAR_SENDER * exporter, BAR_PRIVATE),
        ("another host", current[1:-1], BAR_OTHERS * exporter, BAR_PRIVATE),
        ("a read-only host", current[-1:], BAR_OTHERS * exporter, BAR_PRIVATE),
        (f"the sender with {LATEST_RELEASE}", previous[:1], None, None),
        (f"another host with {LATEST_RELEASE}", previous[1:-1], None, None),
    ):
        cpu = [percents[host, AGENT] for host in hosts]
        memory = [private_mib[host] for host in hosts]
        yield Figure(f"idle unit of {who}: processor time", "% of a core", cpu, cpu_bar)
        yield Figure(f"idle agent of {who}: private memory", "MiB", memory, memory_bar)


@contextlib.contextmanager
def _current_mesh(folder: Path) -> Iterator[list[NspawnHost]]:
    with _network(folder, "a") as (operator, hosts):
        for host in hosts[:-1]:
            operator.make_mesh(host.name)
        operator.output(f"qd deploy root@{hosts[-1].name} --mesh lab --read-only")
        _add_contact_and_checks(operator)
        yield hosts


@contextlib.contextmanager
def _previous_mesh(folder: Path) -> Iterator[list[NspawnHost]]:
    with _network(folder, "b") as (operator, hosts):
        with operator.using_release(LATEST_RELEASE):
            for host in hosts:
                operator.output(f"qd deploy root@{host.name} --mesh lab")
            _add_contact_and_checks(operator)
        yield hosts


@contextlib.contextmanager
def _network(folder: Path, suffix: str) -> Iterator[tuple[Operator, list[NspawnHost]]]:
    """Yields an operator whose laptop runs ntfy, and hosts without an agent."""
    (folder / suffix).mkdir()
    with HostNetwork(folder / suffix, suffix) as network:
        operator = Operator(network, folder)
        hosts = network.up(*NAMES)
        laptop = operator.machine
        shutil.copy(receiver_programs() / "ntfy", laptop.root / "usr/local/bin")
        self_signed(laptop.root / "srv", laptop.name)
        laptop.output(f"systemd-run {NTFY},{','.join(host.addr for host in hosts)}")
        yield operator, hosts


def _add_contact_and_checks(operator: Operator) -> None:
    operator.output("qd contacts add phone ntfy://laptop:8090/bench")
    checks = (f'[[check]]\nname = "c{k}"\nurl = "http://laptop:8090/v1/health?{k}"\n' for k in range(CHECKS))
    operator.apply("".join(checks))


def _start_exporter(host: NspawnHost) -> None:
    """Starts node_exporter on the host, and a loop on the laptop that reads it."""
    shutil.copy(str(shutil.which(EXPORTER)), host.root / "usr/local/bin")
    host.output(f"systemd-run --unit {EXPORTER} /usr/local/bin/{EXPORTER}")
    request = f"exec 3<>/dev/tcp/{host.addr}/9100; printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3"
    laptop = host.network["laptop"]
    laptop.write("srv/scrape", f"while sleep {READ_EVERY_S}; do ({request}) >/dev/null; done")
    laptop.output("systemd-run bash /srv/scrape")


def _cpu_percents(
    units: Sequence[tuple[NspawnHost, str]], window_s: float
) -> dict[tuple[NspawnHost, str], float]:
    """Returns the share of a core that each (host, unit) uses during the next `window_s`."""
    before = {unit: _cpu_s(*unit) for unit in units}
    began = time.monotonic()
    time.sleep(window_s)
    took_s = time.monotonic() - began
    return {unit: 100 * (_cpu_s(*unit) - before[unit]) / took_s for unit in units}


def _cpu_s(host: NspawnHost, unit: str) -> float:
    """Returns a unit's CPU time, read from outside the host. A login would start units, which the agent then reads."""
    stat = (host.cgroup / f"payload/system.slice/{unit}.service/cpu.stat").read_text()
    counters = dict(line.split() for line in stat.splitlines())
    return int(counters["usage_usec"]) / 1e6
