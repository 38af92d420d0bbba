"""Notifications of daemons: readiness, status, watchdog and health, and those that are refused."""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.programs.supervisor import notify_socket
from agent.programs.supervisor.notify_socket import Notification, parse, socket_name
from agent.protocol.daemon_health import DaemonHealth
from agent.text.masking import remember_secret
from tests.agent.programs.supervisor.supervisor_fixture import (
    environment_of,
    is_alive,
    notify,
    notify_bytes,
    sh,
    spec,
    supervised,
)
from tests.needs import needs
from tests.waiting import async_wait_until

pytestmark = pytest.mark.real_time


def test_notification_with_known_lines_is_parsed() -> None:
    data = b"READY=1\nSTATUS=\x1b[2Jhello\nMAINPID=42\nX_QD_HEALTH=degraded: slow disk\nX_QD_SATURATION=1.5\nOTHER=x"
    assert parse(data) == (
        Notification(
            ready=True,
            status="[2Jhello",
            main_pid=42,
            health=(DaemonHealth.DEGRADED, "slow disk"),
            saturation=1.0,
        ),
        0,
    )
    invalid_lines = b"MAINPID=-3\nMAINPID=" + b"9" * 5000 + b"\nX_QD_HEALTH=great\nX_QD_SATURATION=nan\nhello"
    assert parse(invalid_lines) == (Notification(), 5)


@given(
    st.binary(max_size=300) | st.text(max_size=200).map(lambda t: f"X_QD_HEALTH={t}\nMAINPID={t}".encode())
)
def test_notification_of_any_bytes_raises_nothing(data: bytes) -> None:
    notification, invalid = parse(data)
    assert invalid >= 0
    assert notification.status is None or notification.status.isprintable() or not notification.status


def test_socket_name_of_longest_daemon_name_fits_the_address() -> None:
    assert len(socket_name("f" * 16, "d" * 64, "0" * 10, "n")) <= 108


def test_daemon_before_ready_notification_is_starting(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path, spec("sleep", "100", readiness="sd_notify")) as harness:
            await harness.supervisor.start("d")
            assert harness.signals() == ["starting"]
            notify(harness.pid(), "X_QD_HEALTH=degraded:warming up", "STATUS=loading")
            notify(harness.pid(), "READY=1")
            await harness.wait_for_event("health")
            assert harness.signals() == ["starting", "started", "health"]
            facts = harness.supervisor.facts("d")
            assert (facts.ready, facts.status, facts.reason) == (True, "loading", "warming up")
            notify(harness.pid(), "RELOADING=1")
            notify(harness.pid(), "READY=1", "STOPPING=1")
            await async_wait_until(
                lambda: harness.supervisor.facts("d").stopping, "STOPPING=1 is seen", step_s=0.005
            )
            assert harness.signals() == ["starting", "started", "health"]

    asyncio.run(play())


@pytest.mark.parametrize("extended", [False, True])
def test_daemon_that_is_never_ready_is_killed_and_reported_as_crash(tmp_path: Path, extended: bool) -> None:
    async def play() -> None:
        async with supervised(
            tmp_path, spec("sleep", "100", readiness="sd_notify", start_timeout_s=0.15)
        ) as harness:
            began = time.monotonic()
            await harness.supervisor.start("d")
            if extended:
                notify(harness.pid(), "EXTEND_TIMEOUT_USEC=400000")
            event = await harness.wait_for_event("crashed")
            assert event.reason == "not ready: no READY=1 within 0.15 s"
            assert harness.signals() == ["starting", "crashed"]
            assert time.monotonic() - began >= (0.4 if extended else 0.15)

    asyncio.run(play())


def test_daemon_that_exits_before_ready_is_reported_as_crash(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path, sh("exit 0", readiness="sd_notify")) as harness:
            await harness.supervisor.start("d")
            assert (await harness.wait_for_event("crashed")).reason == "exit status 0 before READY=1"

    asyncio.run(play())


