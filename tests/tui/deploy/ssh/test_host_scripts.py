"""Runs the scripts that probe a host in a real shell, with fake programs and fake system files."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tui.deploy.python_mirror import archive_of
from tui.deploy.installer.host_facts import USER_CODE
from tui.deploy.ssh.host_scripts import (
    INSTALL_SMARTMONTOOLS,
    MAY_SUDO,
    PROBE,
    Facts,
    FileSystem,
    read_facts,
    read_file_system,
    read_libc,
    unpack_script,
)

REAL_TOOLS = ("cat", "cut", "tr", "head", "tail", "dd", "grep", "find", "cksum", "sort")
RECORD = {"mesh": "lab", "name": "web", "version": "1-a", "unit": ""}
PYTHON = {
    "python/bin/python3": b"#!/bin/sh\necho 3 13 2 /brought\n",
    "python/data": b"a",
    "python/whole": b"",
}
NEEDS_TTY = "echo 'you must have a tty to run sudo' >&2; exit 1"


class ProbedHost:
    """A folder that stands for the root of a host, where the user ops logs in."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.write("etc/os-release", 'PRETTY_NAME="Debian 12"')
        self.write("etc/machine-id", "m1\n")
        self.write("proc/sys/kernel/random/boot_id", "b1\n")
        self.write("proc/self/mounts", "/dev/a / ext4 rw 0 0\n")
        self.log_in(1000)
        self.program("getent", f"echo ops:x:1000:1000::{root}/home:/bin/sh")
        self.program("uname", "case $1 in -n) echo web ;; -m) echo aarch64 ;; esac")
        self.program("getconf", "case $1 in LONG_BIT) echo 64 ;; *) echo glibc 2.36 ;; esac")
        for name in REAL_TOOLS:
            (root / "bin" / name).symlink_to(str(shutil.which(name)))

    def write(self, name: str, text: str = "") -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)
        path.write_text(text)
        return path

    def program(self, name: str, script: str = "") -> None:
        self.write(f"bin/{name}", f"#!/bin/sh\n{script}\n").chmod(0o755)

    def remove(self, name: str) -> None:
        (self.root / "bin" / name).unlink()

    def log_in(self, uid: int, groups: str = "ops") -> None:
        self.program("id", f"case $1 in -u) echo {uid} ;; -un) echo ops ;; -Gn) echo {groups} ;; esac")

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        script = re.sub(
            r'(?<=[ "<])/(?=etc/|run/|var/|opt/|proc/|sys/|usr/sbin/)', f"{self.root}/", script
        ).replace("/$$/", "/self/")
        env = {
            "PATH": f"{self.root}/bin",
            "HOME": f"{self.root}/other",
            "SSH_CONNECTION": "192.0.2.9 5 192.0.2.1 2222",
        }
        return subprocess.run(["/bin/sh", "-c", script], env=env, capture_output=True, text=True)

    def facts(self) -> Facts:
        values = dict(re.findall(r"(?m)^quarterdeck (\w+)=(.*)", self.run(PROBE).stdout))
        assert values["done"] == "yes"
        return read_facts(values)


@pytest.fixture
def host(tmp_path: Path) -> ProbedHost:
    return ProbedHost(tmp_path)


def unpack(code: Path, archive: bytes) -> subprocess.CompletedProcess[bytes]:
    # A real sync would wait for every disk of this machine.
    script = "sync() { :; }; umask 077\n" + unpack_script(str(code), "3.15.2-a", True)
    return subprocess.run(["sh", "-c", script], input=archive, capture_output=True)


