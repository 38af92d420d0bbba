"""Tests when a host needs a reboot, and that only the service of a host may reboot it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agent.exec.jobs.host_reboot import find_reboot_command, newer_kernel, reboot_reason
from discovery.errors import Refused


@pytest.mark.parametrize(
    ("running", "installed", "newer"),
    [
        ("6.1.0-25-amd64", ["6.1.0-25-amd64", "6.1.0-26-amd64"], "6.1.0-26-amd64"),
        ("6.1.0-9-amd64", ["6.1.0-10-amd64", "6.1.0-9-amd64"], "6.1.0-10-amd64"),
        ("6.1.0-26-amd64", ["6.1.0-25-amd64", "6.1.0-26-amd64"], None),
        ("6.1.0-25-amd64", ["6.1.0-26-cloud-amd64"], None),
        ("5.14.0-427.el9.x86_64", ["5.14.0-503.el9.x86_64"], "5.14.0-503.el9.x86_64"),
        ("6.1.0-25-amd64", [], None),
        ("6.1.0-25-amd64", ["old", ""], None),
    ],
)
def test_newer_kernel_of_the_same_flavour_is_found(
    running: str, installed: list[str], newer: str | None
) -> None:
    assert newer_kernel(running, installed) == newer


def test_reboot_is_needed_when_the_system_asks_for_it(tmp_path: Path) -> None:
    assert asyncio.run(reboot_reason(tmp_path)) is None
    (tmp_path / "run").mkdir()
    (tmp_path / "run/reboot-required").touch()
    assert asyncio.run(reboot_reason(tmp_path)) == "/run/reboot-required exists"


def test_agent_that_is_no_service_of_its_host_has_no_reboot_command() -> None:
    """Tests run as such an agent, so that no test can reboot the machine, even as root."""
    with pytest.raises(Refused) as refused:
        asyncio.run(find_reboot_command(()))
    assert refused.value.code == "no_reboot"
    assert asyncio.run(find_reboot_command(("sudo", "reboot"))) == ("sudo", "reboot")
