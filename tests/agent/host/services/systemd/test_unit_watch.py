"""Services that are down without having failed. The order of timestamps and journal entries is that of systemd 252."""

import syslog
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.host.services.expectations import Expectations, StoredExpectations
from agent.host.services.failing import FailingServices
from agent.host.services.systemd import (
    systemd_services,
    unit_control,
    unit_crashes,
    unit_ends,
    unit_observer,
    unit_watch,
)
from agent.host.services.systemd.journalctl import FailureMessages
from agent.host.services.systemd.systemd_services import SystemdServices
from agent.host.services.systemd.unit_ends import ManagerEntry
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

pytestmark = [needs("dbus-daemon"), pytest.mark.real_time]
APP = "app.service"
EXITED = {APP: "exited unexpectedly with status 0"}
SECOND_US = 1_000_000


class Host:
    """A fake systemd with a clock and a journal, and the agent's reader of it."""

    def __init__(self, systemd: FakeSystemd) -> None:
        self.systemd = systemd
        self.now_us = 1000 * SECOND_US
        self.journal: list[ManagerEntry] = []
        self.has_journal = True
        self.stored = b"{}"
        systemd.add("multi-user.target")
        self.restart_agent()

    def restart_agent(self) -> None:
        self.units = SystemdServices(
            dict, Expectations(msgspec.json.decode(self.stored, type=StoredExpectations), self._store)
        )

    def _store(self, stored: StoredExpectations) -> None:
        self.stored = msgspec.json.encode(stored)

    async def read_journal(self, *_: object) -> list[ManagerEntry]:
        return self.journal if self.has_journal else []

    def set(self, **properties: Any) -> None:
        self.systemd.units[APP] |= properties

    def stamp(self, *events: str) -> None:
        for event in (*events, "StateChange"):
            self.now_us += 100
            self.set(**{f"{event}TimestampMonotonic": self.now_us})

    def wait(self, seconds: int) -> None:
        self.now_us += seconds * SECOND_US

    async def run(self, seconds: int = 600, **properties: Any) -> None:
        self.systemd.add(APP, **{"WantedBy": ["multi-user.target"], **properties})
        self.stamp("InactiveExit", "ExecMainStart", "ActiveEnter")
        self.journal.append(ManagerEntry(self.now_us, "start"))
        self.wait(seconds)
        assert await self.failing() == {}

    def end(self, events: tuple[str, ...], job_type: str, status: int) -> None:
        self.stamp(*events, "InactiveEnter")
        self.journal.append(ManagerEntry(self.now_us, job_type))
        self.set(ActiveState="inactive", SubState="dead", MainPID=0, ExecMainCode=1, ExecMainStatus=status)
        if status:
            self.set(ActiveState="failed", SubState="failed", Result="exit-code")
        self.wait(10)

    def exit(self, status: int = 0) -> None:
        self.end(("ExecMainExit", "ActiveExit"), "", status)

    def stop(self, status: int = 0, job_type: str = "stop") -> None:
        self.end(("ActiveExit", "ExecMainExit"), job_type, status)

    def boot(self, **properties: Any) -> None:
        """Boots without starting the service."""
        self.systemd.manager = {"SystemState": "running", "UserspaceTimestampMonotonic": self.now_us}
        self.systemd.add(APP, "inactive", **{"WantedBy": ["multi-user.target"], **properties})
        self.journal.clear()
        self.restart_agent()

    async def failing(self) -> dict[str, str | None]:
        rows = FailingServices().evaluate(await self.units.failed(), 0.0)
        assert self.units.unread() == []
        return {row.name: row.reason for row in rows if row.failing}

    async def notes(self) -> dict[str, str]:
        return {row.name: row.note for row in (await self.units.rows(False)).rows if row.note}


Play = Callable[[Callable[[Host], Awaitable[None]]], None]


