"""Failed runs of timer jobs. Properties and journal entries are those of systemd 252."""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.host.services.failing import FailingServices
from agent.host.services.systemd import run_journal, timer_runs, unit_crashes
from agent.host.services.systemd.journalctl import FailureMessages
from agent.host.services.systemd.run_history import RunHistory, StoredRuns
from agent.host.services.systemd.systemd_services import SystemdServices
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs

pytestmark = [needs("dbus-daemon"), pytest.mark.real_time]
JOB = "backup.service"
TIMER = "backup.timer"
DAY_S = 86_400


class Host:
    """A fake systemd with one timer job, a clock and a journal."""

    def __init__(self, systemd: FakeSystemd) -> None:
        self.systemd = systemd
        self.now_ms = 1_800_000_000_000
        self.journal: list[dict[str, str]] = []
        self.has_journal = True
        self.stored = b"{}"
        self.boot()

    def boot(self, timer: str = "active") -> None:
        self.systemd.add(JOB, "inactive", Type="oneshot", UnitFileState="static", TriggeredBy=[TIMER])
        times = dict.fromkeys(("NextElapseUSecRealtime", "NextElapseUSecMonotonic", "LastTriggerUSec"), 0)
        self.systemd.add(
            TIMER, timer, TimersCalendar=[["OnCalendar", "daily", 0]], TimersMonotonic=[], **times
        )
        self.units = SystemdServices(
            dict, runs=RunHistory(msgspec.json.decode(self.stored, type=StoredRuns), self._store)
        )

    def _store(self, stored: StoredRuns) -> None:
        self.stored = msgspec.json.encode(stored)

    def set(self, **properties: Any) -> None:
        self.systemd.units[JOB] |= properties

    def run(self, status: int, next_in_s: int = DAY_S) -> None:
        self.now_ms += 1000
        now_us = self.now_ms * 1000
        self.set(InvocationID=now_us.to_bytes(16), StateChangeTimestamp=now_us, ExecMainStartTimestamp=now_us)
        self.set(ExecMainCode=1, ExecMainStatus=status, MainPID=0)
        self.reset_failed()
        if status:
            self.set(ActiveState="failed", SubState="failed", Result="exit-code")
        self.systemd.units[TIMER]["NextElapseUSecRealtime"] = now_us + next_in_s * 10**6
        self.log(run_journal.FAILED if status else run_journal.SUCCEEDED)

    def reset_failed(self) -> None:
        self.set(ActiveState="inactive", SubState="dead", Result="success")

    def log(self, message_id: str) -> None:
        run_id = self.systemd.units[JOB]["InvocationID"].hex()
        entry = {"MESSAGE_ID": message_id, "UNIT": JOB, "INVOCATION_ID": run_id}
        self.journal.append({**entry, "__REALTIME_TIMESTAMP": str(self.now_ms * 1000)})

    async def read_entries(
        self, fields: object, options: list[str]
    ) -> AsyncIterator[list[dict[str, str] | None]]:
        if not self.has_journal:
            raise FileNotFoundError
        yield [None]
        for entry in reversed(self.journal):
            if f"MESSAGE_ID={entry['MESSAGE_ID']}" in options:
                yield [entry]

    async def verdict(self, after_s: int = 5) -> str:
        self.now_ms += after_s * 1000
        if any(row.failing for row in FailingServices().evaluate(await self.units.failed(), 0)):
            return "alert"
        report = await self.units.named([JOB])
        assert not report.unread and not self.units.unread()
        return "note" if any(row.note for row in report.rows) else "healthy"


Scenario = Callable[[Host], Awaitable[None]]
Play = Callable[[Scenario], None]


@pytest.fixture
def play(socket_folder: Path, monkeypatch: pytest.MonkeyPatch) -> Play:
    async def no_message(*args: object, **keys: object) -> str:
        return ""

    def run(scenario: Scenario) -> None:
        async def with_host(systemd: FakeSystemd) -> None:
            host = Host(systemd)
            monkeypatch.setattr(timer_runs, "wall_ms", lambda: host.now_ms)
            monkeypatch.setattr(timer_runs, "manager_changed_ns", lambda bus: host.now_ms)
            monkeypatch.setattr(run_journal, "read_entries", host.read_entries)
            assert await host.verdict() == "healthy"
            await scenario(host)

        run_scenario(socket_folder, monkeypatch, with_host)

    monkeypatch.setattr("agent.host.services.systemd.systemd_services.LIST_TIMEOUT_S", 30.0)
    monkeypatch.setattr(timer_runs, "SEARCH_INTERVAL_S", 0.0)
    monkeypatch.setattr(timer_runs, "IDLE_SEARCH_INTERVAL_S", 0.0)
    monkeypatch.setattr(timer_runs, "last_crash", no_message)
    monkeypatch.setattr(unit_crashes, "SYSTEM_RUNTIME_FOLDER", socket_folder)
    monkeypatch.setattr(FailureMessages, "message_of", no_message)
    return run


