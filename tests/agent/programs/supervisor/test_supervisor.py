"""Daemon processes are started, stopped and killed with their children, and their ends are reported."""

import asyncio
import hashlib
import os
import signal
import subprocess
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from agent.daemons.daemon_controls import BackpressureOff, BackpressureOn, DrainFinish, DrainStart
from agent.programs.reconciler.actions import DispatchError
from agent.programs.supervisor.run_files import fingerprint_of
from agent.programs.supervisor.supervisor import Supervisor
from agent.protocol.daemon_health import DaemonHealth
from agent.spec.spec_file import ControlHooks, HealthCheck, Resources
from agent.system.processes.process_id import RUN_MARK, run_id_of
from tests.agent.programs.supervisor.supervisor_fixture import (
    NODE,
    environment_of,
    is_alive,
    pids_with_argument,
    sh,
    spec,
    supervised,
)
from tests.needs import needs
from tests.waiting import async_wait_until

pytestmark = pytest.mark.real_time


def test_daemon_without_notifications_is_started_at_once_and_stops(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path, spec("sleep", "100"), mesh="alpha") as harness:
            await harness.supervisor.start("d")
            pid = harness.pid()
            assert harness.signals() == ["started"]
            assert harness.supervisor.facts("d").ready
            assert os.getsid(pid) == pid
            environment = environment_of(pid)
            assert (environment["QD_NODE"], environment["QD_DAEMON"], environment["QD_MESH"]) == (
                NODE,
                "d",
                "alpha",
            )
            assert (environment["QD_NODE_ID"], environment["QD_NODE_NAME"]) == (
                environment["QD_NODE"],
                "web-1",
            )
            await harness.supervisor.start("d")
            assert harness.pid() == pid
            await harness.supervisor.stop("d", 10_000)
            ended = await harness.wait_for_event("exited_cleanly")
            assert ended.reason == ""
            assert not is_alive(pid)
            assert harness.signals() == ["started", "exited_cleanly"]
            assert harness.supervisor.names() == []
        assert not (tmp_path / "d" / "run.json").exists()

    asyncio.run(play())


def test_daemon_environment_has_no_variable_of_operator_or_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("QD_OPERATOR_KEY", "QD_HOME", "SSH_AUTH_SOCK", "WATCHDOG_PID"):
        monkeypatch.setenv(name, "secret")
    monkeypatch.setenv("KEPT", "yes")

    async def play() -> None:
        async with supervised(
            tmp_path, spec("sleep", "100", env={"MINE": "1", "QD_DAEMON": "another"})
        ) as harness:
            await harness.supervisor.start("d")
            environment = environment_of(harness.pid())
            assert "secret" not in environment.values()
            assert (environment["KEPT"], environment["MINE"], environment["QD_DAEMON"]) == ("yes", "1", "d")

    asyncio.run(play())


@pytest.mark.parametrize(
    ("script", "signal_reported", "reason"),
    [
        ("echo cannot bind >&2; exit 3", "crashed", "exit status 3: cannot bind"),
        ("kill -SEGV $$", "crashed", "killed by SIGSEGV"),
        ("exit 0", "exited_cleanly", ""),
        ("echo nothing to serve; exit 0", "exited_cleanly", "exit status 0: nothing to serve"),
    ],
)
def test_daemon_that_exits_is_reported_with_its_status(
    tmp_path: Path, script: str, signal_reported: str, reason: str
) -> None:
    async def play() -> None:
        async with supervised(tmp_path, sh(f"ulimit -c 0; {script}")) as harness:
            await harness.supervisor.start("d")
            event = await harness.wait_for_event(signal_reported)
            assert event.reason == reason
            assert harness.signals() == ["started", signal_reported]

    asyncio.run(play())


