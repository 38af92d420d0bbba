"""Tests which package managers a reboot waits for."""

import asyncio
import contextlib
import fcntl
import os
import signal
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from agent.jobs.reboot_blockers import package_managers, reboot_blockers
from agent.system.files.path_calls import PathHangs
from discovery.errors import Refused, Unreachable
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs


def make(path: Path, text: str = "") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_package_manager_counts_while_it_holds_its_lock(tmp_path: Path) -> None:
    with make(tmp_path / "var/lib/dpkg/lock-frontend").open("w") as lock:
        assert package_managers(tmp_path) == []
        fcntl.lockf(lock, fcntl.LOCK_EX)
        (found,) = package_managers(tmp_path)
        assert found.endswith(f" (pid {os.getpid()})")
    assert package_managers(tmp_path) == []


def test_pid_file_counts_only_while_its_process_lives(tmp_path: Path) -> None:
    make(tmp_path / "run/zypp.pid")
    make(tmp_path / "run/yum.pid", str(2**22 + 1))
    assert package_managers(tmp_path) == []
    make(tmp_path / "var/lib/dnf/rpmdb_lock.pid", f"{os.getpid()}\n")
    assert len(package_managers(tmp_path)) == 1


@pytest.mark.real_time
@needs("dbus-daemon")
def test_reboot_waits_for_a_look_without_an_answer_but_not_for_a_missing_logind(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hangs() -> list[str]:
        raise PathHangs("/var/lib")

    async def scenario(there: FakeSystemd) -> None:
        assert await reboot_blockers() == []
        os.kill(there.bus_pid, signal.SIGSTOP)
        monkeypatch.setattr("agent.host.services.systemd.systemd_dbus.CONNECT_TIMEOUT_S", 0.05)
        monkeypatch.setattr("agent.jobs.reboot_blockers.package_managers", hangs)
        managers, logind = await reboot_blockers()
        os.kill(there.bus_pid, signal.SIGCONT)
        assert "/var/lib does not respond" in managers and logind.startswith("logind")

    monkeypatch.setattr("agent.jobs.reboot_blockers.package_managers", list)
    run_scenario(socket_folder, monkeypatch, scenario)


def test_lock_on_another_device_counts_only_if_the_process_has_the_file_open(tmp_path: Path) -> None:
    lock = make(tmp_path / "var/lib/dpkg/lock")
    stat = lock.stat()
    proc = tmp_path / "proc"
    devices = {7: "fff:ff", 8: "fff:ff", 9: f"{os.major(stat.st_dev):x}:{os.minor(stat.st_dev):x}"}
    lines = [f"1: POSIX ADVISORY WRITE {pid} {device}:{stat.st_ino} 0 EOF" for pid, device in devices.items()]
    make(proc / "locks", "\n".join(["1: -> POSIX ADVISORY WRITE 6 0:0:0 0 EOF", *lines]))
    for pid, target in ((7, lock.resolve()), (8, tmp_path)):
        make(proc / f"{pid}/comm", "dpkg\n")
        (proc / f"{pid}/fd").mkdir()
        (proc / f"{pid}/fd/3").symlink_to(target)
    make(tmp_path / "var/lib/pacman/db.lck")
    assert package_managers(tmp_path, proc) == [
        "dpkg (pid 7)",
        "a package manager",
        "pacman (/var/lib/pacman/db.lck exists)",
    ]


def test_blocking_shutdown_inhibitors_and_failed_readings_block(monkeypatch: pytest.MonkeyPatch) -> None:
    logind = AsyncMock()
    managers = AsyncMock(side_effect=PermissionError())
    monkeypatch.setattr("agent.jobs.reboot_blockers.call_on_path", managers)
    monkeypatch.setattr("agent.jobs.reboot_blockers.find_bus", AsyncMock())
    monkeypatch.setattr("agent.jobs.reboot_blockers.open_systemd", lambda bus: contextlib.nullcontext(logind))
    logind.inhibitors.return_value = [
        ("sleep:shutdown", "backup", "copying", "block"),
        ("shutdown", "burner", "writing", "block-weak"),
        ("shutdown", "unattended-upgrades", "idle", "delay"),
        ("sleep", "player", "playing", "block"),
    ]
    assert asyncio.run(reboot_blockers()) == ["backup (inhibitor: copying)", "burner (inhibitor: writing)"]
    logind.inhibitors.side_effect = Refused("failed", "no logind")
    assert asyncio.run(reboot_blockers()) == []
    timeout = Unreachable("no answer")
    timeout.__cause__ = TimeoutError()
    managers.side_effect = OSError(5, "I/O error")
    for error in (timeout, OSError()):
        logind.inhibitors.side_effect = error
        assert len(asyncio.run(reboot_blockers())) == 2


def test_locks_of_apt_rpm_dnf_apk_and_zypper_all_count(tmp_path: Path) -> None:
    locks = (
        "var/lib/apt/lists/lock var/cache/apt/archives/lock var/lib/rpm/.rpm.lock "
        "usr/lib/sysimage/rpm/.rpm.lock run/dnf/rpmtransaction.lock lib/apk/db/lock"
    )
    for name in locks.split():
        with make(tmp_path / name).open("w") as lock:
            fcntl.lockf(lock, fcntl.LOCK_EX)
            assert package_managers(tmp_path), name
    for name in ("var/cache/dnf/download_lock.pid", "run/yum.pid", "run/zypp.pid"):
        pid_file = make(tmp_path / name, str(os.getpid()))
        assert package_managers(tmp_path), name
        pid_file.unlink()


@pytest.mark.parametrize(("is_isolated", "blockers"), [(False, ["dpkg (pid 7)"]), (True, [])])
def test_package_manager_blocks_unless_the_node_is_isolated_from_its_machine(
    monkeypatch, is_isolated, blockers
):
    find_bus = AsyncMock(return_value=None)
    monkeypatch.setattr("agent.jobs.reboot_blockers.machine", lambda: Mock(is_isolated=is_isolated))
    monkeypatch.setattr("agent.jobs.reboot_blockers.package_managers", lambda: ["dpkg (pid 7)"])
    monkeypatch.setattr("agent.jobs.reboot_blockers.find_bus", find_bus)
    assert asyncio.run(reboot_blockers()) == blockers
    find_bus.assert_awaited_once_with(own=False)
