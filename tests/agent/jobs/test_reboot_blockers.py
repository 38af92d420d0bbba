"""Tests which package managers a reboot waits for."""

from __future__ import annotations

import fcntl
import os
import signal
from pathlib import Path

import pytest

from agent.jobs.reboot_blockers import package_managers, reboot_blockers
from agent.process.system.path_calls import PathHangs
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


@needs("dbus-daemon")
def test_reboot_waits_for_a_look_without_an_answer_but_not_for_a_missing_logind(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hangs() -> list[str]:
        raise PathHangs("/var/lib")

    async def scenario(there: FakeSystemd) -> None:
        assert await reboot_blockers() == []
        os.kill(there.bus_pid, signal.SIGSTOP)
        monkeypatch.setattr("agent.host.services.systemd_dbus.CONNECT_TIMEOUT_S", 0.05)
        monkeypatch.setattr("agent.jobs.reboot_blockers.package_managers", hangs)
        managers, logind = await reboot_blockers()
        os.kill(there.bus_pid, signal.SIGCONT)
        assert "/var/lib does not answer" in managers and logind.startswith("logind")

    monkeypatch.setattr("agent.jobs.reboot_blockers.package_managers", list)
    run_scenario(socket_folder, monkeypatch, scenario)
