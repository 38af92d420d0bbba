"""Health checks, and how their results combine with the health that a daemon reports."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from agent.programs.supervisor import health_checks
from agent.programs.supervisor.health_checks import check_once
from agent.programs.supervisor.reported_health import worse
from agent.protocol.daemon_health import HEALTHY_CONDITION, DaemonHealth
from agent.spec.spec_file import HealthCheck
from tests.agent.programs.supervisor.supervisor_fixture import notify, spec, supervised
from tests.free_port import free_port
from tests.needs import find, needs
from tests.waiting import async_wait_until

SPEC = spec("true")


def limit_s(words: str) -> float:
    """Only a test of the limit has a short one: a busy machine may take longer than that for any answer."""
    return 0.3 if "within 0.3 s" in words else 60.0


def check(words: str = "", **fields: object) -> str:
    return asyncio.run(
        check_once(HealthCheck(timeout_s=limit_s(words), **fields), SPEC, {"PATH": "/usr/bin:/bin"})
    )  # type: ignore[arg-type]


def test_worse_condition_in_any_order_is_the_same_and_keeps_its_reason() -> None:
    healths = list(DaemonHealth)
    for one, other in itertools.product(healths, healths):
        found = worse((one, "a"), (other, "b"))
        assert found[0] == worse((other, "b"), (one, "a"))[0]
        assert healths.index(found[0]) == max(healths.index(one), healths.index(other))
        assert found[1] == ("a; b" if one is other else "a" if found[0] is one else "b")
    assert worse(HEALTHY_CONDITION, HEALTHY_CONDITION) == HEALTHY_CONDITION


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("argv", "words"),
    [
        (["true"], ""),
        (["sh", "-c", "echo no disk; exit 3"], "exec check: exit status 3: no disk"),
        (["sh", "-c", "head -c 300000 /dev/zero; exit 1"], "exec check: exit status 1"),
        (["sleep", "60"], "within 0.3 s"),
        (["/no/such/check"], "No such file"),
    ],
)
def test_exec_check_by_exit_status_succeeds_or_fails(argv: list[str], words: str) -> None:
    reason = check(words, exec=argv)
    assert words in reason if words else reason == ""


@asynccontextmanager
async def answering(answer: bytes | None) -> AsyncIterator[int]:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        if answer is None:
            await asyncio.sleep(5)
        writer.write(answer or b"")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (b"HTTP/1.1 204 No Content\r\n\r\n", ""),
        (b"HTTP/1.1 302 Found\r\n\r\n", ""),
        (b"HTTP/1.1 503 Not\x1b now\r\n\r\n", "http check: returned 503 Service Unavailable"),
        (b"HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 503 x\r\n\r\n", "returned 503"),
        (b"SSH-2.0-x\r\n", "is not HTTP"),
        (b"x" * 70_000, "http check"),
        (b"", "closed the connection"),
        (None, "http check: no response within 0.3 s"),
    ],
)
def test_http_check_with_status_2xx_or_3xx_succeeds(answer: bytes | None, words: str) -> None:
    async def play() -> str:
        async with answering(answer) as port:
            url = f"http://127.0.0.1:{port}/health?deep=1"
            return await check_once(HealthCheck(http=url, timeout_s=limit_s(words)), SPEC, {})

    reason = asyncio.run(play())
    assert words in reason if words else reason == ""


def test_tcp_check_with_connection_succeeds() -> None:
    async def play() -> tuple[str, str]:
        async with answering(b"") as port:
            good = await check_once(HealthCheck(tcp=f"127.0.0.1:{port}"), SPEC, {})
        return good, await check_once(HealthCheck(tcp=f"127.0.0.1:{port}"), SPEC, {})

    good, bad = asyncio.run(play())
    assert good == ""
    assert "connection refused" in bad
    assert "HOST:PORT" in check(tcp="nowhere")
    assert "can't check ftp" in check(http="ftp://x/")


@pytest.mark.real_time
def test_daemon_with_failed_checks_is_degraded_then_unhealthy_and_healthy_after_one_success(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_checks, "FIRST_CHECK_S", 0.05)

    async def play() -> None:
        ok = tmp_path / "ok"
        health = HealthCheck(exec=["test", "-e", str(ok)], interval_s=0.4)
        async with supervised(tmp_path / "place", spec("sleep", "100", health=health)) as harness:
            await harness.supervisor.start("d")

            def published() -> list[DaemonHealth | None]:
                return [e.health for e in harness.events if e.signal == "health"]

            await async_wait_until(lambda: len(published()) == 2, "unhealthy", step_s=0.005)
            assert published() == [DaemonHealth.DEGRADED, DaemonHealth.UNHEALTHY]
            assert harness.events[-1].reason == "exec check: exit status 1"
            ok.touch()
            await async_wait_until(lambda: len(published()) == 3, "well", step_s=0.005)
            assert published()[-1] is DaemonHealth.HEALTHY
            notify(harness.pid(), "X_QD_HEALTH=degraded:slow")
            await async_wait_until(lambda: len(published()) == 4, "its own word counts too", step_s=0.005)
            assert (published()[-1], harness.events[-1].reason) == (DaemonHealth.DEGRADED, "slow")

    asyncio.run(play())


@pytest.mark.real_time
def test_health_checks_slower_than_interval_never_overlap(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health_checks, "FIRST_CHECK_S", 0.0)

    async def play() -> None:
        marks = tmp_path / "marks"
        script = f"echo begin >> {marks}; sleep 0.15; echo end >> {marks}"
        health = HealthCheck(exec=["sh", "-c", script], interval_s=0.1)
        async with supervised(tmp_path / "place", spec("sleep", "100", health=health)) as harness:
            await harness.supervisor.start("d")
            await async_wait_until(
                lambda: marks.exists() and marks.read_text().count("end") >= 3, "three checks", step_s=0.005
            )
            lines = marks.read_text().split()[:6]
            assert lines == ["begin", "end"] * 3
            assert harness.signals() == ["started"]

    asyncio.run(play())


@pytest.mark.real_time
@needs("nats-server")
def test_nats_server_with_http_check_becomes_healthy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health_checks, "FIRST_CHECK_S", 0.05)

    async def play() -> None:
        port = free_port()
        health = HealthCheck(http=f"http://127.0.0.1:{port}/healthz", interval_s=0.1)
        server = spec(str(find("nats-server")), "-a", "127.0.0.1", "-p", "-1", "-m", str(port), health=health)
        async with supervised(tmp_path, server) as harness:
            await harness.supervisor.start("d")
            await async_wait_until(
                lambda: any("Server is ready" in line for line in harness.lines()), "its log", step_s=0.005
            )
            await async_wait_until(
                lambda: harness.supervisor.facts("d").health is DaemonHealth.HEALTHY, "well", step_s=0.005
            )
            await harness.supervisor.stop("d", 10_000)
            assert (await harness.wait_for_event("exited_cleanly")).reason in ("", "exit status 1")

    asyncio.run(play())
