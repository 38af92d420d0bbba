"""Skips tests whose program, root rights or test disk are missing, and names the Debian package to install.

    pytestmark = needs("ssh")               # or one test: @needs("dbus-daemon", root=True)
    need("tmux")                            # within a test or a fixture
    with small_disk(tmp_path / "d", "4m"):  # a file system that can be filled

If `CI` is set, a missing program fails the test instead, so that no test is skipped unnoticed. `python -m tests.needs`
lists the packages that `make test-all` and the tests on hosts lack.
"""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

PLUGINS = "/usr/lib/nagios/plugins"
OLD_PYTHON = "/usr/bin/python3.11"
"""Debian 12's Python, on which the installer and the start of the demo have to work."""
PACKAGES = {
    OLD_PYTHON: "python3.11",
    f"{PLUGINS}/check_dummy": "monitoring-plugins-basic",
    "cc": "gcc",
    "chattr": "e2fsprogs",
    "curl": "curl",
    "dbus-daemon": "dbus-daemon",
    "faketime": "faketime",
    "free": "procps",
    "git": "git",
    "htop": "htop",
    "ip": "iproute2",
    "journalctl": "systemd",
    "make": "make",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.ext4": "e2fsprogs",
    "mkfs.xfs": "xfsprogs",
    "nats-server": "nats-server",
    "nft": "nftables",
    "prometheus-node-exporter": "prometheus-node-exporter",
    "promtool": "prometheus",
    "pzstd": "zstd",
    "ss": "iproute2",
    "ssh": "openssh-client",
    "ssh-agent": "openssh-client",
    "ssh-keygen": "openssh-client",
    "sshd": "openssh-server",
    "systemd-analyze": "systemd",
    "systemd-notify": "systemd",
    "tmux": "tmux",
    "zstd": "zstd",
}
"""The Debian package of each program that `make test-all` can use."""
HOSTS_PACKAGES = {
    "debootstrap": "debootstrap",
    "findmnt": "util-linux",
    "nsenter": "util-linux",
    "systemd-nspawn": "systemd-container",
}
"""The Debian packages of the programs that only the tests on hosts use."""
MACHINE_PACKAGES = {"qemu-system-x86_64": "qemu-system-x86", "qemu-img": "qemu-utils", "mke2fs": "e2fsprogs"}
"""The Debian packages of the programs that only the test machine of the drills uses."""
SOAK_PACKAGES = {"chromium": "chromium", "fsfreeze": "util-linux", "prometheus": "prometheus"}
"""The Debian packages of the programs that only soak tests use."""
UNPACKAGED = {"micromamba": "install micromamba, from conda-forge"}
"""Programs that Debian doesn't have, and how to get them."""

needs = pytest.mark.needs


def find(program: str) -> str | None:
    """Returns the path of a program. Also searches the `sbin` beside each `bin` of PATH, because an ordinary user's
    PATH lacks it."""
    folders = os.environ.get("PATH", os.defpath).split(os.pathsep)
    beside = [str(Path(folder).with_name("sbin")) for folder in folders if Path(folder).name == "bin"]
    return shutil.which(program, path=os.pathsep.join(folders + beside))


def need(*programs: str, root: bool = False) -> None:
    """Skips the test unless these programs are installed and, with `root`, the tests run as root."""
    missing = [program for program in programs if find(program) is None]
    lacking = ["root"] * (root and os.geteuid() != 0) + missing
    if not lacking:
        return
    reason = f"needs {', '.join(lacking)}"
    reason += "".join(f"; {UNPACKAGED[program]}" for program in missing if program in UNPACKAGED)
    packages = PACKAGES | HOSTS_PACKAGES | MACHINE_PACKAGES | SOAK_PACKAGES
    if names := {packages[program] for program in missing if program not in UNPACKAGED}:
        reason += f": apt install {' '.join(sorted(names))}"
    if missing and os.environ.get("CI"):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


def wrong_clock(offset: str | Path) -> dict[str, str]:
    """Returns the variables that move the clock of a process by `offset`, such as `+1h`, or by what that file says at the
    time. Skips the test if libfaketime isn't installed."""
    need("faketime")
    return {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "FAKETIME_TIMESTAMP_FILE" if isinstance(offset, Path) else "FAKETIME": str(offset),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        # Unless this is 0, Python's threads spin while they wait for each other, and take ten times as long.
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
        # With shifted file times, Python would compile every module again, and spoil the bytecode of all other tests.
        "NO_FAKE_STAT": "1",
    }


@contextlib.contextmanager
def small_disk(place: Path, size: str) -> Iterator[Path]:
    """Mounts an empty file system of that size (`4m`) at a folder. Skips the test if mounting isn't allowed."""
    need(root=True)
    place.mkdir(parents=True, exist_ok=True)
    words = ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", str(place)]
    if subprocess.run(words, capture_output=True).returncode != 0:
        pytest.skip("may not mount a file system here")
    try:
        yield place
    finally:
        subprocess.run(["umount", "-l", str(place)], check=True)


@contextlib.contextmanager
def loop_disk(place: Path, kind: str, megabytes: int) -> Iterator[Path]:
    """Mounts a new ext4, xfs or btrfs in a file beside a folder. Skips the test if the kernel can't."""
    need(f"mkfs.{kind}", root=True)
    place.mkdir(parents=True)
    with (image := place.with_suffix(".img")).open("wb") as file:
        file.truncate(megabytes << 20)
    subprocess.run([str(find(f"mkfs.{kind}")), "-q", image], check=True, capture_output=True)
    if subprocess.run(["mount", "-o", "loop", image, place], capture_output=True).returncode != 0:
        pytest.skip(f"may not mount {kind} here")
    try:
        yield place
    finally:
        subprocess.run(["umount", "-l", place], check=True)
        image.unlink()


def summary(reasons: Iterable[str]) -> str:
    """Returns one line that says how to run the tests that `need` skipped. Empty if it skipped none."""
    ours = [reason for reason in reasons if "needs root" in reason or ": apt install " in reason]
    packages = {name for reason in ours for name in reason.partition(": apt install ")[2].split()}
    ways = [f"apt install {' '.join(sorted(packages))}"] if packages else []
    ways += ["be root"] if any("needs root" in reason for reason in ours) else []
    return f"skipped {len(ours)} tests; to run them: {', '.join(ways)}" if ours else ""


if __name__ == "__main__":
    wanted = PACKAGES | HOSTS_PACKAGES
    print(*sorted({package for program, package in wanted.items() if find(program) is None}))