def test_facts_of_a_bare_host(host: ProbedHost) -> None:
    absent = ("gzip", "root", "sudo", "sudo_asks", "sudo_needs_tty", "admin", "systemd", "manager", "linger")
    assert host.facts() == {
        **dict.fromkeys(absent, False),
        "drives_without_smartctl": [],
        "lacks_podman_socket": False,
        "id": "m1 b1",
        "hostname": "web",
        "os": "Debian 12",
        "user": "ops",
        "folder": f"{host.root}/home",
        "machine": "aarch64",
        "kernel_machine": "aarch64",
        "libc": ("glibc", [2, 36]),
        "python": None,
        "brought": None,
        "pythons": {"system": [], "user": []},
        "deployed": {"system": None, "user": None},
        "installed": {"system": False, "user": False},
        "home_of": "",
        "address": "192.0.2.1",
        "ssh_port": 2222,
        "lacks_tar": True,
        "read_only": False,
        "container": False,
        "firewall": "",
        "file_systems": dict.fromkeys(("system", "user", "state", "units")),
    }


@pytest.mark.slow
def test_facts_of_an_equipped_host(host: ProbedHost) -> None:
    host.program("tar")
    host.program("gzip")
    host.program("systemctl", '[ -d "$XDG_RUNTIME_DIR" ]')
    host.write("run/systemd/system/unit")
    facts = host.facts()
    assert facts["systemd"] and facts["gzip"] and not facts["lacks_tar"] and not facts["manager"]
    host.write("run/user/1000/bus")
    assert host.facts()["manager"] and not host.facts()["linger"]
    host.write("var/lib/systemd/linger/ops")
    assert host.facts()["linger"]


@pytest.mark.parametrize("group", ["sudo", "wheel", "admin"])
@pytest.mark.slow_variants
def test_admin_groups(host: ProbedHost, group: str) -> None:
    host.log_in(1000, f"ops {group}")
    assert host.facts()["admin"]


def test_home_is_known_without_getent(host: ProbedHost) -> None:
    host.remove("getent")
    assert host.facts()["folder"] == f"{host.root}/other"


@pytest.mark.parametrize("tool", ["cat", "cut", "id", "tr", "uname"])
def test_missing_tool_is_named(host: ProbedHost, tool: str) -> None:
    host.remove(tool)
    result = host.run(PROBE)
    assert (result.stdout, result.stderr) == ("", f"{tool} is missing there; install coreutils\n")


@pytest.mark.parametrize(
    ("program", "output", "libc"),
    [
        ("ldd", "ldd (GNU libc) 2.34", ("glibc", [2, 34])),
        (
            "libc.so.6",
            "GNU C Library (Debian GLIBC 2.41-12) stable release version 2.41.",
            ("glibc", [2, 41]),
        ),
        ("libc-2.28.so", "GNU C Library (GNU libc) stable release version 2.28.", ("glibc", [2, 28])),
        ("ld-musl-aarch64.so.1", "musl libc (aarch64)\nVersion 1.1.24", ("musl", [1, 1])),
        ("libcap.so.2", "glibc 2.99", ("", [0, 0])),
    ],
)
@pytest.mark.slow_variants
def test_c_library_without_getconf(host: ProbedHost, program: str, output: str, libc: object) -> None:
    host.remove("getconf")
    host.program(program, f"echo '{output}' >&2")
    host.write("proc/self/maps", f"7f-80 r-xp 0 fe:00 12    {host.root}/bin/{program}\n")
    assert host.facts()["libc"] == libc


def test_only_musl_has_a_default_version() -> None:
    assert read_libc("musl libc") == ("musl", [1, 2])
    assert read_libc("sh: 1: ldd: not found") == ("", [0, 0])


@pytest.mark.parametrize(
    ("kernel", "elf_class", "machine"),
    [("aarch64", 1, "armv7l"), ("x86_64", 1, "i686"), ("x86_64", 2, "x86_64")],
)
@pytest.mark.slow_variants
def test_word_size_without_getconf(host: ProbedHost, kernel: str, elf_class: int, machine: str) -> None:
    host.remove("getconf")
    host.program("uname", f"echo {kernel}")
    shell = host.write("shell", f"\x7fELF{chr(elf_class)}\0")
    host.program("dd", f'shift; exec {shutil.which("dd")} if={shell} "$@"')
    facts = host.facts()
    assert (facts["machine"], facts["kernel_machine"]) == (machine, kernel)


