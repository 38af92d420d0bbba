"""Services that a timer starts, and which of them `qd services --all` lists."""

from pathlib import Path

import pytest

from agent.host.services.systemd.systemd_services import SystemdServices
from agent.host.services.timer_jobs import TimerJob
from agent.system.runtime.event_log import wall_ms
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

HOUR_MS = 3_600_000
NOW_MS = 1_000 * HOUR_MS
JOB = TimerJob(("backup.timer",), True, False, NOW_MS - 3 * HOUR_MS, "", NOW_MS + 21 * HOUR_MS)


@pytest.mark.parametrize(
    ("job", "status", "is_overdue"),
    [
        (JOB, "ran 3h ago, due in 21h", False),
        (JOB._replace(failure="exit status 1"), "failed 3h ago, due in 21h", False),
        (JOB._replace(began_ms=None), "has not run yet, due in 21h", False),
        (JOB._replace(is_running=True), "running for 3h", False),
        (JOB._replace(is_running=True, due_ms=NOW_MS - HOUR_MS), "running for 3h, was due 1h ago", True),
        (JOB._replace(due_ms=NOW_MS - 1000), "ran 3h ago, was due 1s ago", False),
        (
            JOB._replace(is_scheduled=False, due_ms=None),
            "ran 3h ago, not due: backup.timer is stopped",
            False,
        ),
    ],
)
def test_status_says_when_job_ran_and_when_it_is_due(job: TimerJob, status: str, is_overdue: bool) -> None:
    assert job.status(NOW_MS) == status and job.is_overdue(NOW_MS) is is_overdue


@pytest.mark.parametrize(
    ("job", "due_ms", "missed"),
    [
        (JOB, NOW_MS - HOUR_MS, True),
        (JOB._replace(began_ms=None), NOW_MS - HOUR_MS, True),  # since the boot
        (JOB._replace(began_ms=NOW_MS - HOUR_MS + 50), NOW_MS - HOUR_MS, False),
        (JOB._replace(is_scheduled=False), NOW_MS - HOUR_MS, False),
        (JOB, NOW_MS + 1, False),
        (JOB, 0, False),
    ],
)
def test_run_that_did_not_begin_is_noticed(job: TimerJob, due_ms: int, missed: bool) -> None:
    assert job.missed(due_ms, NOW_MS) is missed


@pytest.mark.real_time
@needs("dbus-daemon")
def test_full_list_has_jobs_and_startable_units_with_their_state_after_a_boot(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        enabled = {
            "enabled": True, "enabled-runtime": False, "disabled": False, "linked": False, "masked": False,
            "indirect": False, "generated": False, "static": None, "alias": None, "bad": None,
        }  # fmt: skip
        for state in enabled:
            there.add(
                f"{state}.service",
                "inactive",
                UnitFileState=state,
                FragmentPath=f"/etc/systemd/system/{state}.service",
            )
        there.add("hwclock.service", "inactive", LoadState="masked", UnitFileState="masked")  # by its package
        (socket_folder / "mysql.service").symlink_to(socket_folder / "enabled.service")
        there.units["alias.service"]["FragmentPath"] = str(socket_folder / "mysql.service")
        there.unloaded.add("alias.service")  # systemd lists a unit only by its main name
        there.add("by-target.service", "active", UnitFileState="static", WantedBy=["multi-user.target"])
        there.add("sysv.service", "inactive", UnitFileState="generated", WantedBy=["multi-user.target"])
        there.add("backup.service", "inactive", UnitFileState="static", TriggeredBy=["backup.timer"])
        now_us = wall_ms() * 1000
        there.add(
            "backup.timer",
            TimersCalendar=[["OnCalendar", "daily", now_us]],
            TimersMonotonic=[],
            NextElapseUSecRealtime=now_us + 7_250_000_000,
            NextElapseUSecMonotonic=0,
            LastTriggerUSec=now_us - 60_000_000,
        )
        rows, *_ = await SystemdServices(dict).rows(True)
        found = {row.name.removesuffix(".service"): row for row in rows}
        listed = {state: value for state, value in enabled.items() if value is not None}
        assert {name: row.enabled for name, row in found.items()} == {
            **listed, "by-target": True, "sysv": True, "backup": False,
        }  # fmt: skip
        assert found["backup"].reason == "ran 1m ago, due in 2h"
        assert found["enabled"].aliases == ("mysql.service",)
        assert found["masked"].reason == "masked: it can't be started"

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_units_that_no_list_shows_are_found_by_name_unless_they_have_gone(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("dump.service", "inactive", SubState="dead", UnitFileState="static")
        there.add("srv.mount", SubState="mounted")
        found = await SystemdServices(dict).named(["dump.service", "srv.mount", "gone.service", "shop"])
        assert [(row.name, row.state) for row in found.rows] == [
            ("dump.service", "stopped"),
            ("srv.mount", "running"),
        ]

    run_scenario(socket_folder, monkeypatch, scenario)
