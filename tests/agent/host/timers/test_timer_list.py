"""Tests of the list `timers` against a fake systemd."""

from pathlib import Path

import pytest

from agent.host.timers.timer_list import read_timers
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

TIMER = {"TimersCalendar": [], "TimersMonotonic": [], "NextElapseUSecMonotonic": 0, "LastTriggerUSec": 0}


@pytest.mark.real_time
@needs("dbus-daemon")
def test_timers_show_their_schedule_result_and_command_but_no_value_of_a_variable(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        nightly = {"TimersCalendar": [["OnCalendar", "*-*-* 03:00:00", 0]], "LastTriggerUSec": 5_000_000}
        repeating = {"TimersMonotonic": [["OnUnitActiveUSec", 5_400_000_000, 0]]}
        there.add("backup.timer", Unit="backup.service", NextElapseUSecRealtime=9_000_000, **TIMER | nightly)
        there.add(
            "sync.timer", "inactive", Unit="sync.service", NextElapseUSecRealtime=7, **TIMER | repeating
        )
        command = ["/bin/env", ["env", "MODE=hunter2", "backup"], False, 0, 0, 0, 0, 0, 0, 0]
        there.add(
            "backup.service", "failed", Result="exit-code", ExecStart=[command], Environment=["KEY=abc"]
        )
        there.add("sync.service", "inactive")
        there.units["sync.timer"]["UnitFileState"] = "disabled"
        there.add("template@.timer", "inactive", UnitFileState="disabled")
        there.unloaded = {"sync.timer", "template@.timer"}

        backup, sync = (row for row in (await read_timers()).rows if row.kind == "timer")
        assert (backup.schedule, backup.next_ms, backup.last_ms) == ("*-*-* 03:00:00", 9000, 5000)
        assert (backup.result, backup.command, backup.environment) == (
            "failed",
            "env MODE=••• backup",
            ("KEY",),
        )
        assert (sync.schedule, sync.next_ms, sync.result) == ("OnUnitActiveSec=90min", None, None)

    monkeypatch.setattr("os.geteuid", lambda: 0)
    run_scenario(socket_folder, monkeypatch, scenario)
