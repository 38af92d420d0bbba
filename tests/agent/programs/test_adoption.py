"""systemd services over a real D-Bus with a fake manager: list, start, stop, refusals and adoption."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

from agent.host.services import manager_watch
from agent.host.services.adoption_rules import AdoptionNote
from agent.host.services.systemd import systemd_dbus, unit_control, unit_manager
from agent.host.services.systemd.systemd_services import SystemdServices
from agent.jobs.host_reboot import with_cause
from agent.programs.adoption import LEAVING_FILE, NOTE_FILE, ServiceAdoption, ServiceManagers
from agent.programs.reconciler.actions import DispatchError
from agent.programs.reconciler.inputs import DaemonLifecycle
from agent.protocol.daemon_health import DaemonHealth
from agent.spec.spec_file import DaemonSpec
from agent.system.files.disk_threads import block_until_writes_done
from agent.system.runtime.event_log import wall_ms
from discovery.backoff import Backoff
from discovery.errors import Refused
from tests.agent.host.services.fake_systemd import FakeSystemd, systemd
from tests.needs import needs
from tests.waiting import async_wait_until

pytestmark = [needs("dbus-daemon"), pytest.mark.real_time]
NGINX = "nginx.service"


def run_scenario(
    place: Path, monkeypatch: pytest.MonkeyPatch, scenario: Callable[[FakeSystemd], Awaitable[None]]
) -> None:
    async def inside() -> None:
        async with systemd(place) as (stand_in, address):
            monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
            monkeypatch.setattr("os.geteuid", lambda: 0)
            async with asyncio.timeout(60):
                await scenario(stand_in)
            watching = asyncio.all_tasks() - {asyncio.current_task()}
            for task in watching:
                task.cancel()  # before the bus goes
            await asyncio.gather(*watching, return_exceptions=True)

    asyncio.run(inside())


def test_short_list_shows_failed_units_and_full_list_shows_all(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX)
        there.add("pg.service", "failed", Result="exit-code", ExecMainStatus=2, ExecMainCode=1)
        there.add("off.service", "inactive", UnitFileState="disabled")
        units = SystemdServices(lambda: {NGINX: "web"})
        rows, notes, _, unread = await units.rows(False)
        assert (
            not notes
            and not unread
            and {row.name: row.state for row in rows}
            == {
                "pg.service": "failed",
                NGINX: "running",
            }
        )
        assert next(row.reason for row in rows if row.name == "pg.service") == "exit status 2"
        rows, *_ = await units.rows(True)
        found = {row.name: row for row in rows}
        assert found[NGINX].wanted_as == "web" and found[NGINX].pid == 4242 and found[NGINX].enabled
        assert found["off.service"].state == "stopped" and found["off.service"].enabled is False

    run_scenario(socket_folder, monkeypatch, scenario)


def test_unit_stops_and_starts_and_failed_start_is_refused_with_reason(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX)
        units = SystemdServices(dict)
        assert (await units.control("start", NGINX, None, "n1"))[:2] == ("done", "running")
        assert (await units.control("stop", NGINX, None, "n1"))[:2] == ("done", "stopped")
        assert (await units.control("restart", NGINX, None, "n1"))[:2] == ("done", "running")
        assert there.asked == [("stop", NGINX), ("restart", NGINX)]
        there.fails.add(NGINX)
        with pytest.raises(Refused, match=r"nginx.service did not restart: exit status 7"):
            await units.control("restart", NGINX, None, "n1")
        there.units[NGINX]["LoadState"] = "masked"
        with pytest.raises(Refused, match="systemctl unmask"):
            await units.control("start", NGINX, None, "n1")

    run_scenario(socket_folder, monkeypatch, scenario)


def test_unit_that_was_killed_long_after_its_stop_is_no_failure(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unit_control, "JOB_TIMEOUT_S", 0.05)
    monkeypatch.setattr(unit_control, "STOP_CHECK_S", 0.01)

    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX)
        there.hang.add(NGINX)
        units = SystemdServices(dict)
        assert (await units.control("stop", NGINX, None, "n1"))[:2] == ("accepted", "stopping")
        there.becomes(NGINX, "failed", "failed", Result="timeout")
        await async_wait_until(lambda: there.units[NGINX]["ActiveState"] == "inactive", step_s=0.01)

    run_scenario(socket_folder, monkeypatch, scenario)


def test_alias_of_shell_unit_and_own_unit_are_refused(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("innocent.service", Names=["innocent.service", "debug-shell.service"])
        there.add("mine.service", Names=["mine.service", "other.service"])
        units = SystemdServices(dict)
        for name in ("innocent.service", "mine.service"):
            with pytest.raises(Refused) as why:
                await units.control("stop", name, "other.service", "n1")
            assert why.value.code == "off_limits"
        assert there.asked == []

    run_scenario(socket_folder, monkeypatch, scenario)


class EngineEvents:
    """Collects the events that adoption sends to the engine."""

    def __init__(self, place: Path) -> None:
        self.reported: list[tuple[str, str]] = []
        self.running_ms = -1
        """Time for which the last service that started had run."""
        self.problems: list[str] | None = None
        """Reported problems; None in a test that expects none."""
        self.place = place
        self.adoption = self.again()

    def again(self) -> ServiceAdoption:
        """Starts adoption as in the next agent process."""
        block_until_writes_done()  # as an agent does before it exits
        self.adoption = ServiceAdoption(
            self.place,
            manager=ServiceManagers("n1").get,
            send_event=self._tell,
            report_problem=self._trouble,
            on_change=lambda: None,
        )
        return self.adoption

    def _tell(self, event: DaemonLifecycle) -> None:
        if event.signal not in ("health", "saturation"):
            self.reported.append((event.signal, event.reason))
            self.running_ms = event.running_ms

    def _trouble(self, daemon: str, reason: str) -> None:
        if self.problems is None:
            raise AssertionError(reason)
        self.problems.append(f"{daemon}: {reason}")

    async def hears(self, signal: str) -> str:
        """Waits for such a signal and returns its reason."""
        while not self.reported or self.reported[-1][0] != signal:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return self.reported.pop()[1]


SPEC = DaemonSpec(name="web", unit=NGINX, all=True)


def test_adopted_unit_keeps_running_after_agent_end_or_removal_from_spec(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX)
        engine = EngineEvents(tmp_path)
        for end in (engine.adoption.release, lambda: engine.adoption.set_specs({})):
            engine.adoption.set_specs({"web": SPEC})
            await engine.hears("started")
            assert engine.adoption.present == engine.adoption.running == {"web"}
            end()
            assert "left unchanged" in await engine.hears("released")
        assert there.asked == [] and there.units[NGINX]["ActiveState"] == "active"

    run_scenario(socket_folder, monkeypatch, scenario)


def test_bus_that_hangs_is_named_by_adopted_unit_and_failed_reboot(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unit_manager, "PING_INTERVAL_S", 0.05)
    monkeypatch.setattr(manager_watch, "RETRY_BACKOFF_S", Backoff(0.05, 0.05))

    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX, MainPID=0)
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"web": SPEC})
        await engine.hears("started")
        adopted = engine.adoption.of("web")
        assert adopted is not None
        assert await with_cause("failed") == "failed"
        os.kill(there.bus_pid, signal.SIGSTOP)
        with monkeypatch.context() as short:
            short.setattr(systemd_dbus, "CALL_TIMEOUT_S", 0.1)
            short.setattr(systemd_dbus, "CONNECT_TIMEOUT_S", 0.1)
            await async_wait_until(lambda: "systemd doesn't answer" in adopted.condition[1], step_s=0.01)
            assert (await with_cause("failed")).startswith("failed; systemd doesn't answer")
        os.kill(there.bus_pid, signal.SIGCONT)
        await async_wait_until(lambda: not adopted.unknown_reason and not adopted.condition[1], step_s=0.01)

    run_scenario(socket_folder, monkeypatch, scenario)


def test_adopted_unit_survives_drain_of_leaving_host_and_is_watched_again_if_host_stays(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX)
        engine = EngineEvents(tmp_path / "daemons")
        engine.adoption.set_specs({"web": SPEC})
        await engine.hears("started")
        adopted = engine.adoption.of("web")
        assert adopted is not None
        (tmp_path / LEAVING_FILE).touch()
        adopted.stop(5.0)
        assert "left unchanged" in await engine.hears("released")
        assert there.asked == [] and not engine.adoption.running
        (tmp_path / LEAVING_FILE).unlink()
        while not engine.adoption.running:  # the engine, too, tries again until its connection is back
            await asyncio.sleep(0.01)
            with contextlib.suppress(DispatchError):
                await adopted.start()
        adopted.stop(5.0)
        await async_wait_until(lambda: there.asked and there.asked[-1] == ("stop", NGINX), step_s=0.01)

    run_scenario(socket_folder, monkeypatch, scenario)


def test_adopted_unit_that_is_killed_after_stop_on_host_stays_stopped(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX)
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"web": SPEC})
        await engine.hears("started")
        there.becomes(NGINX, "deactivating", "stop-sigterm")
        await async_wait_until(lambda: engine.adoption.all()[0].observed.state == "stopping", step_s=0.01)
        there.becomes(NGINX, "failed", "failed", Result="timeout", ExecMainStatus=9, ExecMainCode=2)
        assert "stopped on its host" in await engine.hears("released")
        assert engine.adoption.hold_reasons
        engine.adoption.release()
        engine.again().set_specs({"web": SPEC})
        await async_wait_until(lambda: engine.adoption.all()[0].observed, step_s=0.01)
        assert engine.adoption.hold_reasons

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.parametrize(
    ("code", "status", "main_exit_us", "signal_name", "reason"),
    [
        (os.CLD_KILLED, signal.SIGSEGV, 2_999, "crashed", "killed by SIGSEGV"),
        (os.CLD_EXITED, 1, 2_999, "crashed", "exit status 1"),
        (os.CLD_EXITED, 0, 2_999, "released", "stopped on its host"),  # pg_ctl stop
        (os.CLD_KILLED, signal.SIGTERM, 2_999, "released", "stopped on its host"),  # kill
        (os.CLD_EXITED, 143, 3_500, "released", "stopped on its host"),  # systemctl stop
    ],
)
def test_adopted_unit_whose_stop_command_fails_has_crashed_only_if_its_process_failed_first(
    tmp_path: Path,
    socket_folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    code: int,
    status: int,
    main_exit_us: int,
    signal_name: str,
    reason: str,
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX, InactiveExitTimestampMonotonic=1_000, ActiveEnterTimestampMonotonic=2_000)
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"web": SPEC})
        await engine.hears("started")
        there.becomes(NGINX, "deactivating", "stop", ActiveExitTimestampMonotonic=3_000)
        await async_wait_until(lambda: engine.adoption.all()[0].observed.state == "stopping", step_s=0.01)
        there.becomes(
            NGINX,
            "failed",
            "failed",
            Result="exit-code",
            ExecMainCode=code,
            ExecMainStatus=int(status),
            ExecMainExitTimestampMonotonic=main_exit_us,
            InactiveEnterTimestampMonotonic=4_000,
        )
        assert reason in await engine.hears(signal_name)
        assert bool(engine.adoption.hold_reasons) == (signal_name == "released")

    run_scenario(socket_folder, monkeypatch, scenario)


def test_crashed_adopted_unit_is_reported_and_restarted_only_without_restart_by_systemd(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX)
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"web": SPEC})
        await engine.hears("started")
        adopted = engine.adoption.of("web")
        assert adopted is not None
        there.becomes(
            NGINX, "activating", "auto-restart", Result="exit-code", ExecMainStatus=1, ExecMainCode=1
        )
        assert await engine.hears("crashed") == "exit status 1"
        assert adopted.status == f"unit {NGINX}: exited and will be restarted: exit status 1"
        await adopted.start()
        assert there.asked == []  # systemd is at it
        there.becomes(NGINX, "active", "running", Result="success", NRestarts=1)
        await engine.hears("started")
        there.becomes(NGINX, "failed", "failed", Result="signal", ExecMainStatus=9, ExecMainCode=2)
        assert await engine.hears("crashed") == "killed by SIGKILL"
        await adopted.start()
        await engine.hears("started")
        assert there.asked == [("start", NGINX)]

    run_scenario(socket_folder, monkeypatch, scenario)


def test_unit_adopted_by_alias_is_watched_and_listed_by_its_own_name(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        mariadb = "mariadb.service"
        there.add(mariadb, Names=[mariadb, "mysql.service"])
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"db": DaemonSpec(name="db", unit="mysql.service", all=True)})
        await engine.hears("started")
        assert engine.adoption.daemon_names() == {("unit", mariadb): "db"}
        rows, *_ = await SystemdServices(lambda: {mariadb: "db"}).rows(False)
        assert [(row.name, row.wanted_as) for row in rows] == [(mariadb, "db")]
        there.becomes(mariadb, "failed", "failed", Result="signal", ExecMainStatus=9, ExecMainCode=2)
        assert await engine.hears("crashed") == "killed by SIGKILL"
        adopted = engine.adoption.of("db")
        assert adopted is not None
        await adopted.start()
        await engine.hears("started")
        there.units[mariadb]["Names"] = [mariadb]
        there.add(
            "percona.service", Names=["percona.service", "mysql.service"]
        )  # another package has the alias now
        there._signal(
            "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager", "Reloading", "b", False
        )
        await async_wait_until(
            lambda: engine.adoption.daemon_names() == {("unit", "percona.service"): "db"}, step_s=0.01
        )
        there.becomes(
            "percona.service", "failed", "failed", Result="signal", ExecMainStatus=9, ExecMainCode=2
        )
        assert await engine.hears("crashed") == "killed by SIGKILL"

    run_scenario(socket_folder, monkeypatch, scenario)


def test_unit_stopped_on_its_host_stays_stopped_after_agent_restart_until_operator_starts_it(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX)
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"web": SPEC})
        await engine.hears("started")
        there.becomes(NGINX, "inactive", "dead")
        assert "stopped on its host" in await engine.hears("released")
        assert "web" in engine.adoption.hold_reasons
        engine.adoption.release()
        engine.again().set_specs({"web": SPEC})
        await async_wait_until(lambda: engine.adoption.hold_reasons, step_s=0.01)
        engine.adoption.allow_start("web")
        assert not engine.adoption.hold_reasons
        there.becomes(NGINX, "active", "running")  # or on the host
        await engine.hears("started")
        engine.adoption.release()
        await engine.hears("released")
        there.becomes(NGINX, "inactive", "dead")  # while no agent runs
        engine.again().set_specs({"web": SPEC})
        await async_wait_until(lambda: engine.adoption.hold_reasons, step_s=0.01)
        assert there.asked == []

    run_scenario(socket_folder, monkeypatch, scenario)


def test_unit_that_ran_before_the_agent_has_its_true_age(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        began_us = time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000 - 78_000_000
        reloaded_us = began_us + 70_000_000
        there.add(NGINX, ActiveEnterTimestampMonotonic=began_us, StateChangeTimestampMonotonic=reloaded_us)
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"web": SPEC})
        assert (await engine.hears("started")).startswith("taken over after running for 1m")
        assert 78_000 <= engine.running_ms < 120_000

    run_scenario(socket_folder, monkeypatch, scenario)


def test_start_right_after_agent_start_finds_the_unit_running(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX)
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"web": SPEC})
        adopted = engine.adoption.of("web")
        assert adopted is not None
        await adopted.start()  # before there is a connection to systemd
        assert adopted.up and there.asked == []

    run_scenario(socket_folder, monkeypatch, scenario)


def test_unit_stopped_by_node_is_not_held_back_and_missing_unit_is_not_present(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX)
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"web": SPEC, "db": DaemonSpec(name="db", unit="pg.service", all=True)})
        await engine.hears("started")
        adopted = engine.adoption.of("web")
        assert adopted is not None and engine.adoption.present == {"web"}
        adopted.stop(float("inf"))
        await engine.hears("exited_cleanly")
        assert there.asked == [("stop", NGINX)] and not engine.adoption.hold_reasons
        there.add("pg.service")  # installed meanwhile
        there._signal(
            "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager", "Reloading", "b", False
        )
        await async_wait_until(lambda: engine.adoption.present == {"web", "db"}, step_s=0.01)

    run_scenario(socket_folder, monkeypatch, scenario)


def test_masked_unit_is_held_back_with_reason_and_not_counted(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        for name in (NGINX, "pg.service"):
            there.add(name, "inactive", LoadState="masked")
        engine = EngineEvents(tmp_path)
        one = DaemonSpec(name="one", unit="pg.service", count=1)
        engine.adoption.set_specs({"web": SPEC, "one": one})
        await async_wait_until(lambda: engine.adoption.hold_reasons.keys() == {"web", "one"}, step_s=0.01)
        assert engine.adoption.present == {"web"}
        assert "`systemctl unmask nginx.service`" in engine.adoption.hold_reasons["web"]
        with pytest.raises(Refused, match=r"web: nginx.service is masked on its host"):
            engine.adoption.allow_start("web")
        for unit in there.units.values():
            unit["LoadState"] = "loaded"
        there._signal(
            "/org/freedesktop/systemd1", "org.freedesktop.systemd1.Manager", "Reloading", "b", False
        )
        await async_wait_until(lambda: not engine.adoption.hold_reasons, step_s=0.01)

    run_scenario(socket_folder, monkeypatch, scenario)


def test_job_of_a_timer_counts_as_running_and_is_unhealthy_after_a_failed_run(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        due_us = (wall_ms() + 7_250_000) * 1000
        there.add("backup.service", "inactive", Type="oneshot", TriggeredBy=["backup.timer"], MainPID=0)
        there.add(
            "backup.timer", TimersCalendar=[["OnCalendar", "daily", due_us]], TimersMonotonic=[],
            NextElapseUSecRealtime=due_us, NextElapseUSecMonotonic=0, LastTriggerUSec=0,
        )  # fmt: skip
        engine = EngineEvents(tmp_path)
        problems = engine.problems = []
        engine.adoption.set_specs({"backup": DaemonSpec(name="backup", unit="backup.service", all=True)})
        await engine.hears("started")
        adopted = engine.adoption.of("backup")
        assert adopted is not None and adopted.status == "unit backup.service: has not run yet, due in 2h"
        there.becomes(
            "backup.service", "failed", "failed", Result="exit-code", ExecMainStatus=3, ExecMainCode=1
        )
        await async_wait_until(lambda: problems, step_s=0.01)
        assert problems == ["backup: its last run failed: exit status 3"] and adopted.up
        assert adopted.condition == (DaemonHealth.UNHEALTHY, "its last run failed: exit status 3")
        there.becomes(
            "backup.service",
            "activating",
            "start",
            Result="success",
            MainPID=9,
            ExecMainStartTimestamp=due_us,
        )
        await async_wait_until(lambda: "running for" in adopted.status, step_s=0.01)
        assert adopted.condition[0] is DaemonHealth.UNHEALTHY
        there.becomes("backup.service", "inactive", "dead", MainPID=0, ExecMainStatus=0)
        await async_wait_until(lambda: adopted.condition[0] is DaemonHealth.HEALTHY, step_s=0.01)
        adopted.stop(float("inf"))
        await engine.hears("exited_cleanly")
        await adopted.start()
        await engine.hears("started")
        assert there.asked == [
            ("stop", "backup.timer"),
            ("stop", "backup.service"),
            ("start", "backup.timer"),
        ]

    run_scenario(socket_folder, monkeypatch, scenario)


def test_failed_run_and_disabled_timer_are_trouble_after_a_reboot(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        due_us = (wall_ms() + 7_250_000) * 1000
        there.add("backup.service", "inactive", Type="oneshot", TriggeredBy=["backup.timer"], MainPID=0)
        there.add("prune.service", "inactive", Type="oneshot", MainPID=0)
        there.add(
            "backup.timer", TimersCalendar=[["OnCalendar", "daily", due_us]], TimersMonotonic=[],
            NextElapseUSecRealtime=due_us, NextElapseUSecMonotonic=0, LastTriggerUSec=0,
        )  # fmt: skip
        specs = {}
        for name, failure in (("backup", "exit status 3"), ("prune", "")):
            unit, timers = f"{name}.service", (f"{name}.timer",)
            note = AdoptionNote(f"unit:{unit}", "another boot", "running", timers=timers, failure=failure)
            (tmp_path / name).mkdir()
            (tmp_path / name / NOTE_FILE).write_bytes(msgspec.json.encode(note))
            specs[name] = DaemonSpec(name=name, unit=unit, all=True)
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs(specs)
        await engine.hears("started")
        backup, prune = engine.adoption.all()
        assert backup.condition == (DaemonHealth.UNHEALTHY, "its last run failed: exit status 3")
        await async_wait_until(lambda: prune.timer_problem, step_s=0.01)
        assert "`systemctl enable --now prune.timer`" in prune.hold_reason and not backup.timer_problem

    run_scenario(socket_folder, monkeypatch, scenario)


def test_run_that_was_missed_while_the_host_was_off_is_trouble(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        hour_us = 3_600_000_000
        now_us = wall_ms() * 1000
        there.add("backup.service", "inactive", Type="oneshot", TriggeredBy=["backup.timer"], MainPID=0)
        there.add(
            "backup.timer", TimersCalendar=[["OnCalendar", "daily", 0]], TimersMonotonic=[],
            NextElapseUSecRealtime=now_us + 14 * hour_us, NextElapseUSecMonotonic=0, LastTriggerUSec=0,
        )  # fmt: skip
        note = AdoptionNote(
            "unit:backup.service", "another boot", "running", due_ms=wall_ms() - 10 * 3_600_000
        )
        (tmp_path / "backup").mkdir()
        (tmp_path / "backup" / NOTE_FILE).write_bytes(msgspec.json.encode(note))
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"backup": DaemonSpec(name="backup", unit="backup.service", all=True)})
        await engine.hears("started")
        adopted = engine.adoption.of("backup")
        assert adopted is not None
        assert adopted.condition == (DaemonHealth.UNHEALTHY, "overdue: has not run yet, was due 10h ago")
        there.becomes("backup.service", "inactive", "dead", ExecMainStartTimestamp=now_us)
        await async_wait_until(lambda: adopted.condition[0] is DaemonHealth.HEALTHY, step_s=0.01)

    run_scenario(socket_folder, monkeypatch, scenario)


def test_socket_is_stopped_with_its_adopted_unit_and_started_again_also_by_the_next_agent(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add(NGINX, TriggeredBy=["nginx.socket", "nginx.path"])
        there.add("nginx.socket")
        there.add("nginx.path", "inactive")
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"web": SPEC})
        await engine.hears("started")
        adopted = engine.adoption.of("web")
        assert adopted is not None
        adopted.stop(float("inf"))
        await engine.hears("exited_cleanly")
        await adopted.start()
        await engine.hears("started")
        adopted.stop(float("inf"))
        await engine.hears("exited_cleanly")
        engine.adoption.release()
        engine.again().set_specs({"web": SPEC})
        again = engine.adoption.of("web")
        assert again is not None
        await again.start()
        await engine.hears("started")
        stopped, started = (
            [("stop", "nginx.socket"), ("stop", NGINX)],
            [("start", "nginx.socket"), ("start", NGINX)],
        )
        assert there.asked == (stopped + started) * 2

    run_scenario(socket_folder, monkeypatch, scenario)


def test_unmet_condition_holds_the_unit_back_by_its_name(
    tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        unmet = ["ConditionPathExists", False, False, "/etc/web.conf", -1]
        there.add(NGINX, "inactive", ConditionTimestampMonotonic=0)
        engine = EngineEvents(tmp_path)
        engine.adoption.set_specs({"web": SPEC})
        await async_wait_until(lambda: engine.adoption.present, step_s=0.01)
        there.units[NGINX] |= {
            "ConditionTimestampMonotonic": 1,
            "ConditionResult": False,
            "Conditions": [unmet],
        }
        adopted = engine.adoption.of("web")
        assert adopted is not None and not engine.adoption.hold_reasons
        await adopted.start()
        assert await engine.hears("released") == "ConditionPathExists=/etc/web.conf is not met on this host"
        assert "/etc/web.conf is not met on this host; `qd start`" in engine.adoption.hold_reasons["web"]
        rows, *_ = await SystemdServices(lambda: {NGINX: "web"}).rows(False)
        assert [row.reason for row in rows] == ["ConditionPathExists=/etc/web.conf is not met"]
        engine.adoption.release()
        there.units[NGINX] |= {"ConditionTimestampMonotonic": 0}  # systemd forgets it
        engine.again().set_specs({"web": SPEC})
        await async_wait_until(lambda: engine.adoption.hold_reasons, step_s=0.01)
        assert "/etc/web.conf is not met" in engine.adoption.hold_reasons["web"]

    run_scenario(socket_folder, monkeypatch, scenario)
