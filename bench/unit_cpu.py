"""Processor time of the agent's whole unit on idle Debian hosts with systemd, a contact and ten checks, beside node_exporter
that is read every 15 s on one more of them. Needs what the tests on hosts need."""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from bench.figures import Figure
from bench.fleet import Hangar
from tests.certificates import self_signed
from tests.hosts.downloads import receiver_programs
from tests.hosts.nspawn_hosts import HostNetwork, SshHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import NTFY
from tests.needs import HOSTS_PACKAGES

EXPORTER = "prometheus-node-exporter"
NAMES = ("web-1", "web-2", "web-3", "web-4")
"""The first sends the alerts, and the second stands by."""
CHECKS, READ_EVERY_S = 10, 15
REST_S, WINDOW_S = 300, 360
NOT_DEGRADED = "[Service]\nEnvironment=QD_CPU_BUDGET=100\n"
"""The hosts see the load of the whole machine."""
BAR_SENDER, BAR_OTHERS = 1.0, 0.7


def measure(hangar: Hangar) -> Iterator[Figure]:
    if os.geteuid() != 0 or not all(map(shutil.which, (*HOSTS_PACKAGES, EXPORTER))):
        yield Figure("idle unit", "", [], note=f"needs root, {EXPORTER} and {', '.join(HOSTS_PACKAGES)}")
        return
    hangar.clear()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, HostNetwork(Path(folder)) as network:
        operator = Operator(network, Path(folder))
        hosts = network.up(*NAMES)
        laptop, last = operator.machine, hosts[-1]
        shutil.copy(receiver_programs() / "ntfy", laptop.root / "usr/local/bin")
        self_signed(laptop.root / "srv", laptop.name)
        laptop.output(f"systemd-run {NTFY},{','.join(host.addr for host in hosts)}")
        shutil.copy(str(shutil.which(EXPORTER)), last.root / "usr/local/bin")
        last.output(f"systemd-run --unit exporter /usr/local/bin/{EXPORTER}")
        ask = f"exec 3<>/dev/tcp/{last.addr}/9100; printf 'GET /metrics HTTP/1.0\\r\\n\\r\\n' >&3; cat <&3"
        laptop.write("srv/scrape", f"while sleep {READ_EVERY_S}; do ({ask}) >/dev/null; done")
        laptop.output("systemd-run bash /srv/scrape")
        for host in hosts:
            host.write("etc/systemd/system/quarterdeck.service.d/bench.conf", NOT_DEGRADED)
            operator.make_mesh(host.name)
        operator.output("qd contacts add phone ntfy://laptop:8090/bench")
        checks = (
            f'[[check]]\nname = "c{k}"\nurl = "http://laptop:8090/v1/health?{k}"\n' for k in range(CHECKS)
        )
        operator.apply("".join(checks))
        time.sleep(hangar.runs(REST_S, 5))
        units = [(last, "exporter"), *((host, "quarterdeck") for host in hosts)]
        before, began = [_cpu_s(*unit) for unit in units], time.monotonic()
        time.sleep(hangar.runs(WINDOW_S, 2 * READ_EVERY_S))
        took_s = time.monotonic() - began
        exporter, *agents = (
            100 * (_cpu_s(*unit) - old) / took_s for unit, old in zip(units, before, strict=True)
        )
    yield Figure("node_exporter on a Debian host: processor time", "% of a core", [exporter])
    for who, shares, bar in (
        ("the sender", agents[:1], BAR_SENDER),
        ("another host", agents[1:], BAR_OTHERS),
    ):
        yield Figure(f"idle unit of {who}: processor time", "% of a core", shares, bar * exporter)


def _cpu_s(host: SshHost, unit: str) -> float:
    return int(host.output(f"systemctl show -P CPUUsageNSec {unit}")) / 1e9
