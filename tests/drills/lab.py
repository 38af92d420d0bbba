"""The hosts of a drill: web-1 to web-3 with the default install, and the operator's laptop, which also runs the receivers.

`qd deploy` runs once. Each drill then boots its own copy of the four disks in its own network, so that it sees no message
and no memory of another drill.
"""

import contextlib
import shutil
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from tests.hosts.downloads import drill_programs, run
from tests.hosts.machine_template import SUITES, machine_template
from tests.hosts.nspawn_hosts import HostNetwork, NspawnHost
from tests.hosts.operator_machine import Operator
from tests.hosts.qemu_host import QemuHost, make_image
from tests.hosts.receivers import Receivers
from tests.waiting import wait_until

HOSTS = ("web-1", "web-2", "web-3")
TOPIC, IMAGE = "drills", "image"
SLOW_PARTS = (
    "init.scope",
    *(f"system.slice/{name}.service" for name in ("dbus", "podman", "docker")),
)
HIDE_LOAD = "cp /proc/stat /run/stat; mount --bind /run/stat /proc/stat"
"""A container sees the CPU load of all other drills, whose changes would keep its agent from becoming quiet."""
STALL_S, PARTS_STALL_S, RUN_S = 0.3, 1.7, 0.5
"""A slow host stands still, then runs without systemd, D-Bus and the engines, then runs as a whole; again and again."""


def make_disks(folder: Path, system: str = "") -> None:
    """Deploys the mesh, adds the phone as a contact, and leaves the disks of all machines and their ssh key in a new folder.
    With a `system`, web-3 is the test machine. It is deployed as a container too, which takes a tenth of the time."""
    folder.mkdir()
    templates = {HOSTS[-1]: machine_template(SUITES[system])} if system else {}
    with HostNetwork(folder) as network:
        operator = Operator(network, folder)
        hosts = network.up(*HOSTS, templates=templates)
        Receivers(operator.machine, hosts).install().install_certificate()
        operator.make_mesh(*HOSTS)
        operator.output(f"qd contacts add phone ntfy://{operator.machine.addr}:8090/{TOPIC}")
        wait_until(
            lambda: all(host.ssh("ls /var/lib/quarterdeck/state/*/*/secrets/*").stdout for host in hosts),
            "all hosts have the contact",
            60,
        )
        for machine in (*hosts, operator.machine):  # web-3 last, so that no host has seen it leave
            machine.shut_down()
            run("cp", "-a", machine.upper, folder / machine.name)
        for name in templates:
            make_image(network[name], folder / IMAGE)


class Lab:
    """A copy of the deployed hosts. Troubles happen to `host`, unless they need several."""

    def __init__(self, network: HostNetwork, disks: Path) -> None:
        self.network, self.disks = network, disks
        has_machine = (disks / IMAGE).exists()
        containers = ("laptop", *HOSTS[: -1 if has_machine else None])
        self.laptop, *self.hosts = (network.add(name, disks / name, drill_programs()) for name in containers)
        if has_machine:
            network.machines.append(QemuHost(network, len(network.machines) + 1, HOSTS[-1], disks / IMAGE))
            self.hosts.append(network.machines[-1])
        self.host = self.hosts[-1]
        self.operator = Operator(network)
        self.receivers = Receivers(self.laptop, self.hosts)

    def boot(self, *machines: NspawnHost) -> None:
        for machine in machines:
            machine.begin()
        for machine in machines:
            machine.wait()

    def start(self) -> None:
        """Boots all machines, and waits until the hosts see each other."""
        self.boot(*self.network.machines)
        for host in self.hosts:
            if isinstance(host, NspawnHost):
                host.output(HIDE_LOAD)
        self.receivers.wait()
        wait_until(lambda: self.operator.sees(*HOSTS), "all hosts are alive", 300, 2)

    @contextlib.contextmanager
    def slowed(self, *, stalls: bool) -> Iterator[None]:
        """Makes the hosts slow: systemd and the engines take up to two seconds to respond. With `stalls`, all else stutters.

        The kernel's freezer does that. Unlike a load, it takes no processor time from the other drills.
        """
        ended = threading.Event()

        def freeze(parts: tuple[str, ...], frozen: bool) -> None:
            for cgroup in (host.cgroup / "payload" / part for host in self.hosts for part in parts):
                with contextlib.suppress(OSError):  # the host is off, or the part doesn't run
                    (cgroup / "cgroup.freeze").write_text(str(int(frozen)))

        def stutter() -> None:
            while not ended.wait(RUN_S):
                freeze(("", *SLOW_PARTS) if stalls else SLOW_PARTS, True)
                time.sleep(STALL_S)
                freeze(("",), False)
                time.sleep(PARTS_STALL_S)
                freeze(SLOW_PARTS, False)

        assert (self.host.cgroup / "payload" / SLOW_PARTS[0] / "cgroup.freeze").exists(), "no freezer"
        thread = threading.Thread(target=stutter)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()


@contextlib.contextmanager
def copied_lab(disks: Path, folder: Path) -> Iterator[Lab]:
    """Returns a lab whose machines are off, with its files in a new folder."""
    folder.mkdir()
    for name in ("key", "key.pub"):
        shutil.copy(disks / name, folder)
    with HostNetwork(folder) as network:
        yield Lab(network, disks)