def test_file_system_is_the_last_mount_of_the_nearest_existing_folder(host: ProbedHost) -> None:
    host.write("opt/other")
    host.program(
        "df", "echo Filesystem; case $2 in */opt/) echo b 9 4 3 50% /opt ;; *) echo a 2 1 1 50% / ;; esac"
    )
    host.write(
        "proc/self/mounts",
        "b /opt xfs rw 0 0\nb /opt xfs ro,noexec 0 0\na / xfs rw 0 0\nc /opt/x xfs ro 0 0\n",
    )
    assert host.facts()["file_systems"] == {
        "system": FileSystem("/opt", ["ro", "noexec"], 5120, 3072),
        **dict.fromkeys(("user", "state", "units"), FileSystem("/", ["rw"], 1024, 1024)),
    }


def test_unusual_output_of_df() -> None:
    assert read_file_system("ramfs 0 0 0 - /my disk", "rw") == FileSystem("/my disk", ["rw"], None, None)
    assert read_file_system("nas:/a b 9 8 -1 101% /", "rw") == FileSystem("/", ["rw"], 1024, 0)


@pytest.mark.parametrize(
    ("ufw", "firewalld_status", "firewall"), [("no", 3, ""), ("yes", 3, "ufw"), ("no", 0, "firewalld")]
)
@pytest.mark.slow_variants
def test_only_an_active_firewall_counts(
    host: ProbedHost, ufw: str, firewalld_status: int, firewall: str
) -> None:
    host.write("etc/ufw/ufw.conf", f"# ENABLED=yes\nENABLED={ufw}\n")
    host.program("firewall-cmd")
    host.program("systemctl", f"exit {firewalld_status}")
    assert host.facts()["firewall"] == firewall


@pytest.mark.parametrize(
    ("sudo", "script", "expected"),
    [
        ('[ "$1" = -n ]', None, (True, False, False)),
        ("exit 1", None, (False, True, False)),
        (NEEDS_TTY, None, (False, False, True)),
        (NEEDS_TTY, "exit 0", (True, False, True)),
        (NEEDS_TTY, "exit 1", (False, True, True)),
    ],
)
@pytest.mark.slow_variants
def test_sudo_is_probed(host: ProbedHost, sudo: str, script: str | None, expected: object) -> None:
    host.program("sudo", sudo)
    if script:
        host.program("script", script)
    facts = host.facts()
    assert (facts["sudo"], facts["sudo_asks"], facts["sudo_needs_tty"]) == expected


@pytest.mark.parametrize("through_terminal", [False, True])
@pytest.mark.parametrize(
    ("output", "allowed"),
    [
        ("ops may not run sudo", "no"),
        ("not in the sudoers", "no"),
        ("afraid I cannot", "no"),
        ("password required", "yes"),
    ],
)
def test_user_outside_sudoers(host: ProbedHost, output: str, allowed: str, through_terminal: bool) -> None:
    host.program("sudo", NEEDS_TTY)
    host.program("script" if through_terminal else "sudo", f"echo {output} >&2")
    assert host.run(MAY_SUDO).stdout == f"quarterdeck done={allowed}\n"


def test_earlier_deployments_are_found_and_root_has_no_user_agent(host: ProbedHost) -> None:
    system_record = host.write("opt/quarterdeck/deployed.json", json.dumps(RECORD, indent=1))
    host.write(f"home/{USER_CODE}/deployed.json", json.dumps(RECORD | {"name": "own"}))
    host.write(f"home/{USER_CODE}/host.json", json.dumps({"machine_id": "m2", "hostname": "db"}))
    facts = host.facts()
    assert facts["deployed"] == {"system": RECORD, "user": RECORD | {"name": "own"}}
    assert facts["installed"] == {"system": True, "user": True} and facts["home_of"] == "db"
    system_record.unlink()
    system_record.with_name("current").symlink_to("gone")
    host.log_in(0)
    host.program("sudo")
    facts = host.facts()
    assert facts["deployed"] == {"system": None, "user": None}
    assert facts["installed"] == {"system": True, "user": False} and facts["root"] and not facts["sudo"]


