"""Tests that a repeated list of all units takes few D-Bus calls, and still shows every change."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from agent.host.services.service import Service
from agent.host.services.systemd import unit_rows
from agent.host.services.systemd.systemd_services import SystemdServices
from agent.host.services.systemd.unit_ends import monotonic_us
from agent.system.runtime.event_log import wall_ms
from discovery.time_units import HOUR_MS
from tests.agent.host.services.simulated_systemd import SimulatedSystemd, _call_directly

APP = "app.service"
JOB = "job.service"


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch, clock: Any, tmp_path: Path) -> SimulatedSystemd:
    """Returns a host whose units have been listed once."""
    host = SimulatedSystemd(monkeypatch, clock)
    monkeypatch.setattr(unit_rows, "call_on_path", _call_directly)
    (tmp_path / "generator").mkdir()
    host.manager["UnitPath"] = [str(tmp_path / "generator"), str(tmp_path)]
    host.install(APP)
    host.install_job(JOB, "daily")
    host.start(APP)
    assert listed()[APP].enabled
    return host


def listed() -> dict[str, Service]:
    return {row.name: row for row in asyncio.run(SystemdServices(dict).rows(True)).rows}


def test_unchanged_job_takes_one_call_for_its_service_and_one_for_its_timer(host: SimulatedSystemd) -> None:
    def repeated_calls() -> int:
        first = listed()[JOB]
        host.work.clear()
        assert listed()[JOB] == first
        return int(host.work["calls"])

    before = repeated_calls()
    host.install_job("backup.service", "daily")
    assert repeated_calls() == before + 2


def test_failed_reload_and_new_pid_show_without_a_change_of_state(host: SimulatedSystemd) -> None:
    host.units[APP] |= {"ReloadResult": "exit-code", "MainPID": 7}
    row = listed()[APP]
    assert (row.reload_failed, row.pid) == (True, 7)
    assert "reload failed" in (row.note or "")


def test_new_run_and_new_due_time_show(host: SimulatedSystemd) -> None:
    host.start(JOB)
    host.exit(JOB)
    assert (listed()[JOB].reason or "").startswith("ran ")
    due_us = (wall_ms() + 3 * HOUR_MS) * 1000
    host.units["job.timer"] |= {
        "NextElapseUSecRealtime": due_us,
        "StateChangeTimestampMonotonic": monotonic_us(),
    }
    assert "due in 3h" in (listed()[JOB].reason or "")


def test_changed_unit_files_show(host: SimulatedSystemd, tmp_path: Path) -> None:
    host.units[APP] |= {"UnitFileState": "disabled", "WantedBy": []}
    host.add("new.service", "inactive", UnitFileState="disabled")
    host.unloaded.add("new.service")
    (tmp_path / "new.service").touch()
    rows = listed()
    assert rows[APP].by_hand and "new.service" in rows


def test_newly_loaded_timer_shows(host: SimulatedSystemd) -> None:
    host.install("backup.service", Type="oneshot", UnitFileState="static", WantedBy=[])
    assert "backup.service" not in listed()
    host.install_job("backup.service", "daily")
    assert "backup.service" in listed()


def test_nothing_is_kept_if_a_reload_of_systemd_would_go_unnoticed(
    host: SimulatedSystemd, tmp_path: Path
) -> None:
    (tmp_path / "generator").rmdir()
    listed()
    host.units[APP] |= {"UnitFileState": "disabled", "WantedBy": []}
    assert listed()[APP].by_hand
