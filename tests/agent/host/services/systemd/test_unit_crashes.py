"""Crashes of services that systemd has restarted. The journal lines are those of systemd 252."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from agent.host.log_query import LogQuery
from agent.host.services.systemd import problem_units, unit_crashes
from agent.host.services.systemd.journalctl import JournalLine
from agent.host.services.systemd.systemd_services import SystemdServices
from agent.host.services.systemd.unit_crashes import crash_reason
from agent.system.runtime.event_log import wall_ms
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs


def journal_of_run(end: str, result: str) -> list[JournalLine]:
    """Returns the lines of one run that failed, and of the restart after it."""
    lines = [
        ("systemd", "Started web.service."),
        ("web", "ERROR no database"),
        ("systemd", f"web.service: Main process exited, {end}"),
        ("systemd", f"web.service: Failed with result '{result}'."),
        ("systemd", "web.service: Scheduled restart job, restart counter is at 2."),
        ("systemd", "Stopped web.service."),
        ("systemd", "Started web.service."),
        ("web", "listening"),
    ]
    return [JournalLine(wall_ms(), text, by, 0) for by, text in lines]


@pytest.mark.parametrize(
    ("end", "result", "reason"),
    [
        ("code=exited, status=3/NOTIMPLEMENTED", "exit-code", "exit status 3: ERROR no database"),
        ("code=killed, status=11/SEGV", "signal", "killed by SIGSEGV: ERROR no database"),
        ("code=killed, status=9/KILL", "signal", "killed by SIGKILL"),
        ("code=killed, status=9/KILL", "oom-kill", "killed: out of memory"),
    ],
)
def test_reason_is_that_of_the_last_crash(end: str, result: str, reason: str) -> None:
    lines = journal_of_run("code=exited, status=1/FAILURE", "exit-code") + journal_of_run(end, result)
    assert crash_reason(lines) == reason


def test_program_that_prints_the_words_of_systemd_has_not_crashed() -> None:
    assert crash_reason([JournalLine(1, "Failed with result 'exit-code'.", "web", 0)]) is None


@pytest.mark.real_time
@needs("dbus-daemon")
def test_restarted_unit_has_failed_for_a_minute_and_its_journal_is_read_once(
    socket_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = []

    async def read_journal(
        name: str, query: LogQuery, *, own: bool, uid: None
    ) -> AsyncIterator[list[JournalLine]]:
        reads.append(name)
        for line in journal_of_run("code=exited, status=3", "exit-code") if name != "worker.service" else ():
            if query.text in line.line:
                yield [line]

    async def scenario(there: FakeSystemd) -> None:
        for name, restarts in (("web.service", 2), ("worker.service", 2), ("started-by-hand.service", 0)):
            there.add(name, NRestarts=restarts)
            (links / f"invocation:{name}").symlink_to("id")
        units = SystemdServices(dict)
        wanted = [("web.service", "running", "restarted after a crash: exit status 3: ERROR no database")]
        assert [(row.name, row.state, row.reason) for row in await units.failed()] == wanted
        reads.clear()
        assert [(row.name, row.state, row.reason) for row in (await units.rows(False))[0]] == wanted
        assert reads == []
        started_s = wall_ms() / 1000 - 61
        os.utime(links / "invocation:web.service", (started_s, started_s), follow_symlinks=False)
        assert await units.failed() == []

    links = tmp_path / "systemd/units"
    links.mkdir(parents=True)
    monkeypatch.setattr(unit_crashes, "SYSTEM_RUNTIME_FOLDER", tmp_path)
    monkeypatch.setattr(unit_crashes, "read_journal", read_journal)
    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_unit_that_waits_for_its_restart_has_failed_only_if_it_crashed(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("worker.service", "activating", SubState="auto-restart")
        there.add("web.service", "activating", SubState="auto-restart", Result="exit-code", ExecMainStatus=3)
        assert [row.name for row in await SystemdServices(dict).failed()] == ["web.service"]

    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_old_failure_is_read_again_only_after_a_unit_has_started_or_ended(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        async def reasons(*, is_unchanged: bool) -> list[str | None]:
            return [row.reason for row in await units.failed(is_unchanged=is_unchanged)]

        units = SystemdServices(dict)
        there.add("job.service", "failed", Result="exit-code", ExecMainStatus=3, ExecMainCode=1)
        assert await reasons(is_unchanged=False) == ["exit status 3"]
        there.add("job.service", "failed", Result="exit-code", ExecMainStatus=4, ExecMainCode=1)
        assert await reasons(is_unchanged=True) == ["exit status 3"]
        assert await reasons(is_unchanged=False) == ["exit status 4"]
        there.add("job.service", "inactive")  # `systemctl reset-failed` starts and ends nothing
        assert await reasons(is_unchanged=True) == []

    monkeypatch.setattr(problem_units, "SETTLED_MS", 0)
    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.real_time
@needs("dbus-daemon")
def test_restart_is_a_crash_while_the_journal_is_late(
    socket_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (journalctl := tmp_path / "journalctl").write_text("#!/bin/sh\nexec sleep 30\n")
    journalctl.chmod(0o755)
    (links := tmp_path / "systemd/units").mkdir(parents=True)
    (links / "invocation:web.service").symlink_to("id")

    async def scenario(there: FakeSystemd) -> None:
        there.add("web.service", NRestarts=2)
        (row,) = await SystemdServices(dict).failed()
        assert row.reason == "restarted after a crash: its exit status could not be read"

    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(unit_crashes, "SYSTEM_RUNTIME_FOLDER", tmp_path)
    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.parametrize("crashes_later", [False, True])
def test_restart_at_the_runtime_limit_is_no_crash(crashes_later: bool) -> None:
    lines = journal_of_run("code=exited, status=143", "timeout")
    lines.insert(
        2, JournalLine(wall_ms(), "web.service: Service reached runtime time limit. Stopping.", "systemd", 0)
    )
    if crashes_later:
        lines += journal_of_run("code=exited, status=3", "exit-code")
    assert (crash_reason(lines) != unit_crashes.RUNTIME_LIMIT_REASON) == crashes_later