@pytest.mark.slow
def test_default_python_is_preferred_unless_too_old(host: ProbedHost) -> None:
    host.program("python3", "echo 3 10 4 /old")
    assert host.facts()["python"] is None
    for minor in (11, 12):
        host.program(f"python3.{minor}", f"echo 3 {minor} 1 /new")
        assert host.facts()["python"] == {"path": "/new", "version": [3, minor], "number": f"3.{minor}.1"}
    host.program("python3", f'exec {sys.executable} "$@"')
    assert Path(host.facts()["python"]["path"]).samefile(sys.executable)


def test_python_that_can_run_an_agent_is_preferred_to_the_default(host: ProbedHost) -> None:
    host.program("python3", "echo 3 11 2 /default")
    host.program("python3.13", "echo 3 13 1 /newer")
    assert host.facts()["python"]["path"] == "/default"
    host.program("python3.15", "echo 3 15 1 /recent")
    assert host.facts()["python"]["path"] == "/recent"


@pytest.mark.parametrize(("key", "folder"), [("system", "opt/quarterdeck"), ("user", f"home/{USER_CODE}")])
@pytest.mark.slow_variants
def test_unpacked_python_counts_until_a_file_changes(host: ProbedHost, key: str, folder: str) -> None:
    code = host.root / folder
    assert unpack(code, archive_of(PYTHON)).returncode == 0
    assert (code / "python/3.15.2-a/bin").stat().st_mode & 0o777 == 0o755
    host.write(f"{folder}/python/3.15.2-a/cached.pyc")
    facts = host.facts()
    assert facts["pythons"] == {"system": [], "user": [], key: ["3.15.2-a"]}
    assert facts["brought"]["path"] == "/brought" and facts["python"] is None
    host.write(f"{folder}/python/3.15.2-a/data", "b")
    facts = host.facts()
    assert facts["pythons"][key] == [] and facts["brought"] is None


def test_python_that_fails_to_unpack_or_run_is_not_installed(tmp_path: Path) -> None:
    broken = archive_of(PYTHON | {"python/bin/python3": b"#!/bin/sh\necho no ssl >&2; exit 1"})
    for archive, message in ((broken, b"no ssl"), (b"junk", b"can't be unpacked")):
        result = unpack(tmp_path, archive)
        assert result.returncode and message in result.stderr
        assert not [*(tmp_path / "python").iterdir()]


def test_fixed_drives_are_named_only_outside_a_container_and_without_smartctl(host: ProbedHost) -> None:
    for name, removable, model in (("sda", 0, "WDC WD40  "), ("sdb", 1, "Stick"), ("nvme0n1", 0, "Samsung")):
        host.write(f"sys/block/{name}/removable", f"{removable}\n")
        host.write(f"sys/block/{name}/device/model", f"{model}\n")
    host.write("sys/block/sda/device/vendor", "ATA     \n")
    assert host.facts()["drives_without_smartctl"] == ["ATA WDC WD40", "Samsung"]
    for program in ("smartctl", "systemd-detect-virt"):
        host.program(program)
        assert host.facts()["drives_without_smartctl"] == []
        host.remove(program)


@pytest.mark.parametrize(("state", "is_lacking"), [("disabled", True), ("enabled", False), ("masked", False)])
def test_podman_socket_is_lacking_if_it_is_disabled_and_podman_was_used(host, state, is_lacking) -> None:
    host.program("podman")
    host.program("systemctl", f"echo {state}")
    assert not host.facts()["lacks_podman_socket"]
    host.write("var/lib/containers/storage/db.sql")
    assert host.facts()["lacks_podman_socket"] == is_lacking


def test_installation_updates_the_package_lists_only_if_it_needs_them(host: ProbedHost) -> None:
    lists = host.root / "lists"
    assert "neither apt-get" in host.run(INSTALL_SMARTMONTOOLS).stderr
    host.program("apt-get", f"case $* in *update) echo >>{lists} ;; *smartmontools) [ -e {lists} ] ;; esac")
    assert [host.run(INSTALL_SMARTMONTOOLS).stdout for _ in range(2)] == ["quarterdeck done=yes\n"] * 2
    assert lists.read_text() == "\n"
