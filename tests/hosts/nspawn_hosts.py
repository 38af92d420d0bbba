"""Boots real Debian hosts for tests, each with its own systemd and sshd, in a network without a way to the outside.

A host is a systemd-nspawn container on an overlay of the template that all share. The folder `upper` holds every file that
was written on a host. The user `ann` is logged in from the time a test switches a host on until it goes down.
"""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from tests.hosts.downloads import PYTHON, agent_python, debian_template, run
from tests.waiting import wait_until

BOOT_S = 120.0
USER = "ann"
ADD_USER = (
    f"id {USER} || {{ useradd -m -s /bin/bash {USER} && cp -r ~/.ssh ~{USER} && chown -R {USER}: ~{USER}; }}"
)
ADD_SWITCH = "link add br0 address 02:00:00:00:00:01 type bridge"
"""Without an address of its own a bridge takes that of a port. When that host leaves, the others lose their router for a
minute."""


class SshHost:
    """A host of a network that the tests log in to. Its address is `10.98.0.1N`."""

    def __init__(self, network: HostNetwork, number: int, name: str) -> None:
        self.network, self.number, self.name = network, number, name
        self.addr = f"10.98.0.1{number}"
        self.folder = network.folder / f"host-{number}"

    def ssh_command(self, command: str, user: str = "root", *options: str) -> list[str]:
        """Returns the command line that runs a shell command on the host."""
        return self.network.inside("ssh", *options, *self.network.ssh_words, f"{user}@{self.addr}", command)

    def ssh(self, command: str, user: str = "root") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.ssh_command(command, user), capture_output=True, text=True, stdin=subprocess.DEVNULL
        )

    def output(self, command: str, user: str = "root") -> str:
        """Returns the output of a shell command that has to succeed."""
        done = self.ssh(command, user)
        assert done.returncode == 0, (
            f"{self.name}: {command}: exit {done.returncode}\n{done.stdout}{done.stderr}"
        )
        return done.stdout


