"""Tests that planning refuses a host that can't install the agent. The hosts have no login, so nothing can be copied."""

import asyncio
import errno
import gzip
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from agent.system.home import Home
from discovery.errors import LocalError
from tests.tui.deploy.test_deploy import inspected, planned
from tui.deploy.bundle.packages import Bundle
from tui.deploy.bundle.platform import Platform
from tui.deploy.bundle.python_archive import PythonArchive
from tui.deploy.bundle.python_builds import LIST
from tui.deploy.installer.on_host import os_error_text
from tui.deploy.plan import python_choice
from tui.deploy.plan.planned_host import DISK_OVERHEAD, PlannedHost
from tui.deploy.procedure import firewall_advice
from tui.deploy.ssh.host_scripts import FileSystem
from tui.deploy.ssh.ssh_login import HostError

Plan = Callable[..., PlannedHost]
ARCHIVE_BYTES = 1_100_000
NEEDED = round(DISK_OVERHEAD * 2 * ARCHIVE_BYTES)
HAS_PYTHON = {"pythons": {"system": ["3.15.2-a"], "user": []}}


@pytest.fixture
def bundle_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Replaces every download, and returns the fake that packs the libraries."""
    archive = tmp_path / "any.tar.gz"
    archive.write_bytes(gzip.compress(bytes(ARCHIVE_BYTES)))
    python = Mock(return_value=PythonArchive("3.15.2", "x86_64", "glibc", "a", archive))
    code = tmp_path / "code.tar.gz"
    code.write_bytes(gzip.compress(bytes(ARCHIVE_BYTES // 2)))
    bundle = Mock(return_value=Bundle("2", "2-b", code, "libraries", code))
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", str(LIST))
    monkeypatch.setattr(python_choice, "bundled_python", python)
    monkeypatch.setattr(python_choice, "python_from", python)
    monkeypatch.setattr(python_choice, "bundle_for", bundle)
    monkeypatch.setattr(Bundle, "on_python", lambda bundle, name: bundle)
    return bundle


@pytest.fixture
def plan(tmp_path: Path, bundle_for: Mock) -> Plan:
    def plan(
        facts: dict[str, Any], python: str | None = None, wheels: Path | None = None, **stand: Any
    ) -> PlannedHost:
        planner = python_choice.Planner(python, wheels, Home.open(tmp_path / "home"), print)
        return asyncio.run(planner.plan(planned(inspected("web", {"root": True} | facts, **stand))))

    return plan


def disk(key: str, option: str = "rw", free: int | None = NEEDED, available: int = 0) -> dict[str, Any]:
    return {"root": key != "user", "file_systems": {key: FileSystem("/mnt", [option], free, available)}}


@pytest.mark.parametrize(
    ("facts", "message"),
    [
        ({"machine": "armv6l", "python": None}, r"32-bit system \(armv6l\).*install a 64-bit system"),
        ({"machine": "i686", "python": None}, "32-bit system"),
        (
            {"machine": "armv7l", "kernel_machine": "aarch64", "python": None},
            "on a 64-bit kernel.*64-bit edition",
        ),
        ({"machine": "riscv64", "python": None}, "runs on riscv64.*with a check"),
        ({"libc": ("", [0, 0])}, "C library is unknown.*libc-bin"),
        ({"libc": ("glibc", [2, 27])}, "has glibc 2.27, and 2.28 or newer is needed; upgrade"),
        ({"lacks_tar": True}, "install the package tar"),
        (disk("system", "ro"), "^/opt/quarterdeck: .* read-only.*`mount -o remount,rw /mnt`"),
        (disk("system", "noexec"), "noexec.*`mount -o remount,exec /mnt`"),
        (disk("system", free=NEEDED - 1), "needs at least 3 MB, and the file system /mnt has 2 MB free"),
        (disk("user"), "^/home/ops1/.* has 0 MB free"),
        (disk("state", "ro"), "^/var/lib/quarterdeck: .* read-only"),
        (disk("units", "ro"), "^/etc/systemd/system: .* read-only"),
    ],
)
def test_unfit_host_is_refused_with_cause_and_fix(plan: Plan, facts: dict[str, Any], message: str) -> None:
    with pytest.raises(HostError, match=message):
        plan(facts)


@pytest.mark.parametrize(
    "facts",
    [
        {"libc": ("glibc", [2, 28])},
        {"libc": ("musl", [1, 2])},
        {"machine": "aarch64"},
        {"lacks_tar": True} | HAS_PYTHON,
        disk("system", "errors=remount-ro"),
        disk("system", free=None),
        disk("system", free=NEEDED // 2) | HAS_PYTHON,
        disk("user", available=NEEDED),
        disk("state", "noexec"),
        disk("system", "ro") | {"root": False},
        disk("units", "ro") | {"root": False},
    ],
)
@pytest.mark.slow_variants
def test_fit_host_is_planned(plan: Plan, facts: dict[str, Any]) -> None:
    assert plan(facts).python.bundled


def test_running_host_is_checked_only_for_what_it_gets(plan: Plan) -> None:
    running: dict[str, Any] = {"blank": False, "record": {"row": {"id": "1"}}}
    assert plan(disk("units", "ro") | {"lacks_tar": True}, version="1-a", **running).copy_text()
    assert not plan(disk("system", "ro"), version="2-b", **running).copy_text()
    with pytest.raises(HostError, match="read-only"):
        plan(disk("system", "ro"), version="1-a", **running)


def test_32_bit_host_with_python_is_refused_only_without_packages(
    plan: Plan, bundle_for: Mock, capsys: pytest.CaptureFixture[str]
) -> None:
    arm = {"machine": "armv7l"}
    assert not plan(arm, "bundled").python.bundled
    assert "no build for its processor" in capsys.readouterr().out
    bundle_for.side_effect = LocalError("no msgspec")
    with pytest.raises(HostError, match=r"32-bit system.*check$"):
        plan(arm)
    with pytest.raises(HostError, match=r"32-bit system.*no msgspec"):
        plan(arm, wheels=Path("wheels"))
    with pytest.raises(HostError, match="has glibc"):
        plan({"libc": ("glibc", [2, 17])}, "system")
    with pytest.raises(LocalError, match=r"^no msgspec$"):
        plan({})


@pytest.mark.parametrize(
    ("python", "facts", "message"),
    [
        ("system", {"libc": ("", [0, 0])}, "C library is unknown"),
        ("given.tar.gz", {"machine": "armv7l"}, "32-bit"),
        ("given.tar.gz", {"libc": ("musl", [1, 2])}, "the host is x86_64 with musl"),
    ],
)
def test_named_python_has_to_fit(plan: Plan, python: str, facts: dict[str, Any], message: str) -> None:
    with pytest.raises(HostError, match=message):
        plan(facts, python)


def test_unreadable_named_python_has_no_fallback(plan: Plan, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(python_choice, "python_from", Mock(side_effect=LocalError("unreadable")))
    with pytest.raises(LocalError, match="unreadable"):
        plan({}, "given.tar.gz")


def test_packages_are_packed_once_for_each_platform(tmp_path: Path, bundle_for: Mock) -> None:
    home = Home.open(tmp_path / "home")
    planner = python_choice.Planner(None, tmp_path, home, print)
    with asyncio.Runner() as runner:
        for machine in ("x86_64", "aarch64", "x86_64"):
            runner.run(planner.plan(planned(inspected("web", {"machine": machine}))))
    x86 = Platform((3, 15), "x86_64", ("glibc", 2, 36))
    assert [call.args for call in bundle_for.call_args_list] == [
        (platform, home, tmp_path) for platform in (x86, replace(x86, arch="aarch64"))
    ]


@pytest.mark.parametrize("firewall", ["ufw", "firewalld", ""])
def test_blocked_port_names_the_command_of_the_active_firewall_or_both(firewall: str) -> None:
    advice = firewall_advice(firewall, 7421)
    firewalld = "`firewall-cmd --permanent --add-port=7421/tcp --add-port=7421/udp && firewall-cmd --reload`"
    assert ("`ufw allow 7421`" in advice) == (firewall != "firewalld")
    assert (firewalld in advice) == (firewall != "ufw")


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (OSError(errno.ENOSPC, "Full", "/file"), "/code: Full; free up space there"),
        (OSError(errno.EDQUOT, "Quota"), "/code: Quota; free up space there"),
        (
            OSError(errno.EROFS, "Read-only", "/file"),
            "/file: Read-only; unless `dmesg` shows disk errors, remount it read-write",
        ),
        (OSError(errno.EACCES, "Denied", "/file"), "/file: Denied"),
        (OSError("other"), "other"),
    ],
)
def test_disk_error_on_the_host_names_path_and_fix(error: OSError, text: str) -> None:
    assert os_error_text(error, "/code") == text
