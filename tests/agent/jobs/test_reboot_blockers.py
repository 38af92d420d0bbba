"""Tests which package managers a reboot waits for."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from agent.jobs.reboot_blockers import package_managers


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