class NspawnHost(SshHost):
    """One Debian host. `layers` lie on the template, the uppermost first."""

    def __init__(
        self, network: HostNetwork, number: int, template: Path, name: str, layers: Sequence[Path] = ()
    ) -> None:
        super().__init__(network, number, name)
        self.upper, self.root = self.folder / "upper", self.folder / "root"
        self.cgroup = network.cgroup / str(number)
        self._lower = ":".join(map(str, (*layers, template)))
        self._keeper: subprocess.Popen[bytes] | None = None
        self._login: subprocess.Popen[bytes] | None = None
        self._install()

    def _install(self) -> None:
        for path in (self.upper, self.folder / "work", self.root):
            path.mkdir(parents=True, exist_ok=True)
        layers = f"lowerdir={self._lower},upperdir={self.upper},workdir={self.folder / 'work'}"
        subprocess.run(["mount", "-t", "overlay", "overlay", "-o", layers, self.root], check=True)
        self.write("root/.ssh/authorized_keys", (self.network.folder / "key.pub").read_text())
        net = f"[Match]\nName=host0\n[Network]\nAddress={self.addr}/24\nGateway=10.98.0.1\n"
        self.write("etc/systemd/network/10.network", net)
        wants = self.root / "etc/systemd/system/multi-user.target.wants/systemd-networkd.service"
        if wants.is_symlink():
            return  # a layer is the disk of another host, which was set up
        wants.symlink_to("/lib/systemd/system/systemd-networkd.service")
        self.write("etc/hostname", f"{self.name}\n")
        self.write("etc/machine-id", "")
        self.write("etc/resolv.conf", "")
        for link in self.root.glob("etc/systemd/system/*.wants/podman*"):
            link.unlink()  # Podman fails within a container, unless a test sets it up
        # All hosts see the load of the machine that runs the tests, which is no trouble of theirs.
        self.write(
            "etc/systemd/system.conf.d/tests.conf",
            "[Manager]\nDefaultEnvironment=QD_CPU_BUDGET=100 QD_IGNORE_HARDWARE=* QD_IGNORE_DISKS=/\n",
        )

    def reinstall(self) -> None:
        """Switches the host off and gives it a fresh system, with new ssh host keys."""
        known = (self.root / "etc/hosts").read_text()
        self.close()
        self._install()
        self.write("etc/hosts", known)
        for key in self.root.glob("etc/ssh/ssh_host_*"):
            key.unlink()
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", self.root / "etc/ssh/ssh_host_ed25519_key")

    def allow_sudo(self, password: str, settings: str = "") -> None:
        """Lets the user run everything with sudo, which asks for this password. `settings` are lines of sudoers."""
        self.write("etc/sudoers.d/tests", settings + "\n")
        command = self.ssh_command(f"usermod -aG sudo {USER} && chpasswd")
        subprocess.run(command, input=f"{USER}:{password}\n".encode(), check=True)

    def install_python(self) -> None:
        """Installs the Python that Quarterdeck needs, under its versioned name. `python3` remains Debian's."""
        (self.root / "opt/python").mkdir()
        run(
            "cp", "-a", agent_python() / "python/bin", agent_python() / "python/lib", self.root / "opt/python"
        )
        (self.root / f"usr/local/bin/python{PYTHON}").symlink_to(f"/opt/python/bin/python{PYTHON}")

    def write(self, name: str, text: str) -> None:
        """Writes a file of the host. `name` is relative to its root."""
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def begin(self) -> None:
        """Boots the host."""
        log = (self.folder / "console.log").open("wb")
        # nsenter, because `ip netns exec` hides /sys/fs/cgroup. nspawn fails when the host reboots: start it again.
        boot = (
            f"systemd-nspawn --boot --system-call-filter='@keyring bpf' --network-bridge=br0 -D {self.root} "
        )
        boot += f"--machine={self.network.name}-{self.number} --register=no --keep-unit --resolv-conf=off"
        log_file = self.folder / "console.log"
        # In one cgroup, the systemd of one host would take the units of another for its own.
        _remove_cgroup(self.cgroup)
        self.cgroup.mkdir(parents=True, exist_ok=True)
        again = f"echo $$ >{self.cgroup}/cgroup.procs; "
        again += f"while {boot}; grep -q 'is being rebooted' {log_file}; do : >{log_file}; done"
        self._keeper = subprocess.Popen(
            self.network.inside("sh", "-c", again),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env={**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
            start_new_session=True,
        )

    def wait(self) -> NspawnHost:
        """Waits until ssh reaches the host, and logs the user in."""
        wait_until(
            lambda: self.ssh(f"test ! -e /run/nologin && {{ {ADD_USER}; }}").returncode == 0,
            lambda: "ssh\n" + (self.folder / "console.log").read_text(errors="replace")[-2000:],
            BOOT_S,
            step_s=0.5,
            pause_factor=0,
        )
        self._log_out()
        wait_until(self._is_logged_in, f"{USER} is logged in", BOOT_S)
        return self

    def _is_logged_in(self) -> bool:
        """Logs the user in, and again if that has failed."""
        if self._login is None or self._login.poll() is not None:
            self._log_out()
            self._login = subprocess.Popen(
                self.ssh_command("cat", USER), stdin=subprocess.PIPE, stderr=subprocess.DEVNULL
            )
        return bool(self.ssh(f"pgrep -xu {USER} cat").stdout)

    def _log_out(self) -> None:
        if self._login is not None:
            self._login.kill()
            self._login.communicate()
            self._login = None

    @property
    def off(self) -> bool:
        return self._keeper is None

    @property
    def init_pid(self) -> int:
        """Returns the id that the host's process 1 has on this machine."""
        assert self._keeper is not None
        below = psutil.Process(self._keeper.pid).children(recursive=True)
        return next(process.pid for process in below if process.name() == "systemd")

    def shut_down(self) -> None:
        """Switches the host off in order."""
        assert self._keeper is not None
        self.ssh("systemctl poweroff")
        self._keeper.wait(BOOT_S)
        self._keeper = None
        self._log_out()

    def unplug(self) -> None:
        """Ends all its processes at once, like a power failure."""
        self._log_out()
        if self._keeper is not None:
            all_of_it = psutil.Process(self._keeper.pid).children(recursive=True)
            self._keeper.kill()
            for process in all_of_it:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            psutil.wait_procs(all_of_it, timeout=10)
            self._keeper.wait()
            self._keeper = None

    def close(self) -> None:
        self.unplug()
        if subprocess.run(["umount", self.root]).returncode == 0:
            shutil.rmtree(self.upper)


class HostNetwork:
    """A network of such hosts. This machine is 10.98.0.1 in it. Use as a context manager.

    The hosts accept the ssh key `key` in the folder, which is made if it isn't there. If a process has several
    networks at the same time, each needs its own `suffix`.
    """

    def __init__(self, folder: Path, suffix: str = "") -> None:
        self.folder = folder
        self.name = f"qd{os.getpid()}{suffix}"
        self.machines: list[NspawnHost] = []
        self.cgroup = Path(run("findmnt", "-nt", "cgroup2", "-o", "TARGET").split()[0]) / self.name
        if not (folder / "key").exists():
            run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "ssh-key", "-f", folder / "key")
        subprocess.run(["ip", "netns", "add", self.name], check=True)
        for words in (
            "link set lo up",
            ADD_SWITCH,
            "addr add 10.98.0.1/24 dev br0",
            "link set br0 up",
        ):
            subprocess.run(self.inside("ip", *words.split()), check=True)

    @property
    def ssh_words(self) -> list[str]:
        """Returns the options with which the tests themselves log in."""
        options = (
            f"IdentityFile={self.folder / 'key'}",
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
            "KexAlgorithms=curve25519-sha256",  # a tenth of the default's processor time
            "LogLevel=ERROR",
            "ConnectTimeout=10",
            "BatchMode=yes",
        )
        return ["-F", "/dev/null", *(word for option in options for word in ("-o", option))]

    def inside(self, *words: str) -> list[str]:
        """Returns the command that runs `words` on this machine, in the hosts' network."""
        return ["nsenter", f"--net=/run/netns/{self.name}", *words]

    def up(self, *names: str, templates: Mapping[str, Path] | None = None) -> list[NspawnHost]:
        """Boots a host for each name, all at the same time. All hosts know each other by name. `templates`: the systems of
        those that don't have the usual one."""
        systems = dict.fromkeys(names, debian_template()) | dict(templates or {})
        new = [
            NspawnHost(self, number, systems[name], name)
            for number, name in enumerate(names, len(self.machines) + 1)
        ]
        self.machines += new
        known = "".join(f"{machine.addr} {machine.name}\n" for machine in self.machines)
        for machine in self.machines:
            machine.write("etc/hosts", f"127.0.0.1 localhost\n{known}")
        for machine in new:
            machine.begin()
        return [machine.wait() for machine in new]

    def add(self, name: str, *layers: Path) -> NspawnHost:
        """Returns a further host, which is off. Its disk is the template with these layers on it."""
        self.machines.append(NspawnHost(self, len(self.machines) + 1, debian_template(), name, layers))
        return self.machines[-1]

    def __getitem__(self, name: str) -> NspawnHost:
        return next(machine for machine in self.machines if machine.name == name)

    def __enter__(self) -> HostNetwork:
        return self

    def __exit__(self, *_: object) -> None:
        for machine in self.machines:
            machine.close()
        subprocess.run(["ip", "netns", "del", self.name], check=False)
        _remove_cgroup(self.cgroup)


def _remove_cgroup(cgroup: Path) -> None:
    """Removes a cgroup and those below it, as far as they are empty."""
    for folder, _, _ in os.walk(cgroup, topdown=False):
        with contextlib.suppress(OSError):
            Path(folder).rmdir()