@pytest.fixture
def play(socket_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Play:
    async def no_message(*_: object, own: bool) -> str:
        return ""

    def run(scenario: Callable[[Host], Awaitable[None]]) -> None:
        async def with_host(systemd: FakeSystemd) -> None:
            host = Host(systemd)
            monkeypatch.setattr(unit_ends, "read_manager_entries", host.read_journal)
            for module in (systemd_services, unit_ends, unit_observer, unit_watch):
                monkeypatch.setattr(module, "monotonic_us", lambda: host.now_us)
            await scenario(host)

        run_scenario(socket_folder, monkeypatch, with_host)

    monkeypatch.setattr("agent.host.services.systemd.systemd_services.LIST_TIMEOUT_S", 30.0)
    monkeypatch.setattr("agent.host.services.systemd.systemd_dbus.CONNECT_TIMEOUT_S", 30.0)
    monkeypatch.setattr(unit_control, "START_CHECK_S", 0.0)
    monkeypatch.setattr(unit_crashes, "SYSTEM_RUNTIME_FOLDER", socket_folder)
    monkeypatch.setattr(FailureMessages, "message_of", no_message)
    return run


@pytest.mark.parametrize("has_journal", [True, False])
@pytest.mark.parametrize(
    ("event", "status", "failing"),
    [
        ("exit", 0, EXITED),
        ("exit", 143, {APP: "exit status 143"}),
        ("stop", 0, {}),
        ("stop", 143, {}),
        ("stop", 1, {}),
    ],
)
def test_end_while_the_agent_is_down_alerts_unless_requested(
    play: Play, has_journal: bool, event: str, status: int, failing: dict[str, str]
) -> None:
    async def scenario(host: Host) -> None:
        host.has_journal = has_journal
        await host.run()
        getattr(host, event)(status)
        host.restart_agent()
        assert await host.failing() == failing
        assert await host.notes() == {}

    play(scenario)


@pytest.mark.parametrize(("seconds", "failing"), [(598, {}), (599, EXITED)])
def test_service_is_expected_after_ten_minutes_even_between_polls(
    play: Play, seconds: int, failing: dict[str, str]
) -> None:
    async def scenario(host: Host) -> None:
        await host.run(1)
        host.wait(seconds)
        assert host.units.is_due == bool(failing)
        host.exit()
        assert await host.failing() == failing

    play(scenario)


@pytest.mark.parametrize(
    "properties",
    [
        {"UnitFileState": "disabled", "WantedBy": []},
        {"LoadState": "masked"},
        {"LoadState": "not-found"},
        {"Id": "renamed.service"},
        {"ConditionResult": False},
        {"Result": "exec-condition"},
        {"Type": "oneshot"},
        {"TriggeredBy": ["app.socket"]},
        {"BusName": "org.freedesktop.DBus"},
    ],
    ids=str,
)
def test_expectation_ends_when_the_service_is_not_meant_to_run(
    play: Play, properties: dict[str, Any]
) -> None:
    async def scenario(host: Host) -> None:
        host.systemd.add("app.socket")
        await host.run()
        host.exit()
        assert await host.failing() == EXITED
        host.set(**properties)
        assert await host.failing() == {}
        assert host.stored == b"{}"

    play(scenario)


@pytest.mark.parametrize(
    ("properties", "reason"),
    [
        ({}, "systemd did not start it"),
        ({"Job": [7, "/"]}, "waiting for other units; see `systemctl list-jobs`"),
        ({"Requires": ["srv.mount"]}, "it requires srv.mount, which is not active"),
        ({"WantedBy": ["unused.target"]}, None),
    ],
)
def test_service_stopped_by_a_shutdown_is_missing_five_minutes_after_the_boot(
    play: Play, properties: dict[str, Any], reason: str | None
) -> None:
    async def scenario(host: Host) -> None:
        host.systemd.add("unused.target", "inactive", UnitFileState="static")
        await host.run()
        host.systemd.manager["SystemState"] = "stopping"
        host.stop()
        assert await host.failing() == {}
        host.boot(**properties)
        host.wait(299)
        assert await host.failing() == {}
        host.wait(1)
        assert await host.failing() == ({APP: f"not running since the boot: {reason}"} if reason else {})

    play(scenario)


def test_restart_keeps_the_expectation_and_a_reboot_is_no_recovery(play: Play) -> None:
    async def scenario(host: Host) -> None:
        await host.run()
        host.stop(job_type="restart")
        host.set(Job=[7, "/"])
        assert await host.failing() == {}
        await host.run(5)
        host.exit()
        assert await host.failing() == EXITED
        host.boot()
        assert await host.failing() == EXITED
        await host.units.control("stop", APP, None, "n1")
        assert await host.failing() == {}

    play(scenario)


def test_init_script_without_processes_is_missing_and_a_start_restarts_it(play: Play) -> None:
    async def scenario(host: Host) -> None:
        await host.run(Type="forking", RemainAfterExit=True, UnitFileState="generated", MainPID=0)
        host.set(SubState="exited")
        assert await host.failing() == {APP: "its processes have ended unexpectedly"}
        assert [row.state for row in (await host.units.named([APP])).rows] == ["failed"]
        await host.units.control("start", APP, None, "n1")
        assert host.systemd.asked == [("restart", APP)]
        assert await host.failing() == {}

    play(scenario)


@pytest.mark.parametrize("has_journal", [True, False])
def test_service_that_announces_its_own_stop_is_only_a_note_without_the_journal(
    play: Play, has_journal: bool
) -> None:
    async def scenario(host: Host) -> None:
        host.has_journal = has_journal
        await host.run(Type="notify")
        host.stop(job_type="")
        assert await host.failing() == (EXITED if has_journal else {})
        assert list(await host.notes()) == ([] if has_journal else [APP])

    play(scenario)


def test_reload_does_not_reset_the_uptime(play: Play) -> None:
    async def scenario(host: Host) -> None:
        now_us = time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000
        started_us = now_us - 10 * SECOND_US
        host.systemd.add(APP, ActiveEnterTimestampMonotonic=started_us, StateChangeTimestampMonotonic=now_us)
        ages = {row.name: row.since_ms for row in (await host.units.rows(True)).rows}
        assert ages[APP] >= 10_000

    play(scenario)


def test_dependency_stop_stopped_timer_and_failed_reload_are_notes(play: Play) -> None:
    async def scenario(host: Host) -> None:
        await host.run(5, Requires=["db.service"])
        host.systemd.add("db.service", ActiveExitTimestampMonotonic=host.now_us + 500)
        host.systemd.add("nginx.service", ReloadResult="exit-code")
        host.systemd.add("dump.timer", "inactive", WantedBy=["timers.target"])
        host.systemd.add("off.timer", "inactive", UnitFileState="disabled")
        host.systemd.add("fstrim.timer", "inactive", ConditionResult=False)
        host.systemd.add("mdcheck.timer", "inactive", WantedBy=["mdmonitor.service"])
        host.stop()
        assert await host.failing() == {}
        host.restart_agent()
        notes = await host.notes()
        assert notes.keys() == {APP, "nginx.service", "dump.timer"}
        assert notes[APP] == "systemd stopped it along with db.service"

    play(scenario)


@pytest.mark.parametrize(
    ("run_s", "delay_s", "is_loop"), [(0, 10, True), (9, 1, True), (11, 1, False), (1, 60, False)]
)
def test_restarts_with_status_0_are_a_loop_only_if_runs_and_pauses_are_short(
    play: Play, run_s: int, delay_s: int, is_loop: bool
) -> None:
    async def scenario(host: Host) -> None:
        await host.run(1, RestartUSec=delay_s * SECOND_US)
        for restarts in range(1, 5):
            assert await host.failing() == {}
            host.wait(delay_s)
            host.stamp("ExecMainStart")
            host.wait(run_s)
            host.stamp("ExecMainExit")
            host.set(ActiveState="activating", SubState="auto-restart", MainPID=0, NRestarts=restarts)
        assert bool(await host.failing()) == is_loop
        await host.run(30, NRestarts=5)

    play(scenario)


def test_expected_service_that_exits_again_after_its_restart_fails_until_it_stays_up(play: Play) -> None:
    async def scenario(host: Host) -> None:
        await host.run()
        host.stamp("ExecMainExit")
        host.set(ActiveState="activating", SubState="auto-restart", MainPID=0, NRestarts=1)
        assert await host.failing() == {}
        host.stamp("ExecMainStart", "ExecMainExit")
        host.set(NRestarts=2)
        assert list(await host.failing()) == [APP]
        await host.run(10, NRestarts=3)

    play(scenario)


def test_docker_is_expected_after_a_boot_despite_its_socket(
    play: Play, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(host: Host) -> None:
        host.systemd.add("docker.socket")
        await host.run()
        host.boot(TriggeredBy=["docker.socket"], Requires=["srv.mount"])
        host.wait(300)
        assert list(await host.failing()) == ["docker.service"]

    monkeypatch.setitem(globals(), "APP", "docker.service")
    play(scenario)


@pytest.mark.parametrize(("limit_s", "has_failed"), [(100, False), (200, True)])
def test_wait_for_a_restart_after_the_runtime_limit_is_no_failure(
    play: Play, limit_s: int, has_failed: bool
) -> None:
    async def scenario(host: Host) -> None:
        await host.run(100, RuntimeMaxUSec=limit_s * SECOND_US)
        host.stop(job_type="")
        host.set(ActiveState="activating", SubState="auto-restart", Result="timeout")
        assert bool(await host.failing()) == has_failed

    play(scenario)


@pytest.mark.parametrize(("event", "failing"), [("stop", {}), ("exit", {APP: "exit status 143"})])
def test_journal_without_info_messages_leaves_the_cause_to_the_timestamps(
    play: Play, event: str, failing: dict[str, str]
) -> None:
    async def scenario(host: Host) -> None:
        await host.run()
        getattr(host, event)(143)
        host.journal[:] = [ManagerEntry(host.journal[-1].at_us, priority=syslog.LOG_WARNING)]
        assert await host.failing() == failing

    play(scenario)


@pytest.mark.parametrize(
    ("service_type", "code", "status", "failing"),
    [("simple", 1, 0, {}), ("simple", 2, 15, {APP: "killed by SIGTERM"}), ("forking", 1, 0, EXITED)],
)
def test_long_task_that_remains_after_exit_may_succeed(
    play: Play, service_type: str, code: int, status: int, failing: dict[str, str]
) -> None:
    async def scenario(host: Host) -> None:
        await host.run(Type=service_type, RemainAfterExit=True)
        host.set(SubState="exited", MainPID=0, ExecMainCode=code, ExecMainStatus=status)
        assert await host.failing() == failing

    play(scenario)


@pytest.mark.parametrize(("down_s", "failing"), [(60, EXITED), (3600, {})])
@pytest.mark.parametrize("is_seen_running", [True, False])
def test_service_that_is_started_soon_after_a_stop_stays_expected(
    play: Play, down_s: int, failing: dict[str, str], is_seen_running: bool
) -> None:
    async def scenario(host: Host) -> None:
        await host.run()
        host.stop()
        assert await host.failing() == {}
        host.wait(down_s)
        host.restart_agent()
        assert await host.failing() == {}
        host.stamp("InactiveExit", "ActiveEnter")
        if is_seen_running:
            await host.run(3)
        host.exit()
        assert await host.failing() == failing

    play(scenario)


def test_stop_of_a_missing_service_resolves_the_alert_until_the_next_run_ends(play: Play) -> None:
    async def scenario(host: Host) -> None:
        await host.run()
        host.exit()
        await host.units.control("stop", APP, None, "n1")
        assert await host.failing() == {}
        host.stamp("InactiveExit", "ActiveEnter")
        host.exit()
        assert await host.failing() == EXITED

    play(scenario)


def test_service_that_was_stopped_before_a_boot_is_not_missing(play: Play) -> None:
    async def scenario(host: Host) -> None:
        await host.run()
        host.stop()
        assert await host.failing() == {}
        host.boot()
        host.wait(300)
        assert await host.failing() == {}
        assert host.stored == b"{}"

    play(scenario)


DB = "db.service"
STRANDED = {APP: "systemd stopped it when db.service went down, and has not started it again"}
ORDERED = {"BindsTo": [DB], "After": [DB]}


def went_down(at_us: int, **properties: Any) -> dict[str, Any]:
    """Returns the properties of a dependency that left the active state at a time, and took a moment to stop."""
    times = {"InactiveExit": 1, "ActiveEnter": 2, "ActiveExit": at_us, "InactiveEnter": at_us + 20}
    return {f"{event}TimestampMonotonic": at for event, at in times.items()} | properties


@pytest.mark.parametrize(
    ("app", "offset_us", "db", "is_crash"),
    [
        (ORDERED, 0, {}, True),
        (ORDERED, 500, {}, False),
        (ORDERED, 500, {"ActiveState": "failed", "Result": "timeout"}, False),
        (ORDERED, 500, {"ActiveState": "inactive", "NRestarts": 2}, False),
        (ORDERED, 8 * SECOND_US, {"NRestarts": 5}, True),
        (ORDERED, -900 * SECOND_US, {"NRestarts": 1}, False),
        ({"BindsTo": [DB]}, 0, {}, False),
        ({"BindsTo": [DB]}, 0, {"ActiveState": "activating", "SubState": "auto-restart"}, True),
        ({"BindsTo": [DB]}, 0, {"ActiveState": "failed", "InactiveExitTimestampMonotonic": 3}, True),
        ({"StopPropagatedFrom": [DB]}, 0, {"NRestarts": 1}, True),
        ({"Requires": [DB], "After": [DB]}, 0, {}, False),
        ({"PartOf": ["between.target"]}, 0, {}, True),
    ],
    ids=str,
)
def test_service_that_stopped_with_a_dependency_fails_after_five_minutes_only_if_that_crashed(
    play: Play, app: dict[str, Any], offset_us: int, db: dict[str, Any], is_crash: bool
) -> None:
    async def scenario(host: Host) -> None:
        await host.run(**app)
        host.systemd.add(DB, **went_down(host.now_us + offset_us, **db))
        host.systemd.add("between.target", "inactive", **went_down(host.now_us + 500, **ORDERED))
        host.stop()
        host.wait(289)
        assert await host.failing() == {}
        host.wait(1)
        assert await host.failing() == (STRANDED if is_crash else {})

    play(scenario)


@pytest.mark.parametrize(("run_s", "failing"), [(600, STRANDED), (60, {})])
def test_crash_of_a_dependency_is_remembered_until_the_service_runs_again(
    play: Play, run_s: int, failing: dict[str, str]
) -> None:
    async def scenario(host: Host) -> None:
        await host.run(run_s, **ORDERED)
        host.systemd.add(DB, **went_down(host.now_us))
        host.stop()
        assert await host.notes() == STRANDED
        assert host.units.is_due == bool(failing)
        host.systemd.add(DB)
        host.wait(300)
        for _ in range(2):
            host.restart_agent()
            assert await host.failing() == failing
        await host.run(5)
        assert await host.notes() == {}

    play(scenario)
