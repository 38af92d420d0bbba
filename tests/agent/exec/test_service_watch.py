"""Tests which failures of services are blamed on a change, and which services its rollback starts."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import AsyncMock

import pytest

from agent.exec.service_watch import ServiceWatch
from agent.host.services.listening_ports import Ports
from agent.host.services.service import START_CHECK_S, FoundService
from tests.agent.host.services.simulated_systemd import SimulatedSystemd

APP = "app.service"
OTHER = "other.service"
JOB = "backup.service"

Scenario = Callable[[ServiceWatch], Awaitable[None]]


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch, clock: Any) -> SimulatedSystemd:
    host = SimulatedSystemd(monkeypatch, clock)
    host.install(APP)
    host.install(OTHER)
    host.install_job(JOB, "daily")
    host.start(APP)
    return host


def play(host: SimulatedSystemd, scenario: Scenario) -> None:
    async def with_agent() -> None:
        async with host.agent():
            await asyncio.sleep(10)
            await scenario(ServiceWatch(host.services))

    asyncio.run(with_agent())


@pytest.mark.parametrize("name", [APP, OTHER], ids=["was running", "was stopped"])
@pytest.mark.parametrize("restarts", [False, True], ids=["stays down", "is restarted"])
@pytest.mark.parametrize("after_s", [0.1, 2.5])
def test_service_that_crashes_after_the_command_is_broken(
    host: SimulatedSystemd, name: str, restarts: bool, after_s: float
) -> None:
    def crash() -> None:
        host.exit(name, 2)
        if restarts:
            host.restart_automatically(name)

    async def scenario(watch: ServiceWatch) -> None:
        before = await watch.baseline()
        await asyncio.sleep(0.01)
        host.start(name)
        asyncio.get_running_loop().call_later(after_s, crash)
        failure = await watch.find_failure(before)
        assert failure.startswith(f"{name} failed (") and "exit status 2" in failure

    play(host, scenario)


@pytest.mark.parametrize("event", ["nothing", "stop", "unclean stop", "failed before", "flaps", "job fails"])
def test_other_events_neither_fail_nor_delay_a_copy(host: SimulatedSystemd, event: str) -> None:
    async def scenario(watch: ServiceWatch) -> None:
        if event in ("failed before", "flaps"):
            host.exit(APP, 1)
        if event == "flaps":
            host.restart_automatically(APP)
        before = await watch.baseline()
        await asyncio.sleep(0.01)
        if event.endswith("stop"):
            host.stop(APP, status=0 if event == "stop" else 1)
        elif event == "flaps":
            host.exit(APP, 1)
        elif event == "job fails":
            host.start(JOB)
            host.exit(JOB, 1)
        started_s = time.monotonic()
        assert await watch.find_failure(before) == ""
        assert time.monotonic() - started_s < START_CHECK_S
        assert await watch.still_down(before) == ""

    play(host, scenario)


@pytest.mark.parametrize(
    ("pid", "closed_s", "is_broken"),
    [
        pytest.param(4242, 0, False, id="moved to another port"),
        pytest.param(4242, 10, True, id="closed by a reload"),
        pytest.param(4243, 90, False, id="slow start"),
        pytest.param(4243, 200, True, id="closed by a restart"),
    ],
)
def test_service_that_listens_on_no_port_any_more_is_broken(host, monkeypatch, pid, closed_s, is_broken):
    ports = {80}
    monkeypatch.setattr(
        "agent.exec.service_watch.read_ports",
        lambda rows: [(row, Ports(frozenset(ports), frozenset())) for row in rows],
    )

    async def scenario(watch: ServiceWatch) -> None:
        before = await watch.baseline()
        host._change(APP, "active", "running", MainPID=pid)
        ports.clear()
        asyncio.get_running_loop().call_later(closed_s, ports.add, 8080)
        assert await watch.find_failure(before) == (
            f"{APP} no longer listens on any port" if is_broken else ""
        )

    play(host, scenario)


def test_reload_that_nginx_rejects_counts_as_failed_until_the_next_one(host, monkeypatch):
    nginx = "nginx.service"
    host.install(nginx)
    host.start(nginx)
    error = "[emerg] 71#71: bind() to 0.0.0.0:22 failed"
    read_errors = AsyncMock(return_value=[f"2027/01/06 06:00:00 {error}"])
    monkeypatch.setattr("agent.host.services.systemd.unit_logs.errors_in_files", read_errors)

    async def is_listed_as_failed() -> bool:
        report = await host.services.observe(every=True, names=[nginx], usage=False)
        return any(row.reload_failed for row in report.rows)

    async def scenario(watch: ServiceWatch) -> None:
        before = await watch.baseline()
        read_errors.assert_not_called()
        host._change(nginx, "active", "running")
        assert await watch.find_failure(before) == f"{nginx} did not reload ({error})"

        await asyncio.sleep(10)
        assert await is_listed_as_failed()
        read_errors.reset_mock()
        assert await watch.find_failure(await watch.baseline()) == ""
        read_errors.assert_not_called()

        read_errors.return_value = ["2027/01/06 06:00:10 [error] 71#71: open() failed"]
        host._change(nginx, "active", "running")
        await asyncio.sleep(10)
        assert not await is_listed_as_failed()

    play(host, scenario)


def test_crash_loop_is_over_once_the_rollback_has_restarted_the_service(host: SimulatedSystemd) -> None:
    async def scenario(watch: ServiceWatch) -> None:
        before = await watch.baseline()
        for _ in range(5):
            host.exit(APP, 2)
            host.restart_automatically(APP)
            assert await watch.find_failure(before)
        host.exit(APP, 2)
        assert await watch.still_down(before)
        host.start(APP)
        assert await watch.still_down(before) == ""
        assert (await watch.baseline()).running == before.running

    play(host, scenario)


def test_rollback_starts_only_what_ran_before_and_has_died(
    host: SimulatedSystemd, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.install("stopped.service")
    host.start("stopped.service")

    async def control(verb: str, service: FoundService) -> None:
        host.start(service.name)  # the simulated bus sends no signals, for which a systemd job waits

    async def scenario(watch: ServiceWatch) -> None:
        monkeypatch.setattr(host.services, "control", control)
        before = await watch.baseline()
        host.stop("stopped.service")
        host.start(OTHER)
        for name in (APP, OTHER):
            host.exit(name, 255)
        assert (await watch.still_down(before)).startswith(f"{APP} failed (exit status 255")
        assert await watch.revive(before) == [APP]
        assert await watch.still_down(before) == ""

    play(host, scenario)
