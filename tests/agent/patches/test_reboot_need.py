"""Tests when a host needs a reboot."""

import os

import pytest

from agent.patches.reboot_need import find_reboot_reason


@pytest.fixture
def root(tmp_path, monkeypatch):
    """A system with a new kernel and no programs."""
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(
        os, "uname", lambda: os.uname_result(("Linux", "a", "6.1.0-9-amd64", "#1 Debian 6.1.27-1", ""))
    )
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


def test_kernel_that_was_replaced_under_its_name_needs_a_reboot_unless_it_is_the_same_build(root):
    image = (root / "boot/vmlinuz-6.1.0-10-amd64").rename(root / "boot/vmlinuz-6.1.0-9-amd64")
    image.write_text("6.1.0-9-amd64 #1 Debian 6.1.27-2")
    assert find_reboot_reason(str(root)) == "kernel 6.1.0-9-amd64 was replaced since the boot"
    image.write_text("6.1.0-9-amd64 #1 Debian 6.1.27-1")
    assert find_reboot_reason(str(root)) == ""
