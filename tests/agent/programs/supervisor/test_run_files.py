"""Daemons of an agent that was killed or updated run on, and the next agent adopts each of them once."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any

import msgspec
import pytest

from agent.programs.supervisor.orphans import end_daemons, end_orphans
from agent.programs.supervisor.run_files import RunFile, new_run, read_run
from agent.protocol.daemon_health import DaemonHealth
from agent.spec.spec_file import DaemonSpec
from agent.system.processes.process_id import ProcessId, boot_id, identify
from discovery.errors import LocalError
from tests.agent.programs.supervisor.supervisor_fixture import (
    NODE,
    SupervisorHarness,
    environment_of,
    is_alive,
    notify,
    pids_with_argument,
    sh,
    spec,
    supervised,
)
from tests.waiting import async_wait_until

pytestmark = pytest.mark.real_time

ROOT = Path(__file__).parents[4]
ROUNDS = 20


class AgentProcess:
    """A process of `supervisor_child.py`, which supervises daemons like an agent."""

    def __init__(self, folder: Path, *specs: DaemonSpec, forks: bool = False) -> None:
        table = msgspec.json.encode({spec.name: spec for spec in specs}).decode()
        argv = [sys.executable, "-m", "tests.agent.programs.supervisor.supervisor_child", str(folder), table]
        self.process = subprocess.Popen(
            argv + ["--forks"] * forks, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT, bufsize=0
        )

    def read_line(self, key: str) -> dict[str, Any]:
        """Returns the next JSON line with this key, or any next line for ""."""
        assert self.process.stdout is not None
        while line := self.process.stdout.readline():
            event: dict[str, Any] = msgspec.json.decode(line)
            if not key or key in event:
                return event
        raise AssertionError(f"it ended without {key}")

    def send(self, command: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(command.encode() + b"\n")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()


@contextmanager
def agent_process(folder: Path, *specs: DaemonSpec, forks: bool = False) -> Iterator[AgentProcess]:
    process = AgentProcess(folder, *specs, forks=forks)
    try:
        yield process
    finally:
        process.kill()


def test_daemons_of_killed_agent_run_on_and_are_adopted(tmp_path: Path) -> None:
    starting = spec("sleep", "100", name="starting", readiness="sd_notify")
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    talking = sh('while read x; do echo "$x"; done < $FIFO; exec sleep 100', env={"FIFO": str(fifo)})
    gone = spec("sleep", "100", name="gone")
    folder = tmp_path / "place"
    with agent_process(folder, talking, starting, gone) as agent:
        for name in ("d", "starting", "gone"):
            agent.send(f"start {name}")
        pids = {name: agent.read_line("started")["pid"] for name in ("d", "starting", "gone")}
        notify(pids["d"], "X_QD_HEALTH=degraded:slow disk")
        assert agent.read_line("health")["reason"] == "slow disk"
        agent.send("save")
        agent.read_line("saved")
    fifo.write_text("said to nobody\n")

    async def play() -> None:
        async with supervised(folder, talking, starting) as harness:
            assert harness.supervisor.names() == ["d", "gone", "starting"]
            assert {name: harness.pid(name) for name in pids} == pids
            assert [harness.signals(name)[0] for name in ("d", "gone", "starting")] == [
                "started",
                "started",
                "starting",
            ]
            assert (harness.events[1].health, harness.events[1].reason) == (
                DaemonHealth.DEGRADED,
                "slow disk",
            )
            facts = harness.supervisor.facts("d")
            assert (facts.adopted, facts.ready) == (True, True)
            assert harness.supervisor.fingerprint("gone") is not None
            await harness.wait_for_line("said to nobody")
            notify(pids["starting"], "READY=1")
            await harness.wait_for_event("started", "starting")
            os.kill(pids["d"], signal.SIGKILL)
            assert (await harness.wait_for_event("crashed")).reason == "exited, status unknown (adopted)"
            await harness.supervisor.stop("gone", 5_000)
            await harness.wait_for_event("exited_cleanly", "gone")
            await harness.supervisor.start("d")
            assert harness.pid() != pids["d"]

    asyncio.run(play())
    assert not any(is_alive(pid) for pid in pids.values())


def test_daemons_of_agent_that_executes_itself_anew_stay_its_children(tmp_path: Path) -> None:
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    ending = sh("read x < $FIFO; exit 5", env={"FIFO": str(fifo)})
    quick = sh("sleep 0.05; exit 6", name="quick")
    with agent_process(tmp_path / "place", ending, quick) as agent:
        assert agent.read_line("adopted")["adopted"] == []
        agent.send("start d")
        pid = agent.read_line("started")["pid"]
        agent.send("start quick")
        quick_pid = agent.read_line("started")["pid"]
        agent.send("exec")
        events = []
        while "adopted" not in (line := agent.read_line("")):
            events.append(line)
        assert line["pid"] == agent.process.pid
        assert "d" in line["adopted"]
        fifo.write_text("go\n")
        while not {"d", "quick"} <= {event["daemon"] for event in events if event.get("signal") == "crashed"}:
            events.append(agent.read_line("signal"))
        reasons = {event["daemon"]: event["reason"] for event in events if event.get("signal") == "crashed"}
        assert reasons == {"d": "exit status 5", "quick": "exit status 6"}
        for number in (pid, quick_pid):
            assert not Path(f"/proc/{number}").exists()


def kill_delays(rounds: int, step_s: float, was_late_enough: Callable[[], bool]) -> Iterator[float]:
    """Yields evenly growing delays. A busy machine needs longer for a start, so longer ones follow if needed."""
    yield from (n * step_s for n in range(rounds))
    yield from takewhile(lambda _: not was_late_enough(), (rounds * step_s * 2**n for n in range(1, 9)))


def test_agent_killed_at_any_moment_of_a_start_leaves_no_daemon_twice_or_lost(
    tmp_path: Path,
) -> None:
    argument = f"1000.{os.getpid()}"
    daemon = spec("sleep", argument)
    adopted = 0

    async def take_over(folder: Path) -> None:
        nonlocal adopted
        async with supervised(folder, daemon) as harness:
            adopted += "d" in harness.supervisor.names()
            await harness.supervisor.start("d")
            await async_wait_until(
                lambda: harness.pid() in pids_with_argument(argument), "its command is shown", step_s=0.005
            )
            assert pids_with_argument(argument) == [harness.pid()]
            assert harness.failures == []
        assert pids_with_argument(argument) == []

    with agent_process(tmp_path / "unused", daemon, forks=True) as zygote:
        for n, delay_s in enumerate(kill_delays(ROUNDS, 0.002, lambda: adopted > 0)):
            folder = tmp_path / str(n)
            zygote.send(str(folder))
            pid = zygote.read_line("at")["pid"]
            time.sleep(delay_s)
            os.kill(pid, signal.SIGKILL)
            asyncio.run(take_over(folder))
    assert adopted > 0, "no round was killed after its start"


def test_orphans_of_agent_killed_at_any_moment_of_a_start_are_killed(tmp_path: Path) -> None:
    argument = f"1000.{os.getpid()}9"
    ended: list[bool] = []
    with agent_process(tmp_path / "unused", spec("sleep", argument), forks=True) as zygote:
        for n, delay_s in enumerate(kill_delays(ROUNDS // 2, 0.003, lambda: any(ended))):
            folder = tmp_path / str(n)
            zygote.send(str(folder))
            pid = zygote.read_line("at")["pid"]
            time.sleep(delay_s)
            os.kill(pid, signal.SIGKILL)
            ended.append(end_daemons([folder]) == ["d"])
            assert pids_with_argument(argument) == []
    assert any(ended), "no round was killed after its start"


def test_daemons_of_running_agent_are_no_orphans(tmp_path: Path) -> None:
    async def play() -> None:
        folder = tmp_path / "alpha" / "n1" / "daemons"
        async with supervised(folder, spec("sleep", "100")) as harness:
            await harness.supervisor.start("d")
            assert await asyncio.to_thread(end_orphans, tmp_path) == []
            assert is_alive(pid := harness.pid())
            await harness.supervisor.close()
            assert await asyncio.to_thread(end_orphans, tmp_path) == ["d"]
            assert not is_alive(pid)

    asyncio.run(play())


def test_process_missing_in_run_file_is_found_by_its_run_id(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path, spec("sleep", "100")) as first:
            await first.supervisor.start("d")
            pid = first.pid()
            path = tmp_path / "d" / "run.json"
            run = read_run(path)
            assert run is not None
            await first.supervisor.close()
            run.leader = None
            run.writer(path)()
            async with supervised(tmp_path, spec("sleep", "100")) as second:
                assert second.supervisor.names() == ["d"]
                assert second.pid() == pid
        assert not is_alive(pid)

    asyncio.run(play())


@pytest.mark.parametrize("wrong", ["start", "boot"])
def test_pid_reused_by_other_process_is_not_adopted_or_signalled(tmp_path: Path, wrong: str) -> None:
    async def play() -> None:
        with subprocess.Popen(["sleep", "100"]) as other:  # noqa: ASYNC220
            identity = identify(other.pid)
            assert identity is not None
            false = (
                ProcessId(identity.pid, identity.start - 1, identity.boot)
                if wrong == "start"
                else ProcessId(identity.pid, identity.start, "x")
            )
            run = RunFile(
                daemon="d",
                id="r",
                token="t",
                boot=boot_id(),
                spec=spec("sleep", "100"),
                started_ms=0,
                leader=false,
            )
            (tmp_path / "d").mkdir()
            run.writer(tmp_path / "d" / "run.json")()
            async with supervised(tmp_path, spec("sleep", "100")) as harness:
                assert harness.supervisor.names() == []
                assert [event.signal for event in harness.events] == ["crashed"], "nobody saw it end"
            assert other.poll() is None
            other.kill()

    asyncio.run(play())


def test_daemon_that_ended_without_agent_has_its_other_processes_killed(tmp_path: Path) -> None:
    argument = f"100.{os.getpid()}3"

    async def play() -> None:
        async with supervised(tmp_path, sh(f"sleep {argument} & wait")) as first:
            await first.supervisor.start("d")
            await async_wait_until(
                lambda: pids_with_argument(argument), "the other process runs", step_s=0.005
            )
            pid = first.pid()
            await first.supervisor.close()
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)  # noqa: ASYNC222
            assert pids_with_argument(argument)
            async with supervised(tmp_path) as second:
                (event,) = second.events
                assert (event.signal, event.reason) == ("crashed", "exited while no agent was running")
                await async_wait_until(
                    lambda: not pids_with_argument(argument), "the rest is gone", step_s=0.005
                )

    asyncio.run(play())


def test_daemon_stopping_while_agent_ends_is_stopped_by_the_next_agent(tmp_path: Path) -> None:
    async def play() -> None:
        script = "trap '' TERM; echo up; while :; do sleep 0.02; done"
        async with supervised(tmp_path, sh(script)) as first:
            await first.supervisor.start("d")
            await first.wait_for_line("up")
            await first.supervisor.stop("d", 30_000)
            await first.supervisor.close()
            async with supervised(tmp_path, sh(script)) as second:
                await second.supervisor.stop("d", 50)
                assert (await second.wait_for_event("killed")).reason.startswith("killed")

    asyncio.run(play())


def test_second_supervisor_of_same_folder_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agent.programs.supervisor.run_files.LOCK_TIMEOUT_S", 0.05)

    async def play() -> None:
        async with supervised(tmp_path):
            with pytest.raises(LocalError, match="another agent supervises"):
                await SupervisorHarness(tmp_path).supervisor.adopt_processes({})

    asyncio.run(play())


@pytest.mark.parametrize(
    ("content", "script", "is_in_spec"),
    [
        (b"", "exec sleep $TIME", True),
        (b"\0" * 600, "exec sleep $TIME >/dev/null 2>&1", False),
        (b'{"daemon": 1', "exec env -i sleep $TIME", True),
        (None, "sleep $TIME & wait", True),
        (None, "exec env -i sleep $TIME", False),
    ],
)
def test_daemon_without_readable_run_file_is_stopped_and_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes | None, script: str, is_in_spec: bool
) -> None:
    argument, path = f"100.{os.getpid()}4", tmp_path / "own" / "d" / "run.json"
    daemon = sh(script, env={"TIME": argument})
    monkeypatch.setattr(
        "agent.system.processes.process_id._SIGNAL_PROCESS_GROUP", 1 << 20
    )  # refused, as by Linux before 6.9

    async def play() -> None:
        async with (
            supervised(tmp_path / "own", daemon) as first,
            supervised(tmp_path / "copy", spec("sleep", "100")) as copy,
        ):
            await first.supervisor.start("d")
            await copy.supervisor.start("d")
            await async_wait_until(lambda: pids_with_argument(argument), "it runs", step_s=0.005)
            await first.supervisor.close()
            path.unlink() if content is None else path.write_bytes(content)
            async with supervised(tmp_path / "own", *[daemon] * is_in_spec) as second:
                assert second.supervisor.names() == ["d"], "no other one starts, and a drain waits"
                await second.wait_for_event("exited_cleanly")
                assert pids_with_argument(argument) == [] and is_alive(copy.pid())
                state = "missing" if content is None else "damaged"
                assert second.failures == [
                    ("d", f"{path} was {state}; stopping processes left from its last run")
                ]

    asyncio.run(play())


def test_damaged_run_file_without_process_is_reported(tmp_path: Path) -> None:
    async def play() -> None:
        (tmp_path / "d").mkdir()
        (tmp_path / "d" / "run.json").write_bytes(b"\x00\x01")
        async with supervised(tmp_path, spec("sleep", "100")) as harness:
            assert harness.failures == [("d", f"{tmp_path}/d/run.json was damaged; it was not running")]
            await harness.supervisor.start("d")
            assert environment_of(harness.pid())["QD_NODE"] == NODE

    asyncio.run(play())


@pytest.mark.parametrize(
    ("folder", "version", "is_read"), [("web", 1, True), ("db", 1, False), ("web", 2, False)]
)
def test_run_file_of_another_daemon_or_format_is_ignored(tmp_path, folder, version, is_read) -> None:
    run = new_run(DaemonSpec(name="web"))
    run.version = version
    path = tmp_path / folder / "run.json"
    path.parent.mkdir()
    run.writer(path)()
    assert (read_run(path) is not None) is is_read
