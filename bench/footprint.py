"""Memory and disk that a deployed agent takes on Debian, with a contact and ten checks, and what an upgrade copies.

One host is the test machine, as only a kernel of its own tells systemd the memory of a unit. Needs what its drills need."""

import contextlib
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import certifi

from bench.figures import Figure
from bench.fleet import Hangar
from bench.idle import BAR_PRIVATE_SENDER
from tests.certificates import self_signed
from tests.hosts.downloads import agent_python, made_once, receiver_programs, run
from tests.hosts.machine_template import SUITES, machine_template
from tests.hosts.nspawn_hosts import HostNetwork, SshHost
from tests.hosts.operator_machine import Operator
from tests.hosts.qemu_host import BOOT_S, QemuHost, make_machine
from tests.hosts.receivers import NTFY
from tests.hosts.test_deploy import build_release
from tests.needs import HOSTS_PACKAGES, MACHINE_PACKAGES
from tests.waiting import wait_until

BAR_UNIT, BAR_DISK, BAR_COPIED = 80.0, 100.0, 3.0
PROGRAMS = (*HOSTS_PACKAGES, *MACHINE_PACKAGES, "micromamba", "strip")
REST_S = 180
"""Time in which an agent has read the packages, and given back the memory of its start."""
SAMPLES, SAMPLE_EVERY_S = 6, 10
URLS = ("https://laptop/v1/health", *(f"http://laptop:8090/v1/health?{k}" for k in range(9)))
PYTHON = "/srv/stripped.tar.gz"
PRIVATE_KIB = "grep Anonymous: /proc/$(systemctl show -P MainPID quarterdeck)/smaps_rollup | tr -dc 0-9"
UNIT_BYTES = "systemctl show -P MemoryCurrent quarterdeck"
DISK_BYTES = "du -sB1 /opt/quarterdeck | cut -f1"
RECEIVED_BYTES = "cat /sys/class/net/host0/statistics/rx_bytes"


def measure(hangar: Hangar) -> Iterator[Figure]:
    if os.geteuid() != 0 or not all(map(shutil.which, PROGRAMS)):
        yield Figure("deployed agent", "MB", [], note=f"needs root, and {', '.join(PROGRAMS)}")
        return
    hangar.clear()
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder, _hosts(Path(folder)) as lab:
        yield from _measure(*lab, Path(folder), hangar.runs(REST_S, 5))


def _measure(
    operator: Operator, container: SshHost, machine: QemuHost, folder: Path, rest_s: int
) -> Iterator[Figure]:
    _deploy(operator, machine, container)
    time.sleep(rest_s)
    for host, who in ((machine, "sender, on the test machine"), (container, "host that stands by")):
        yield Figure(
            f"{who}: private memory", "MiB", [int(host.output(PRIVATE_KIB)) / 1024], BAR_PRIVATE_SENDER
        )
        yield Figure(f"{who}: on the disk", "MB", [_mb(host, DISK_BYTES)], BAR_DISK)
    yield _unit_memory(machine, "a deploy and a message")

    wheels = build_release(operator, folder, "0.90.0", broken_on="no host")
    before = _mb(container, RECEIVED_BYTES)
    operator.output(f"qd deploy root@{container.name} --python {PYTHON} --wheels {wheels}")
    copied = _mb(container, RECEIVED_BYTES) - before
    yield Figure("upgrade that changes only our code: received by the host", "MB", [copied], BAR_COPIED)
    yield Figure("the same: on the disk, with the version before", "MB", [_mb(container, DISK_BYTES)])

    machine.shut_down()
    _boot(machine)
    time.sleep(rest_s)
    yield _unit_memory(machine, "a boot")


@contextlib.contextmanager
def _hosts(folder: Path) -> Iterator[tuple[Operator, SshHost, QemuHost]]:
    """Yields an operator whose laptop runs ntfy, a container and the test machine."""
    with HostNetwork(folder) as network:
        operator = Operator(network, folder)
        laptop = operator.machine
        both = network.up("web-1", "web-2", templates={"web-2": machine_template(SUITES["debian-12"])})
        shutil.copy(_stripped_python(), laptop.root / PYTHON.lstrip("/"))
        shutil.copy(receiver_programs() / "ntfy", laptop.root / "usr/local/bin")
        self_signed(laptop.root / "srv", laptop.name)
        laptop.output(f"systemd-run {NTFY},{','.join(host.addr for host in both)}")
        roots = Path(certifi.where()).read_text() + (laptop.root / "srv/cert.pem").read_text()
        for host in both:
            host.write("etc/ssl/certs/ca-certificates.crt", roots)
        both[1].shut_down()
        with contextlib.closing(make_machine(both[1], folder / "image")) as machine:
            yield operator, both[0], _boot(machine)


def _deploy(operator: Operator, *hosts: SshHost) -> None:
    """Makes the mesh, with a contact and the checks. The first host is the sender, and sends one message."""
    for host in hosts:
        operator.output(f"qd deploy root@{host.name} --mesh lab --python {PYTHON}")
    operator.output("qd contacts add phone ntfy://laptop:8090/bench")
    operator.apply("".join(f'[[check]]\nname = "c{k}"\nurl = "{url}"\n' for k, url in enumerate(URLS)))
    operator.output("qd alerts --test 'host down'")


def _boot(machine: QemuHost) -> QemuHost:
    """Waits for the console first: a login that comes too early hangs for a minute."""
    (console := machine.folder / "console.log").write_bytes(b"")
    machine.begin()
    wait_until(lambda: b"login:" in console.read_bytes(), f"{machine.name} has booted", BOOT_S, 1)
    return machine.wait()


def _stripped_python() -> Path:
    """Returns the archive of the tests' Python without symbols, as the build that `qd deploy` downloads is."""
    source = agent_python()

    def make(folder: Path) -> None:
        folder.mkdir()
        run("tar", "-xf", source / "python.tar.gz", cwd=folder)
        for file in (*folder.glob("python/bin/python3.*"), *folder.rglob("*.so*")):
            if not file.is_symlink() and file.read_bytes().startswith(b"\x7fELF"):
                run("strip", file)
        run("tar", "--remove-files", "-czf", "python.tar.gz", "python", cwd=folder)

    return made_once(source.with_name(f"{source.name}-stripped"), make) / "python.tar.gz"


def _unit_memory(machine: SshHost, after: str) -> Figure:
    samples = []
    for _ in range(SAMPLES):
        samples.append(int(machine.output(UNIT_BYTES)) / 2**20)
        time.sleep(SAMPLE_EVERY_S)
    return Figure(f"`Memory:` of `systemctl status` after {after}", "MiB", samples, BAR_UNIT)


def _mb(host: SshHost, command: str) -> float:
    return int(host.output(command)) / 1e6
