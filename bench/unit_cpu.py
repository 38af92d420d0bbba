"""CPU time of the agent's whole unit, and its private memory, on idle Debian hosts with a contact and ten checks. Then the
time until a failed unit or container shows.

The peers do the same work at the same time: node_exporter is scraped every 15 s, and blackbox_exporter probes the ten
URLs once a minute. Needs what the tests on hosts need.
"""

import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.node.idle_mode import QUIET_AFTER_S
from bench.figures import Figure
from bench.fleet import Hangar
from bench.footprint import PRIVATE_KIB
from bench.idle import BAR_PRIVATE, BAR_PRIVATE_SENDER
from tests.certificates import self_signed
from tests.hosts.downloads import drill_programs, receiver_programs, run
from tests.hosts.engines import FILES, IMAGE
from tests.hosts.nspawn_hosts import HostNetwork, NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.receivers import NTFY
from tests.needs import HOSTS_PACKAGES
from tests.waiting import wait_until

NODE_EXPORTER = "prometheus-node-exporter"
BLACKBOX = "prometheus-blackbox-exporter"
AGENT = "quarterdeck"
ROLES = {
    "web-1": "the sender of alerts",
    "web-2": "its standby",
    "web-3": "another host",
    "web-4": "a host with Docker and 20 containers",
    "web-5": "a read-only host",
}
URLS = [f"http://laptop:8090/v1/health?{number}" for number in range(10)]
CONTAINERS = """\
for i in $(seq 15); do docker run -d --restart unless-stopped --name plain-$i box sleep 1000000; done
for i in $(seq 5); do docker run -d --restart unless-stopped --name checked-$i --health-cmd true box sleep 1000000; done
"""
SCRAPE_EVERY_S = 15
PROBE_EVERY_S = 60
REST_S = 660
"""Time until every service counts as expected, and the sender of alerts has stopped polling frequently."""
WINDOW_S = 600
BAR_OF_NODE_EXPORTER = 0.65
BAR_OF_BOTH = 0.5
BAR_SHOWN_S = 2.0

type Unit = tuple[NspawnHost, str]


def measure(hangar: Hangar) -> Iterator[Figure]:
    programs = (*HOSTS_PACKAGES, NODE_EXPORTER, BLACKBOX)
    if os.geteuid() != 0 or not all(map(shutil.which, programs)):
        yield Figure("idle unit", "", [], note=f"needs root and {', '.join(programs)}")
        return
    hangar.clear()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, _mesh(Path(folder)) as (operator, hosts):
        yield from _idle_cost(hangar, hosts)
        yield from _failures(hangar, operator, hosts[3])


def _idle_cost(hangar: Hangar, hosts: Sequence[NspawnHost]) -> Iterator[Figure]:
    plain_host, docker_host = hosts[2:4]
    _start_exporter(plain_host, NODE_EXPORTER, "", 9100, ["/metrics"], SCRAPE_EVERY_S)
    _start_exporter(docker_host, NODE_EXPORTER, "", 9100, ["/metrics"], SCRAPE_EVERY_S)
    plain_host.write("srv/blackbox.yml", "modules: {http: {prober: http}}")
    probes = [f"/probe?module=http&target={url}" for url in URLS]
    _start_exporter(plain_host, BLACKBOX, "--config.file /srv/blackbox.yml", 9115, probes, PROBE_EVERY_S)
    time.sleep(hangar.runs(REST_S, 5))

    peers = [(plain_host, NODE_EXPORTER), (docker_host, NODE_EXPORTER), (plain_host, BLACKBOX)]
    percents = _cpu_percents(
        [*peers, *((host, AGENT) for host in hosts)], hangar.runs(WINDOW_S, PROBE_EVERY_S)
    )
    for what, peer in zip(
        ("node_exporter", "node_exporter beside Docker", "blackbox_exporter"), peers, strict=True
    ):
        yield Figure(f"{what}: processor time", "% of a core", [percents[peer]])
    for host in hosts:
        exporter = percents[docker_host if host is docker_host else plain_host, NODE_EXPORTER]
        bar = min(BAR_OF_NODE_EXPORTER * exporter, BAR_OF_BOTH * (exporter + percents[plain_host, BLACKBOX]))
        who = ROLES[host.name]
        yield Figure(f"idle unit of {who}: processor time", "% of a core", [percents[host, AGENT]], bar)
        bar = BAR_PRIVATE_SENDER if host.name in ("web-1", "web-2") else BAR_PRIVATE
        yield Figure(
            f"idle agent of {who}: private memory", "MiB", [int(host.output(PRIVATE_KIB)) / 1024], bar
        )