def test_reason_of_a_failed_job_ends_with_its_timer_status(play: Play) -> None:
    async def scenario(host: Host) -> None:
        host.run(3)
        [row] = await host.units.failed()
        assert row.timer_status.startswith("failed ") and row.reason == f"exit status 3; {row.timer_status}"

    play(scenario)


@pytest.mark.parametrize("has_journal", [True, False])
def test_only_a_successful_run_resolves_a_failure(play: Play, has_journal: bool) -> None:
    async def scenario(host: Host) -> None:
        host.has_journal = has_journal
        host.run(3)
        assert await host.verdict() == "alert"
        host.reset_failed()
        assert await host.verdict() == "alert"
        host.systemd.manager["SystemState"] = "starting"
        host.boot(timer="inactive")
        assert await host.verdict() == "alert"
        host.systemd.manager["SystemState"] = "running"
        host.boot()
        assert await host.verdict(3 * DAY_S) == "alert"
        host.set(ActiveState="activating", SubState="start", MainPID=7)
        assert await host.verdict() == "alert"
        host.run(0)
        assert await host.verdict() == "note"
        assert await host.verdict(DAY_S) == "healthy"

    play(scenario)


@pytest.mark.parametrize(("retry_status", "verdict"), [(0, "note"), (3, "alert"), (None, "alert")])
def test_first_failure_waits_for_a_run_that_is_due_soon(
    play: Play, retry_status: int | None, verdict: str
) -> None:
    async def scenario(host: Host) -> None:
        host.run(3, next_in_s=300)
        assert await host.verdict() == "note"
        assert await host.verdict(295) == "note"
        if retry_status is not None:
            host.run(retry_status, next_in_s=300)
        assert await host.verdict(60) == verdict

    play(scenario)


@pytest.mark.parametrize(("apart_s", "verdict"), [(600, "alert"), (4000, "note")])
def test_repeated_failure_between_polls_alerts_despite_successes(
    play: Play, apart_s: int, verdict: str
) -> None:
    async def scenario(host: Host) -> None:
        host.run(3)
        host.run(0)
        assert await host.verdict(apart_s) == "note"
        host.run(3)
        host.run(0)
        assert await host.verdict() == verdict
        assert await host.verdict(65) == verdict
        assert await host.verdict(20) == "note"

    play(scenario)


def test_runs_just_before_a_reboot_count_unless_the_shutdown_ended_them(play: Play) -> None:
    async def scenario(host: Host) -> None:
        host.run(143)
        host.log(run_journal.STOPPED)
        host.boot()
        assert await host.verdict() == "healthy"
        for status, verdict in ((3, "alert"), (0, "note")):
            host.run(status)
            host.boot()
            assert await host.verdict() == verdict

    play(scenario)


@pytest.mark.parametrize(
    ("unit", "change", "verdict"),
    [
        (TIMER, {"ActiveState": "inactive"}, "note"),
        (JOB, {"TriggeredBy": []}, "note"),
        (JOB, {"LoadState": "masked"}, "healthy"),
        (JOB, {"Type": "notify"}, "healthy"),
    ],
)
def test_job_that_can_no_longer_succeed_stops_alerting(
    play: Play, unit: str, change: dict[str, Any], verdict: str
) -> None:
    async def scenario(host: Host) -> None:
        host.run(3)
        assert await host.verdict() == "alert"
        host.boot()
        host.systemd.units[unit] |= change
        assert await host.verdict() == verdict

    play(scenario)


@pytest.mark.parametrize("status", [0, 143])
def test_run_that_a_stop_request_ends_is_no_success(play: Play, status: int) -> None:
    async def scenario(host: Host) -> None:
        host.run(3)
        assert await host.verdict() == "alert"
        host.run(status)
        host.log(run_journal.STOPPED)
        host.reset_failed()
        assert await host.verdict() == "alert"
        host.run(0)
        assert await host.verdict() == "note"

    play(scenario)


def test_idle_agent_leaves_the_journal_alone_until_a_client_asks(
    play: Play, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(host: Host) -> None:
        monkeypatch.setattr(timer_runs, "IDLE_SEARCH_INTERVAL_S", DAY_S)
        host.run(3)
        host.run(0)
        assert await host.verdict() == "healthy"
        await host.units.rows(False)
        assert await host.verdict() == "note"

    play(scenario)


@pytest.mark.parametrize(
    ("result", "verdict"), [("dependency", "alert"), ("assert", "alert"), ("canceled", "healthy")]
)
def test_job_that_systemd_cannot_start_has_failed_although_no_unit_changes(
    play: Play, monkeypatch: pytest.MonkeyPatch, result: str, verdict: str
) -> None:
    async def scenario(host: Host) -> None:
        monkeypatch.setattr(timer_runs, "manager_changed_ns", lambda bus: 1)
        host.run(0)
        assert await host.verdict() == "healthy"
        host.log(run_journal.START_FAILED)
        del host.journal[-1]["INVOCATION_ID"]
        host.journal[-1]["JOB_RESULT"] = result
        for _ in range(2):
            assert await host.verdict() == verdict
        host.run(0)
        assert await host.verdict() != "alert"

    play(scenario)
