"""Tests when a host needs a reboot, and that only the service of a host may reboot it."""

import asyncio
import os
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from agent.jobs import host_reboot
from agent.jobs.host_reboot import find_reboot_command, reboot_reason, run_quietly, with_cause
from agent.system.processes.reader import ReaderFailed
from discovery.errors import Refused


@pytest.mark.real_time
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


@pytest.mark.parametrize(
    ("uid", "unit", "status", "main_pid", "is_silent", "error"),
    [
        (0, "qd.service", 0, "{pid}\n", True, None),
        (1000, "qd.service", 0, "{pid}", False, "may not reboot"),
        (0, None, 0, "{pid}", False, "may not reboot"),
        (0, "qd.service", 0, "{pid}0", False, "may not reboot"),
        (0, "qd.service", 0, "", False, "may not reboot"),
        (0, "qd.service", 1, "{pid}", False, "may not reboot"),
        (0, "qd.service", 1, "", True, "systemd doesn't answer"),
    ],
)
def test_only_the_main_process_of_a_root_service_may_reboot(
    monkeypatch, uid, unit, status, main_pid, is_silent, error
):
    systemctl = AsyncMock(return_value=(status, main_pid.format(pid=os.getpid())))
    monkeypatch.setattr("os.geteuid", lambda: uid)
    monkeypatch.setattr(host_reboot, "own_unit", lambda: unit)
    monkeypatch.setattr(host_reboot, "run_program", systemctl)
    monkeypatch.setattr(host_reboot, "is_systemd_silent", AsyncMock(return_value=is_silent))
    assert ("status dbus" in asyncio.run(with_cause("failed"))) == is_silent
    if error is None:
        assert asyncio.run(find_reboot_command(())) == ("reboot",)
        systemctl.assert_called_once_with(["systemctl", "show", "--property=MainPID", "--value", unit], 60)
    else:
        with pytest.raises(Refused, match=error):
            asyncio.run(find_reboot_command(()))


def test_failed_reading_does_not_mean_that_no_reboot_is_needed(monkeypatch):
    reader = AsyncMock()
    reader.run.side_effect = ["new kernel", "", ReaderFailed("timeout", "no answer")]
    monkeypatch.setattr(host_reboot, "_REBOOT_NEED", reader)
    assert asyncio.run(reboot_reason()) == "new kernel"
    assert asyncio.run(reboot_reason()) is None
    with pytest.raises(Refused, match="not known"):
        asyncio.run(reboot_reason())


@pytest.mark.parametrize(
    ("error", "text"), [(TimeoutError(), "took longer than 5 s"), (OSError(2, "missing"), "missing")]
)
def test_program_that_hangs_or_is_missing_has_no_status(monkeypatch, error, text):
    monkeypatch.setattr(host_reboot, "run_program", AsyncMock(side_effect=error))
    assert asyncio.run(run_quietly(["work"], 5)) == (None, f"work: {text}")
