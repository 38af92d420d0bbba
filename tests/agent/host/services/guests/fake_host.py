"""A root folder with the files that libvirt and LXC write, in the formats of libvirt 9 and LXC 5."""

import os
import time
from datetime import UTC, datetime
from pathlib import Path

from agent.host.services.expectations import Expectations, StoredExpectations
from agent.host.services.host_services import HostServices


class FakeHost:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.stored: StoredExpectations = {}
        self.adopted: dict[tuple[str, str], str] = {}
        self.restart_agent()

    def restart_agent(self) -> None:
        self.services = HostServices(
            {"node": "hv"},
            daemons=list,
            adopted=lambda: self.adopted,
            stopped_by=lambda name: None,
            expectations=Expectations(self.stored, lambda stored: setattr(self, "stored", stored)),
        )

    def write(self, name: str, text: str) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, errors="surrogateescape")
        return path

    def run_vm(self, name: str, state: str = "running", reason: str = "booted") -> None:
        self.write(f"etc/libvirt/qemu/{name}.xml", "<domain/>")
        self.write(f"etc/libvirt/qemu/autostart/{name}.xml", "<domain/>")
        status = f"<domstatus state='{state}' reason='{reason}' pid='{os.getpid()}'>"
        self.write(f"run/libvirt/qemu/{name}.xml", f"<!--\ngenerated\n-->\n{status}\n")

    def end_vm(self, name: str, reason: str) -> None:
        (self.root / f"run/libvirt/qemu/{name}.xml").unlink()
        now = datetime.fromtimestamp(time.time(), UTC)
        self.write(
            f"var/log/libvirt/qemu/{name}.log", f"{now:%F %T.%f}+0000: shutting down, reason={reason}\n"
        )

    def create_containers(self, *names: str, config: str = "lxc.start.auto = 1\n") -> None:
        for program in ("lxc-start", "lxc-stop", "lxc-autostart", "lxc-info"):
            self.write(f"usr/bin/{program}", "code")
        for name in names:
            self.write(f"var/lib/lxc/{name}/config", config)
        self.set_running_containers(*names)

    def set_running_containers(self, *names: str) -> None:
        lines = [f"0: 00000002 00000000 00010000 0001 01 7 @/var/lib/lxc/{name}/command\n" for name in names]
        self.write("proc/net/unix", "".join(lines))

    def run_lxc_command(self, program: str, *names: str) -> None:
        """Opens the same files as the real command."""
        with (self.root / "usr/bin" / program).open():
            for name in names:
                (self.root / f"var/lib/lxc/{name}/config").read_bytes()
