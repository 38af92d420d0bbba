"""The test machine: a host with its own kernel and drives, under QEMU, in the network of the other hosts.

The processor is emulated, which needs nothing of this machine and makes the host as slow as a small board. Its drives are
`/dev/drive-a` to `-d`: the first two are SATA with SMART, the others are SCSI and can be pulled out.
"""

import json
import shlex
import socket
import subprocess
import time
from pathlib import Path

from tests.hosts.downloads import run
from tests.hosts.machine_template import BOOT_LOADER
from tests.hosts.nspawn_hosts import HostNetwork, NspawnHost, SshHost
from tests.waiting import wait_until

BOOT_S = 600.0
MEMORY_MB, DRIVE_MB, ROOT_GB = 768, 512, 4
SETTINGS = "etc/systemd/system.conf.d/tests.conf"
AGENT_SETTINGS = f"QD_CPU_BUDGET=100 QD_BACK_WITHIN={BOOT_S:.0f}s"
"""The emulated processor is often fully used, and a reboot can take longer than the default of three minutes."""
WANTS = "etc/systemd/system/multi-user.target.wants"
START_AGENT = f"ln -s ../quarterdeck.service /{WANTS}; systemctl start quarterdeck"
CPU = "max,-erms,-la57"
"""The emulator is slow with both: it copies byte by byte, and walks a further table for each page."""
DRIVES = {
    "a": "ide-hd,bus=sata.0,model=Drill Disk",
    "b": "ide-hd,bus=sata.1,model=Drill Disk",
    "c": "scsi-hd,scsi-id=0",
    "d": "scsi-hd,scsi-id=1",
}
"""Under QEMU's own name a drive counts as virtual, and smartctl isn't asked."""


def make_machine(host: NspawnHost, folder: Path) -> QemuHost:
    """Returns a machine with the files and the address of a host that is off, and was made of `machine_template`."""
    folder.mkdir()
    for name in ("quarterdeck", "nginx"):
        (host.root / WANTS / f"{name}.service").unlink(missing_ok=True)
    for timer in host.root.glob("etc/systemd/system/timers.target.wants/*"):
        timer.unlink()
    host.write(SETTINGS, f"[Manager]\nDefaultEnvironment={AGENT_SETTINGS}\nDefaultTimeoutStartSec=5min\n")
    rules = (
        f'KERNEL=="sd?", ENV{{ID_SERIAL}}=="*DRILL-{each.upper()}", SYMLINK+="drive-{each}"\n'
        for each in DRIVES
    )
    host.write("etc/udev/rules.d/61-drives.rules", "".join(rules))
    host.write("var/lib/systemd/linger/root", "")  # else each login starts a systemd of its own
    host.write(
        "etc/sysctl.d/emulator.conf", "kernel.randomize_va_space=0\n"
    )  # else it translates each program anew
    network = host.root / "etc/systemd/network/10.network"
    network.write_text(network.read_text().replace("host0", "eth0"))
    run("cp", host.root / BOOT_LOADER, folder / "loader")
    run("mke2fs", "-q", "-t", "ext4", "-d", host.root, folder / "files", f"{ROOT_GB}G")
    run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", folder / "files", folder / "root")
    machine = QemuHost(host.network, host.number + 1, host.name, folder)
    machine.addr = host.addr
    return machine


def make_image(host: NspawnHost, folder: Path) -> None:
    """Makes a host that is off, and was made of `machine_template`, into the image of a `QemuHost`. That is a machine which
    has booted, but not yet started its agent: a boot takes a minute of processor time, and few drills are about that."""
    machine = make_machine(host, folder)
    try:
        machine.begin()
        machine.wait().output("systemctl is-system-running --wait")
        machine.save(folder)
    finally:
        machine.close()