def test_daemon_that_ignores_its_stop_signal_is_killed_after_the_shorter_limit(tmp_path: Path) -> None:
    async def play() -> None:
        stubborn = sh("trap '' TERM; echo ready; while :; do sleep 100; done", grace_s=3600)
        async with supervised(tmp_path, stubborn) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("ready")
            pid = harness.pid()
            began = time.monotonic()
            await harness.supervisor.stop("d", 3_000_000)
            assert harness.supervisor.facts("d").stopping
            with pytest.raises(DispatchError) as still:
                await harness.supervisor.start("d")
            assert still.value.retry_after_ms
            await harness.supervisor.stop("d", 200)
            event = await harness.wait_for_event("killed")
            assert time.monotonic() - began >= 0.2
            assert event.reason.startswith("killed")
            assert not is_alive(pid)
            assert harness.signals() == ["started", "killed"]

    asyncio.run(play())


def test_daemon_that_is_stopped_is_told_its_grace_period_within_the_limit(tmp_path: Path) -> None:
    async def play() -> None:
        hooks = ControlHooks(drain_start=["sh", "-c", f"echo $QD_GRACE_MS >> {tmp_path}/output"])
        slow = sh(
            "trap 'sleep 0.6; exit 0' TERM; echo up; while :; do sleep 0.02; done", grace_s=45, control=hooks
        )
        async with supervised(tmp_path / "place", slow) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("up")
            assert harness.events[0].grace_ms == 45_000
            harness.supervisor.send_control(DrainStart(300_000))
            harness.supervisor.send_control(DrainStart(7_000))
            output = tmp_path / "output"
            await async_wait_until(
                lambda: output.exists() and output.read_text().count("\n") == 2,
                "both hooks ran",
                step_s=0.005,
            )
            assert output.read_text().split() == ["45000", "7000"]
            await harness.supervisor.stop("d", 100)
            await harness.supervisor.stop("d", None)
            assert (await harness.wait_for_event("exited_cleanly")).reason == "", "the later limit counts"

    asyncio.run(play())