def _failures(hangar: Hangar, operator: Operator, host: NspawnHost) -> Iterator[Figure]:
    """Lets a service exit on a quiet host, and takes the time at which that host's status gets the failure."""
    delay_s = round(3 * QUIET_AFTER_S)
    host.write("srv/fail", f"sleep {delay_s}; date +%s%3N; exit 3")
    run_box = "run -d --name bad --network none -v /srv/fail:/fail -v /bin/date:/bin/date box /bin/sh /fail"
    for what, start, output, clean_up in (
        ("unit", "systemd-run -u bad sh /srv/fail", "journalctl -o cat -u bad", "systemctl reset-failed"),
        ("Docker container", f"docker {run_box}", "docker logs bad", "docker rm bad"),
        ("Podman container", f"podman {run_box}", "podman logs bad", "podman rm bad"),
    ):
        samples = []
        for _ in range(hangar.runs(3, 1)):
            host.output(start)
            time.sleep(delay_s + 10)
            exited_ms = max(int(line) for line in host.output(output).splitlines() if line.isdecimal())
            shown_ms = _last_event_ms(operator, "host.fault")
            samples.append((shown_ms - exited_ms) / 1000)
            host.output(clean_up)
            wait_until(lambda: _is_cleared(operator), "it is over", 90, 2)
        yield Figure(f"a {what} fails → its host reports it", "s", samples, BAR_SHOWN_S)


def _last_event_ms(operator: Operator, kind: str) -> int:
    return max((event["at_ms"] for event in operator.ask("events") if event["kind"] == kind), default=0)


def _is_cleared(operator: Operator) -> bool:
    return _last_event_ms(operator, "host.fault_cleared") > _last_event_ms(operator, "host.fault")


@contextlib.contextmanager
def _mesh(folder: Path) -> Iterator[tuple[Operator, list[NspawnHost]]]:
    """Yields an operator whose laptop runs ntfy, and the deployed hosts."""
    with HostNetwork(folder) as network:
        operator = Operator(network, folder)
        hosts = network.up(*ROLES)
        laptop = operator.machine
        shutil.copy(receiver_programs() / "ntfy", laptop.root / "usr/local/bin")
        self_signed(laptop.root / "srv", laptop.name)
        laptop.output(f"systemd-run {NTFY},{','.join(host.addr for host in hosts)}")
        _start_containers(hosts[3])
        for host in hosts[:-1]:
            operator.make_mesh(host.name)
        operator.output(f"qd deploy root@{hosts[-1].name} --mesh lab --read-only")
        operator.output("qd contacts add phone ntfy://laptop:8090/bench")
        operator.apply("".join(f'[[check]]\nname = "c{k}"\nurl = "{url}"\n' for k, url in enumerate(URLS)))
        yield operator, hosts


def _start_containers(host: NspawnHost) -> None:
    run("cp", "-aT", drill_programs(), host.root)
    for name, text in FILES.items():
        host.write(name, text)
    host.output("groupadd -r docker; systemctl daemon-reload; systemctl start docker podman.socket")
    host.output(f"set -e\n{IMAGE.format(engine='podman')}{IMAGE.format(engine='docker')}{CONTAINERS}")


def _start_exporter(
    host: NspawnHost, program: str, options: str, port: int, paths: Sequence[str], every_s: int
) -> None:
    """Starts an exporter on the host, and a loop on the laptop that requests these paths as Prometheus does."""
    shutil.copy(str(shutil.which(program)), host.root / "usr/local/bin")
    host.output(f"systemd-run --unit {program} /usr/local/bin/{program} {options}")
    requests = ""
    for path in paths:
        request = f"GET {path} HTTP/1.0\\r\\nAccept-Encoding: gzip\\r\\n\\r\\n"
        requests += f"(exec 3<>/dev/tcp/{host.addr}/{port}; printf '{request}' >&3; cat <&3)\n"
    laptop = host.network["laptop"]
    script = f"srv/scrape-{host.name}-{port}"
    laptop.write(script, f"while sleep {every_s}; do\n{requests}done >/dev/null")
    laptop.output(f"systemd-run bash /{script}")


def _cpu_percents(units: Sequence[Unit], window_s: float) -> dict[Unit, float]:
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
