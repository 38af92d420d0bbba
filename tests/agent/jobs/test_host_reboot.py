"""Tests when a host needs a reboot, and that only the service of a host may reboot it."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from agent.jobs.host_reboot import find_reboot_command, reboot_reason
from discovery.errors import Refused


def test_reboot_is_needed_when_the_system_asks_for_it(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run/reboot-required").touch()
    assert asyncio.run(reboot_reason(tmp_path)) == "/run/reboot-required exists"


def test_agent_that_is_no_service_of_its_host_has_no_reboot_command() -> None:
    """Tests run as such an agent, so that no test can reboot the machine, even as root."""
    with pytest.raises(Refused) as refused:
        asyncio.run(find_reboot_command(()))
    assert refused.value.code == "no_reboot"
    assert asyncio.run(find_reboot_command(("sudo", "reboot"))) == ("sudo", "reboot")