def test_daemon_with_stop_signal_in_spec_gets_that_signal(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(
            tmp_path,
            sh("trap 'echo hup; exit 0' HUP; echo ready; while :; do sleep 0.02; done", stop_signal="SIGHUP"),
        ) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("ready")
            await harness.supervisor.stop("d", 5_000)
            await harness.wait_for_event("exited_cleanly")
            assert harness.lines()[-1] == "hup"

    asyncio.run(play())


def test_process_group_after_end_of_main_process_is_killed(tmp_path: Path) -> None:
    async def play() -> None:
        argument = f"100.{os.getpid()}1"
        async with supervised(
            tmp_path, sh(f"trap '' TERM; sleep {argument} & sleep {argument} & echo $!; exit 7")
        ) as harness:
            await harness.supervisor.start("d")
            event = await harness.wait_for_event("crashed")
            assert event.reason.startswith("exit status 7")
            await async_wait_until(
                lambda: not pids_with_argument(argument), "the rest of the group is gone", step_s=0.005
            )

    asyncio.run(play())


def test_stop_of_suspended_daemon_wakes_it_and_ends_its_children(tmp_path: Path) -> None:
    async def play() -> None:
        argument = f"100.{os.getpid()}2"
        async with supervised(tmp_path, sh(f"sleep {argument} & echo up; wait")) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("up")
            os.kill(harness.pid(), signal.SIGSTOP)
            await harness.supervisor.stop("d", 10_000)
            await harness.wait_for_event("exited_cleanly")
            await async_wait_until(
                lambda: not pids_with_argument(argument), "the child is gone", step_s=0.005
            )

    asyncio.run(play())


@pytest.mark.parametrize(
    ("bad", "words"),
    [
        (spec("/no/such/program"), "No such file"),
        (spec("sleep", "1", cwd="/no/such/place"), "no such directory"),
        (spec("sleep", "1", user="nobody-of-that-name"), "not known on this host"),
        (spec("sleep", "1", stop_signal="SIGNONE"), "signal SIGNONE"),
        (spec("/etc/passwd"), "Permission denied"),
        (spec(), "neither"),
        (spec(entry_point="nowhere"), "entry point nowhere"),
    ],
)
def test_daemon_that_cannot_be_executed_is_reported_as_crash(tmp_path: Path, bad: object, words: str) -> None:
    async def play() -> None:
        async with supervised(tmp_path, bad) as harness:  # type: ignore[arg-type]
            with pytest.raises(DispatchError, match=words) as why:
                await harness.supervisor.start("d")
            assert why.value.retry_after_ms is None
            assert harness.signals() == ["crashed"]
            assert words in harness.events[0].reason
            assert harness.supervisor.names() == []
        assert not (tmp_path / "d" / "run.json").exists()

    asyncio.run(play())


def test_daemon_without_spec_is_refused(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path) as harness:
            with pytest.raises(DispatchError, match="no spec"):
                await harness.supervisor.start("ghost")
            await harness.supervisor.stop("ghost", 0)
            assert harness.signals("ghost") == ["crashed", "exited_cleanly"]

    asyncio.run(play())


@needs(root=True)
def test_daemon_with_user_in_spec_runs_with_its_groups_and_without_snapshot(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(
            tmp_path, sh("id -un; id -gn; sleep 100; :", user="nobody", cwd="/")
        ) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("nogroup")
            assert harness.lines()[0] == "nobody"
            environment = environment_of(harness.pid())
            assert "QD_SNAPSHOT" not in environment
            assert environment["USER"] == "nobody"

    asyncio.run(play())


def test_stop_all_ends_daemons_at_the_same_time_and_keeps_the_chosen_ones(tmp_path: Path) -> None:
    async def play() -> None:
        slow = [
            sh("trap 'sleep 0.3; exit 0' TERM; echo up; while :; do sleep 0.02; done", name=f"s{i}")
            for i in range(4)
        ]
        kept = spec("sleep", "100", name="kept", restart_on_update=False)
        async with supervised(tmp_path, *slow, kept) as harness:
            for name in harness.specs:
                await harness.supervisor.start(name)
            for daemon in slow:
                await harness.wait_for_line("up", daemon.name)
            began = time.monotonic()
            await harness.supervisor.stop_all(10, keep=lambda s: not s.restart_on_update)
            assert time.monotonic() - began < 4 * 0.3 + 2
            assert harness.supervisor.names() == ["kept"]
            assert is_alive(harness.pid("kept"))
            assert [harness.signals(daemon.name)[-1] for daemon in slow] == ["exited_cleanly"] * 4

    asyncio.run(play())


def test_fingerprint_changes_with_the_command_and_not_with_the_placement(tmp_path: Path) -> None:
    async def play() -> None:
        first = spec("sleep", "100")
        async with supervised(tmp_path, first) as harness:
            assert harness.supervisor.fingerprint("d") is None
            await harness.supervisor.start("d")
            harness.supervisor.set_specs({"d": spec("sleep", "200")})
            assert (
                harness.supervisor.fingerprint("d")
                == fingerprint_of(first)
                != fingerprint_of(spec("sleep", "200"))
            )
            assert fingerprint_of(spec("sleep", "100", on="kind=compute", count=3)) == fingerprint_of(first)
            assert fingerprint_of(spec("sleep", "100", resources=Resources(cpu=1))) == fingerprint_of(first)

    asyncio.run(play())


def test_fingerprint_leaves_out_keys_at_their_default() -> None:
    fingerprint = hashlib.sha256(b'{"command":["sleep","100"],"cwd":"/","name":"d"}').hexdigest()[:16]
    assert fingerprint_of(spec("sleep", "100", cwd="/", all=True)) == fingerprint


def test_process_with_changed_grace_period_and_health_check_runs_on(tmp_path: Path) -> None:
    async def play() -> None:
        old = sh("trap '' TERM; echo up; while :; do sleep 0.05; done", grace_s=60.0)
        sick = HealthCheck(exec=["false"], interval_s=0.1)
        async with supervised(tmp_path, old) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("up")
            pid = harness.pid()
            harness.supervisor.set_specs({"d": replace(old, grace_s=40.0, health=sick)})
            assert (await harness.wait_for_event("health")).health is not DaemonHealth.HEALTHY
            harness.supervisor.set_specs({"d": replace(old, grace_s=40.0)})
            await async_wait_until(
                lambda: harness.supervisor.facts("d").health is DaemonHealth.HEALTHY, step_s=0.005
            )
            await harness.supervisor.close()
        async with supervised(tmp_path, replace(old, grace_s=0.2)) as second:
            assert second.pid() == pid and second.signals() == ["started"]
            await second.supervisor.stop("d", None)
            await second.wait_for_event("killed")

    asyncio.run(play())


def test_fingerprint_is_known_at_the_first_event_of_a_process(tmp_path: Path) -> None:
    async def play() -> None:
        first, second = spec("sleep", "100"), spec("sleep", "200")
        known: list[tuple[str, str | None]] = []
        async with supervised(tmp_path, first) as harness:
            harness.supervisor._context.on_event = lambda event: known.append(
                (event.signal, harness.supervisor.fingerprint("d"))
            )
            await harness.supervisor.start("d")
            await harness.supervisor.close()
            successor = Supervisor(
                tmp_path,
                node_id=NODE,
                on_event=lambda event: known.append((event.signal, successor.fingerprint("d"))),
                on_failure=lambda daemon, reason: None,
            )
            await successor.adopt_processes({"d": second})
            await successor.stop_all(0)
            await successor.close()
        assert known[:2] == [("started", fingerprint_of(first))] * 2

    asyncio.run(play())


def test_control_hooks_run_as_signals_and_commands_in_order(tmp_path: Path) -> None:
    async def play() -> None:
        output = tmp_path / "output"
        hooks = ControlHooks(
            drain_start=["sh", "-c", f'sleep 0.1; echo "drain $QD_GRACE_MS $QD_PID" >> {output}'],
            drain_finish=["sh", "-c", f"echo finish >> {output}; exit 4"],
            backpressure_on=["sh", "-c", f'echo "level $QD_LEVEL" >> {output}'],
            backpressure_off="SIGUSR1",
        )
        script = f"trap 'echo usr1 >> {output}' USR1; echo up; while :; do sleep 0.02; done"
        async with supervised(tmp_path / "place", sh(script, control=hooks)) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("up")
            for control in (DrainStart(5000), DrainFinish(), BackpressureOn(0.5), BackpressureOff()):
                harness.supervisor.send_control(control)
            await async_wait_until(
                lambda: output.exists() and "usr1" in output.read_text(), "the hooks ran", step_s=0.005
            )
            assert output.read_text().splitlines() == [
                f"drain 5000 {harness.pid()}",
                "finish",
                "level 0.5",
                "usr1",
            ]
            assert harness.failures == [("d", "DrainFinish hook: exit status 4")]

    asyncio.run(play())


def test_drain_hook_finishes_although_the_daemon_has_already_exited(tmp_path: Path) -> None:
    async def play() -> None:
        script = f"until [ -e {tmp_path}/exited ]; do sleep 0.02; done; touch {tmp_path}/drained"
        daemon = sh("exec sleep 600", control=ControlHooks(drain_start=["sh", "-c", script]))
        async with supervised(tmp_path / "place", daemon) as harness:
            await harness.supervisor.start("d")
            harness.supervisor.send_control(DrainStart(5000))
            await harness.supervisor.stop("d", 5000)
            await harness.wait_for_event("exited_cleanly")
            (tmp_path / "exited").touch()
            await async_wait_until((tmp_path / "drained").exists, "the hook has finished")

    asyncio.run(play())


def test_run_id_is_read_while_a_process_executes_another_program() -> None:
    script = 'exec sh -c "$SCRIPT"'
    env = {"SCRIPT": script, RUN_MARK: "r1", "PATH": os.environ["PATH"]}
    with subprocess.Popen(["sh", "-c", script], env=env) as process:
        try:
            until_marked = time.monotonic() + 5
            while run_id_of(process.pid) != "r1":
                assert time.monotonic() < until_marked
            assert {run_id_of(process.pid) for _ in range(3000)} == {"r1"}
        finally:
            process.kill()


def test_process_without_environment_has_no_run_id() -> None:
    with subprocess.Popen(["sleep", "100"], env={}) as process:
        try:
            assert run_id_of(process.pid) is None
        finally:
            process.kill()
