"""Tests when a host needs a reboot."""

import os

import pytest

from agent.patches.reboot_need import find_reboot_reason, newer_kernel

OLDER_AND_NEWER = [
    ("6.1.0-9-amd64", "6.1.0-10-amd64"),
    ("6.1.0-37-amd64", "6.12.38+deb13-amd64"),
    ("6.1.0-25-amd64", "6.12.12+bpo-amd64"),
    ("6.12.38+deb13-amd64", "6.12.43+deb13-amd64"),
    ("6.12.57+deb13-amd64", "6.12.57+deb13+1-amd64"),
    ("4.18.0-477.10.1.el8_8.x86_64", "4.18.0-513.24.1.el8_9.x86_64"),
    ("4.18.0-348.el8.x86_64", "4.18.0-348.7.1.el8_5.x86_64"),
    ("4.18.0-553.el8_10.x86_64", "4.18.0-553.8.1.el8_10.x86_64"),
    ("5.14.0-362.18.1.el9_3.x86_64", "5.14.0-362.18.1.el9_3.0.1.x86_64"),
    ("5.14.0-503.el9.x86_64", "5.14.0-503.2.1.el9_5.x86_64"),
    ("6.1.109-118.189.amzn2023.x86_64", "6.1.112-122.189.amzn2023.x86_64"),
    ("6.11.4-201.fc40.x86_64", "6.11.5-300.fc41.x86_64"),
    ("6.10.2-arch2-1", "6.10.3-arch1-1"),
    ("6.10.2-arch1-2", "6.10.2-arch2-1"),
    ("6.6.31+rpt-rpi-2712", "6.6.51+rpt-rpi-2712"),
    ("6.1.0-rpi7-rpi-v8", "6.6.20+rpt-rpi-v8"),
    ("6.8.12-4-pve", "6.8.12-10-pve"),
    ("5.15.0-91-generic", "6.8.0-40-generic"),
    ("6.4.0-150600.23.25-default", "6.4.0-150600.23.30-default"),
]


@pytest.mark.parametrize(("older", "newer"), OLDER_AND_NEWER)
def test_newer_kernel_is_found_and_the_older_one_is_not(older, newer):
    assert newer_kernel(older, [older, newer]) == newer
    assert newer_kernel(newer, [older, newer]) is None


@pytest.mark.parametrize(
    ("running", "other"),
    [
        ("6.1.0-25-amd64", "6.1.0-26-cloud-amd64"),
        ("6.6.31+rpt-rpi-v8", "6.6.31+rpt-rpi-2712"),
        ("5.14.0-503.el9.x86_64", "5.15.0-300.163.el9uek.x86_64"),
        ("5.14.0-503.el9.x86_64", "0-rescue-8f2a"),
        ("6.1.0-25-amd64", "6.1.0-26-amd64.dpkg-new"),
        ("6.1.0-25-amd64", ""),
        ("6.1.0-25-amd64", "²..\n"),
    ],
)
def test_kernel_of_another_flavour_needs_no_reboot(running, other):
    assert newer_kernel(running, [other]) is None


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A system with a new kernel and no programs."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(os, "uname", lambda: os.uname_result(("Linux", "a", "6.1.0-9-amd64", "", "")))
    for folder in ("boot", "run/systemd"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "boot/vmlinuz-6.1.0-10-amd64").touch()
    return tmp_path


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
            "kernel 6.1.0-10-amd64 is installed, 6.1.0-9-amd64 runs",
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