class QemuHost(SshHost):
    """`image` is from `make_image`, and stays as it is."""

    def __init__(self, network: HostNetwork, number: int, name: str, image: Path) -> None:
        super().__init__(network, number, name)
        self._image, self._qemu = image, None
        self._is_saved = (image / "memory").exists()
        self.folder.mkdir()
        run(
            "qemu-img",
            "create",
            "-f",
            "qcow2",
            "-F",
            "qcow2",
            "-b",
            image / "booted" if self._is_saved else image / "root",
            self.folder / "root",
        )
        for letter in DRIVES:
            run("truncate", "-s", f"{DRIVE_MB}M", self.folder / letter)
        self.plugged = set(DRIVES)
        """The drives that the next start has."""
        run(*network.inside("ip", "tuntap", "add", "tap0", "mode", "tap"))
        run(*network.inside("ip", "link", "set", "tap0", "master", "br0", "up"))

    def begin(self) -> None:
        words = [
            *f"qemu-system-x86_64 -accel tcg -cpu {CPU} -m {MEMORY_MB} -nodefaults -display none".split(),
            *[
                "-serial",
                "file:console.log",
                "-qmp",
                "unix:monitor,server,nowait",
                "-kernel",
                self._image / "loader",
            ],
            *[
                "-drive",
                "id=root,file=root,if=virtio,cache=unsafe",
                "-device",
                "ahci,id=sata",
                "-device",
                "virtio-scsi",
            ],
            *[
                "-netdev",
                "tap,id=net,ifname=tap0,script=no,downscript=no",
                "-device",
                "virtio-net,netdev=net",
            ],
        ]
        for letter in sorted(self.plugged):
            words += ["-drive", _drive(letter), "-device", _device(letter)]
        words += ["-incoming", f"exec:cat {self._image / 'memory'}"] * self._is_saved
        self._qemu = subprocess.Popen(self.network.inside(*words), cwd=self.folder, stdin=subprocess.DEVNULL)

    def wait(self) -> QemuHost:
        try:
            wait_until(
                lambda: not self.ssh("test ! -e /run/nologin").returncode, f"{self.name} is up", BOOT_S, 5
            )
        except AssertionError as error:
            raise AssertionError((self.folder / "console.log").read_text(errors="replace")[-2000:]) from error
        if self._is_saved:
            self._is_saved = False
            self._set_clock()
            self.output(START_AGENT)
        return self

    def _set_clock(self) -> None:
        """Sends the time when the login is done, which takes seconds."""
        command = self.ssh_command("echo; read now; date -s @$now")
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as login:
            assert login.stdout is not None and login.stdout.readline()
            login.communicate(f"{time.time():.3f}\n")

    def save(self, image: Path) -> None:
        """Stops the machine, and adds its memory and its disk to its image."""
        self._monitor("migrate_set_parameter max-bandwidth 10G")
        self._monitor(f'migrate -d "exec:cat >{image / "memory"}"')
        wait_until(lambda: "status: completed" in self._ask("info migrate"), "the memory is saved", BOOT_S, 1)
        self.unplug()
        run("cp", self.folder / "root", image / "booted")

    def ssh_command(self, command: str, user: str = "root", *options: str) -> list[str]:
        return super().ssh_command(command, user, "-o", "ConnectTimeout=60", *options)

    def write(self, name: str, text: str) -> None:
        """Writes a file of the host. `name` is relative to its root."""
        command = f"install -D -m 644 /dev/stdin {shlex.quote(f'/{name}')}"
        subprocess.run(self.ssh_command(command), input=text, text=True, check=True)

    def pull(self, letter: str) -> None:
        """Pulls a SCSI drive out."""
        self.plugged.remove(letter)
        self._monitor(f"device_del drive-{letter}")

    def push(self, letter: str) -> None:
        self.plugged.add(letter)
        self._monitor(f"drive_add 0 {_drive(letter)}")
        self._monitor(f"device_add {_device(letter)}")

    def break_drive(self, letter: str) -> None:
        """Leaves a drive attached, but has it answer all reading and writing with errors, until the machine is off."""
        self._monitor(f"drive_del {letter}")

    def throttle(self) -> None:
        """Makes all drives as slow as a worn memory card, until the machine is off."""
        for name in ("root", *self.plugged):
            self._monitor(f"block_set_io_throttle {name} 50000 0 0 3 0 0")

    def _monitor(self, line: str) -> None:
        assert (answer := self._ask(line).strip()) in ("", "OK"), f"{line}: {answer}"

    def _ask(self, line: str) -> str:
        command = {"execute": "human-monitor-command", "arguments": {"command-line": line}}
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(self.folder / "monitor"))
            connection.sendall(b'{"execute": "qmp_capabilities"}' + json.dumps(command).encode())
            answers = (each["return"] for each in map(json.loads, connection.makefile()) if "return" in each)
            _, answer = next(answers), next(answers)
        return answer

    def shut_down(self) -> None:
        assert self._qemu is not None
        self.ssh("systemctl poweroff")
        self._qemu.wait(BOOT_S)

    def unplug(self) -> None:
        if self._qemu is not None:
            self._qemu.kill()
            self._qemu.wait()

    def close(self) -> None:
        self.unplug()
        (self.folder / "root").unlink()


def _drive(letter: str) -> str:
    return f"id={letter},file={letter},format=raw,if=none,cache=unsafe,werror=report"


def _device(letter: str) -> str:
    return f"{DRIVES[letter]},id=drive-{letter},drive={letter},serial=DRILL-{letter.upper()}"