def test_daemon_after_watchdog_timeout_is_unhealthy_and_killed(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(
            tmp_path, spec("sleep", "100", readiness="sd_notify", watchdog_s=2.5)
        ) as harness:
            await harness.supervisor.start("d")
            pid = harness.pid()
            assert environment_of(pid)["WATCHDOG_USEC"] == "2500000"
            notify(pid, "READY=1")
            await harness.wait_for_event("started")
            for _ in range(30):
                await asyncio.sleep(0.1)
                notify(pid, "WATCHDOG=1")
            assert harness.signals() == ["starting", "started"]
            event = await harness.wait_for_event("crashed")
            assert event.reason == "watchdog: no message for 2.5 s"
            health = harness.last_event("health")
            assert health is not None and health.health is DaemonHealth.UNHEALTHY
            assert harness.signals() == ["starting", "started", "health", "crashed"]
            assert not is_alive(pid)

    asyncio.run(play())


def test_watchdog_period_set_by_daemon_replaces_that_of_spec(tmp_path: Path) -> None:
    async def play() -> None:
        silent = [spec("sleep", "100", name=name, readiness="sd_notify", watchdog_s=0.2) for name in "abc"]
        async with supervised(
            tmp_path, *silent, spec("sleep", "100", name="without", readiness="sd_notify")
        ) as harness:
            for name, usec in (("a", 60_000_000), ("b", 0), ("c", 100_000), ("without", 100_000)):
                await harness.supervisor.start(name)
                notify(harness.pid(name), f"READY=1\nWATCHDOG_USEC={usec}")
            for name in ("c", "without"):
                assert (
                    await harness.wait_for_event("crashed", name)
                ).reason == "watchdog: no message for 0.1 s"
            await asyncio.sleep(0.2)
            assert [harness.signals(name) for name in "ab"] == [["starting", "started"]] * 2
            notify(harness.pid("a"), "WATCHDOG_USEC=50000")
            await harness.wait_for_event("crashed", "a")

    asyncio.run(play())


def test_watchdog_period_set_by_daemon_is_kept_after_agent_restart(tmp_path: Path) -> None:
    async def play() -> None:
        daemon = spec("sleep", "100", readiness="sd_notify", watchdog_s=0.2)
        async with supervised(tmp_path, daemon) as first:
            await first.supervisor.start("d")
            notify(first.pid(), "READY=1\nWATCHDOG_USEC=0")
            await first.wait_for_event("started")
            await first.supervisor.close()
            async with supervised(tmp_path, daemon) as second:
                await asyncio.sleep(0.5)
                assert second.signals() == ["started"]

    asyncio.run(play())


def test_daemon_that_extends_its_stop_timeout_gets_the_time_up_to_the_limit(tmp_path: Path) -> None:
    async def play() -> None:
        daemon = spec("sh", "-c", "trap '' TERM; echo up; while :; do sleep 0.02; done", grace_s=0.2)
        async with supervised(tmp_path, daemon, msgspec.structs.replace(daemon, name="limited")) as harness:
            for name in ("d", "limited"):
                await harness.supervisor.start(name)
                await harness.wait_for_line("up", name)
            pid = harness.pid()
            await harness.supervisor.stop("d", None)
            await harness.supervisor.stop("limited", 400)
            for name in ("d", "limited"):
                notify(harness.pid(name), "STOPPING=1\nEXTEND_TIMEOUT_USEC=60000000")
            await harness.wait_for_event("killed", "limited")
            assert is_alive(pid) and harness.signals() == ["started"]

    asyncio.run(play())


def test_crash_after_errno_notification_is_reported_with_the_error(tmp_path: Path) -> None:
    async def play() -> None:
        fifo = tmp_path / "fifo"
        os.mkfifo(fifo)
        async with supervised(
            tmp_path / "place", sh("read x < $FIFO; exit 1", env={"FIFO": str(fifo)})
        ) as harness:
            await harness.supervisor.start("d")
            notify(harness.pid(), "ERRNO=98")
            fifo.write_text("go\n")
            assert (
                await harness.wait_for_event("crashed")
            ).reason == "exit status 1, EADDRINUSE (Address already in use)"

    asyncio.run(play())


def test_watchdog_after_blocked_agent_gives_the_daemon_another_period(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path, spec("sleep", "100", watchdog_s=0.3)) as harness:
            await harness.supervisor.start("d")
            time.sleep(1.0)  # noqa: ASYNC251 - the pause
            notify(harness.pid(), "WATCHDOG=1")
            await asyncio.sleep(0.1)
            assert harness.signals() == ["started"]
            await harness.wait_for_event("crashed")

    asyncio.run(play())


def test_health_and_saturation_are_published_only_when_they_change(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path, spec("sleep", "100")) as harness:
            await harness.supervisor.start("d")
            for n in range(100):
                notify(harness.pid(), f"X_QD_SATURATION={n / 100}", "X_QD_HEALTH=healthy")
                await asyncio.sleep(0.001)
            await async_wait_until(
                lambda: (e := harness.last_event("saturation")) and e.saturation == 0.99,
                "the last one is told",
                step_s=0.005,
            )
            assert harness.signals().count("saturation") < 50
            assert harness.signals().count("health") == 0
            notify(harness.pid(), "X_QD_HEALTH=unhealthy:\x1b[31mno disk")
            assert (await harness.wait_for_event("health")).reason == "[31mno disk"

    asyncio.run(play())


def test_main_pid_outside_the_daemon_is_ignored(tmp_path: Path) -> None:
    async def play() -> None:
        script = "sleep 100 & echo $!; read x < $FIFO; exit 0"
        fifo = tmp_path / "fifo"
        os.mkfifo(fifo)
        async with supervised(tmp_path / "place", sh(script, env={"FIFO": str(fifo)})) as harness:
            await harness.supervisor.start("d")
            leader = harness.pid()
            await async_wait_until(harness.lines, "the child's pid is told", step_s=0.005)
            child = int(harness.lines()[0])
            notify(leader, f"MAINPID={os.getpid()}")
            notify(leader, "MAINPID=1")
            notify(leader, "STATUS=seen")
            await async_wait_until(
                lambda: harness.supervisor.facts("d").status == "seen", "heard", step_s=0.005
            )
            assert harness.pid() == leader
            notify(leader, f"MAINPID={child}")
            fifo.write_text("go\n")
            await async_wait_until(
                lambda: harness.pid() == child and not is_alive(leader),
                "the first process is gone",
                step_s=0.005,
            )
            assert harness.signals() == ["started"]
            await harness.supervisor.stop("d", 5_000)
            await harness.wait_for_event("exited_cleanly")
            assert not is_alive(child)

    asyncio.run(play())


def test_main_pid_in_own_session_is_accepted_and_stopped(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path, sh("setsid sleep 100 & echo $!; exec sleep 200")) as harness:
            await harness.supervisor.start("d")
            await async_wait_until(harness.lines, "the child's pid is told", step_s=0.005)
            child = int(harness.lines()[0])
            await async_wait_until(lambda: os.getsid(child) == child, "it has its own session", step_s=0.005)
            notify(harness.pid(), f"MAINPID={child}")
            await async_wait_until(lambda: harness.pid() == child, "it counts", step_s=0.005)
            await harness.supervisor.stop("d", 5_000)
            await harness.wait_for_event("exited_cleanly")
            assert not is_alive(child)

    asyncio.run(play())


def test_notification_flood_is_paused_while_other_daemons_are_heard(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notify_socket, "RATE_WINDOW_S", 0.4)
    monkeypatch.setattr(notify_socket, "RATE_LIMIT", 30)

    async def play() -> None:
        async with supervised(tmp_path, spec("sleep", "100"), spec("sleep", "100", name="calm")) as harness:
            await harness.supervisor.start("d")
            await harness.supervisor.start("calm")
            pid = harness.pid()
            for data in (b"\xff" * 100, b"x" * 5000, b"MAINPID=zero", b""):
                notify_bytes(pid, data)
            await async_wait_until(
                lambda: harness.supervisor.facts("d").refused_notifications >= 4, "counted", step_s=0.005
            )
            flood = f"""
import socket
with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as s:
    s.connect("\\0" + {environment_of(pid)["NOTIFY_SOCKET"][1:]!r})
    for n in range(70):
        s.send(b"STATUS=%d" % n)
"""
            with subprocess.Popen([sys.executable, "-I", "-S", "-c", flood]) as flooding:  # noqa: ASYNC220
                notify(harness.pid("calm"), "STATUS=heard")
                await async_wait_until(
                    lambda: harness.supervisor.facts("calm").status == "heard",
                    "the other is heard",
                    step_s=0.005,
                )
                await async_wait_until(
                    lambda: harness.supervisor.facts("d").status == "69",
                    "the flood got through",
                    step_s=0.005,
                )
                assert flooding.wait(60) == 0
            assert harness.supervisor.facts("d").notification_pauses >= 1
            assert harness.signals() == ["started"]

    asyncio.run(play())


@needs(root=True)
def test_notification_of_other_user_is_refused_and_that_of_daemons_user_accepted(tmp_path: Path) -> None:
    def send_as(uid: int, name: str, text: str) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            pid = os.fork()
            if pid == 0:
                os.setuid(uid)
                sock.sendto(text.encode(), "\0" + name[1:])
                os._exit(0)
            os.waitpid(pid, 0)

    async def play() -> None:
        async with supervised(tmp_path, spec("sleep", "100", user="nobody", cwd="/")) as harness:
            await harness.supervisor.start("d")
            name = environment_of(harness.pid())["NOTIFY_SOCKET"]
            send_as(12345, name, "STATUS=stranger")
            send_as(65534, name, "STATUS=own")
            await async_wait_until(lambda: harness.supervisor.facts("d").notifications, "heard", step_s=0.005)
            facts = harness.supervisor.facts("d")
            assert (facts.status, facts.notifications, facts.refused_notifications) == ("own", 1, 1)

    asyncio.run(play())


def test_daemon_with_readiness_none_has_no_notify_socket(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path, spec("sleep", "100", readiness="none")) as harness:
            await harness.supervisor.start("d")
            assert "NOTIFY_SOCKET" not in environment_of(harness.pid())
            assert harness.signals() == ["started"]

    asyncio.run(play())


@needs("systemd-notify")
def test_shell_script_with_systemd_notify_is_supervised_like_any_daemon(tmp_path: Path) -> None:
    async def play() -> None:
        script = (
            "systemd-notify --ready --status='open for all'; systemd-notify X_QD_HEALTH=degraded:half; "
            "echo said; exec sleep 100"
        )
        async with supervised(tmp_path, sh(script, readiness="sd_notify")) as harness:
            await harness.supervisor.start("d")
            assert (await harness.wait_for_event("health")).reason == "half"
            await harness.wait_for_line("said")
            assert harness.supervisor.facts("d").status == "open for all"
            assert harness.signals() == ["starting", "started", "health"]

    asyncio.run(play())


@pytest.mark.skipif(shutil.which("dbus-daemon") is None, reason="dbus-daemon is not installed")
def test_dbus_daemon_with_sd_notify_becomes_ready(tmp_path: Path, socket_folder: Path) -> None:
    async def play() -> None:
        bus = spec(
            "dbus-daemon", "--session", "--nofork", "--nopidfile", f"--address=unix:dir={socket_folder}"
        )
        async with supervised(
            tmp_path / "place", msgspec.structs.replace(bus, readiness="sd_notify")
        ) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_event("started")
            assert harness.signals() == ["starting", "started"]
            await harness.supervisor.stop("d", 10_000)
            await harness.wait_for_event("exited_cleanly")

    asyncio.run(play())


def test_secrets_are_masked_in_reported_texts_before_those_are_truncated():
    remember_secret(b"hunter2-secret")
    padding = "x" * 195
    lines = [
        f"{start}{padding}hunter2-secret" for start in ("STATUS=", "X_QD_HEALTH=degraded:", "X_QD_SNAPSHOT=")
    ]
    notification, _ = parse("\n".join(lines).encode())
    assert notification.status == notification.health[1] == notification.snapshot == f"{padding}•••"
