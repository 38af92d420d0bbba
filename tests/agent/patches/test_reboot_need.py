"""Tests when a host needs a reboot."""

import os
from unittest.mock import Mock

import pytest

from agent.patches import reboot_need
from agent.patches.manager import ManagerFailed
from agent.patches.reboot_need import find_reboot_reason


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A system with a new kernel and no programs."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(
        os, "uname", lambda: os.uname_result(("Linux", "a", "6.1.0-9-amd64", "#1 Debian 6.1.27-1", ""))
    )
    # In a container, the real process 1 can have started later than the virtual clock's time.
    monkeypatch.setattr(reboot_need, "read_process", lambda path, pid: None)
    for folder in ("boot", "run/systemd"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "boot/vmlinuz-6.1.0-10-amd64").touch()
    return tmp_path


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("exit 0", ""),
        (
            "echo '  * glibc'; echo Reboot is required to fully utilize these updates.; exit 1",
            "needs-restarting names glibc",
        ),
        (
            "echo Error: Failed to download metadata; exit 1",
            "kernel 6.1.0-10-amd64 is installed, 6.1.0-9-amd64 is running",
        ),
    ],
)
def test_answer_of_the_system_comes_first_but_not_its_error(root, script, reason):
    (root / "needs-restarting").write_text(f"#!/bin/sh\n{script}\n")
    (root / "needs-restarting").chmod(0o755)
    assert find_reboot_reason(str(root)) == reason


def test_container_needs_no_reboot_for_a_kernel_but_for_the_flag_file(root):
    (root / "run/systemd/container").touch()
    assert find_reboot_reason(str(root)) == ""
    (root / "run/reboot-required").touch()
    (root / "run/reboot-required.pkgs").write_text("libc6\ndbus\nlibc6\n")
    assert find_reboot_reason(str(root)) == "/run/reboot-required names libc6, dbus"


def test_kernel_that_was_replaced_under_its_name_needs_a_reboot_unless_it_is_the_same_build(root):
    image = (root / "boot/vmlinuz-6.1.0-10-amd64").rename(root / "boot/vmlinuz-6.1.0-9-amd64")
    image.write_text("6.1.0-9-amd64 #1 Debian 6.1.27-2")
    assert find_reboot_reason(str(root)) == "kernel 6.1.0-9-amd64 was replaced since the boot"
    image.write_text("6.1.0-9-amd64 #1 Debian 6.1.27-1")
    assert find_reboot_reason(str(root)) == ""


@pytest.mark.parametrize("command", ["needs-restarting -r", "dnf5 --cacheonly needs-restarting"])
@pytest.mark.parametrize(
    ("result", "reason"),
    [
        (("", 1), "needs-restarting asks for it"),
        (("Reboot is suggested", 1), "needs-restarting asks for it"),
        (("  * glibc\nReboot is required", 1), "needs-restarting names glibc"),
        (("Error: Failed to download metadata", 1), "kernel 6.1.0-10-amd64 is installed"),
        (("", 2), "kernel 6.1.0-10-amd64 is installed"),
        ((ManagerFailed(),), "kernel 6.1.0-10-amd64 is installed"),
    ],
)
def test_only_exit_status_1_requests_a_reboot(root, programs, command, result, reason):
    (root / command.split()[0]).touch(0o755)
    programs.on(command, *result)
    assert find_reboot_reason(str(root)).startswith(reason)
    assert programs.commands == [command]


@pytest.mark.parametrize("flag", ["run/reboot-required", "var/run/reboot-required"])
def test_flag_file_counts_without_a_list_of_packages(root, flag):
    (root / "var/run").mkdir(parents=True)
    (root / flag).touch()
    assert find_reboot_reason(str(root)) == f"/{flag} exists"


def test_container_marker_is_ignored_if_the_running_kernel_is_installed(root):
    (root / ".dockerenv").touch()
    assert find_reboot_reason(str(root)) == ""
    (root / "usr/lib/modules/6.1.0-9-amd64").mkdir(parents=True)
    (root / "usr/lib/modules/6.1.0-9-amd64/vmlinuz").touch()
    assert "6.1.0-10-amd64 is installed" in find_reboot_reason(str(root))


@pytest.mark.parametrize("sees_init", [False, True])
@pytest.mark.parametrize(
    ("number", "age_s", "is_needed"),
    [(10, 50, True), (10, 150, False), (9, 50, True), (9, 150, False), (9, -50, False)],
)
def test_only_a_kernel_written_since_the_boot_needs_a_reboot(
    root, monkeypatch, sees_init, number, age_s, is_needed
):
    image = (root / "boot/vmlinuz-6.1.0-10-amd64").rename(root / f"boot/vmlinuz-6.1.0-{number}-amd64")
    os.utime(image, (5, 5))
    monkeypatch.setattr(
        reboot_need, "time", Mock(time=lambda: image.stat().st_ctime + age_s, clock_gettime=lambda clock: 100)
    )
    monkeypatch.setattr(reboot_need, "read_process", lambda path, pid: Mock() if sees_init else None)
    monkeypatch.setattr(reboot_need, "age_ms", lambda start: 100_000)
    assert bool(find_reboot_reason(str(root))) is is_needed


def test_replaced_kernel_that_cannot_be_read_needs_a_reboot(root):
    (root / "boot/vmlinuz-6.1.0-10-amd64").unlink()
    (root / "boot/vmlinuz-6.1.0-9-amd64").mkdir()
    assert "was replaced" in find_reboot_reason(str(root))


def test_newer_kernel_needs_no_reboot_if_needs_restarting_says_so(root, programs):
    (root / "needs-restarting").touch(0o755)
    programs.on("needs-restarting")
    assert find_reboot_reason(str(root)) == ""
