"""Remote commands: output, exit status, and what becomes of them when a client or the agent has gone."""

import asyncio
import errno
import os
import signal
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import psutil
import pytest

from agent.exec import command_monitor
from agent.exec.command_monitor import STDERR, STDOUT, Output
from agent.exec.remote_command import CommandRecord, RemoteCommand, last_output, program_environment
from agent.exec.running_commands import describe_exit
from agent.programs.supervisor.failed_commands import BYTES_MAX, read_saved_output, save_output
from agent.system.files.disk_threads import writes_done
from discovery.errors import Refused
from tests.waiting import async_wait_until

pytestmark = pytest.mark.real_time

RECORD = CommandRecord("01ABC", "ops1", "SHA256:x", "token", 0)


async def start(folder: Path, argv: list[str], timeout_s: float | None = None) -> RemoteCommand:
    command = await RemoteCommand.start(folder, RECORD, argv, {"QD_NODE": "web"}, timeout_s)
    asyncio.get_running_loop().create_task(command.wait())
    return command


async def read_output(command: RemoteCommand, position: int = 0) -> dict[str, bytes]:
    pieces = [piece async for piece in command.output(position)]
    return {kind: b"".join(p.data for p in pieces if p.kind == kind) for kind in (STDOUT, STDERR)}


def run_async(story: Callable[[], Awaitable[Any]]) -> Any:
    async def main() -> Any:
        async with asyncio.timeout(60):
            return await story()

    return asyncio.run(main())


def is_running(pid: int) -> bool:
    return psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE


@pytest.mark.main_path
def test_output_is_separated_and_exit_status_is_returned(tmp_path: Path) -> None:
    async def story() -> None:
        command = await start(tmp_path / "a", ["sh", "-c", 'echo "on $QD_NODE"; echo oh >&2; exit 3'])
        assert await read_output(command) == {STDOUT: b"on web\n", STDERR: b"oh\n"}
        assert (ending := command.ending) and (ending.status, ending.timed_out) == (3, False)
        command = await start(tmp_path / "b", ["sh", "-c", "kill -9 $$"])
        assert (await command.wait()).status == 137

    run_async(story)


def test_last_lines_of_a_command_are_kept(tmp_path: Path) -> None:
    async def story() -> None:
        command = await start(tmp_path / "a", ["sh", "-c", "seq 30000; echo no such file; exit 3"])
        await command.wait()
        save_output(tmp_path, "01MAM7R11Z77GB30KFB4BMS3X3", last_output(command.folder, BYTES_MAX))
        lines = read_saved_output(tmp_path, "01MAM7R11Z77GB30KFB4BMS3X3")
        assert len(lines) == 100 and {"no such file", "30000"} <= set(lines)

    run_async(story)


@pytest.mark.main_path
def test_program_has_its_surroundings_and_none_of_the_monitors(tmp_path: Path) -> None:
    async def story() -> None:
        script = "cat; umask; ls /proc/self/fd | wc -l; kill -PIPE $$"
        command = await start(tmp_path / "a", ["sh", "-c", script])
        mask = os.umask(0)
        os.umask(mask)
        assert (await read_output(command))[STDOUT].split() == [b"%04o" % mask, b"4"]
        assert command.ending is not None and command.ending.status == 128 + signal.SIGPIPE
        command = await start(tmp_path / "b", ["env"])
        printed = (await read_output(command))[STDOUT].decode().splitlines()
        assert dict(line.partition("=")[::2] for line in printed if "=" in line).items() >= _plain(
            program_environment({"QD_NODE": "web"})
        )

    run_async(story)


def _plain(env: Mapping[str, str]) -> Any:
    return {name: value for name, value in env.items() if "\n" not in value}.items()


@pytest.mark.main_path
def test_missing_program_is_refused_with_reason_and_leaves_nothing(tmp_path: Path) -> None:
    async def story() -> None:
        for argv in (["no-such-program"], ["/etc"], ["uptime -p"], ["a\0b"]):
            with pytest.raises(Refused) as refused:
                await start(tmp_path / "a", argv)
            assert refused.value.code == "no_program"
            assert ("sh -c 'uptime -p'" in refused.value.sentence) is (argv == ["uptime -p"])
        assert not list(tmp_path.iterdir())

    run_async(story)


def test_command_waits_for_a_slow_reader_and_its_output_is_complete(tmp_path: Path) -> None:
    async def story() -> None:
        command = await start(tmp_path / "a", ["sh", "-c", "head -c 30000000 /dev/zero; echo done >&2"])
        pieces = command.output()
        size = len((await anext(pieces)).data)
        await asyncio.sleep(0.2)
        assert command.ending is None and _size(tmp_path) < 20 * 2**20
        async for piece in pieces:
            size += len(piece.data)
        await writes_done()
        assert size == 30_000_005 and _size(tmp_path) < 13 * 2**20

    run_async(story)


def test_monitor_wakes_less_and_less_often_while_the_reader_takes_nothing(tmp_path: Path) -> None:
    async def story() -> None:
        command = await start(tmp_path / "a", ["head", "-c", "30000000", "/dev/zero"])
        pieces = command.output()
        await anext(pieces)
        await async_wait_until(
            lambda: _size(tmp_path) > 14 * 2**20, "the output fills its room", timeout_s=20, step_s=0.02
        )
        monitor = psutil.Process(int((tmp_path / "a" / command_monitor.MONITOR).read_text()))
        await asyncio.sleep(1.5)
        before = monitor.num_ctx_switches().voluntary
        await asyncio.sleep(1.5)
        assert monitor.num_ctx_switches().voluntary - before < 0.6 * 1.5 / command_monitor.FULL_PAUSE_S
        assert sum([len(piece.data) async for piece in pieces]) > 29_000_000

    run_async(story)


def test_command_without_a_reader_goes_on_and_keeps_its_last_output(tmp_path: Path) -> None:
    async def story() -> None:
        command = await start(tmp_path / "a", ["sh", "-c", "head -c 40000000 /dev/zero; echo done"])
        assert (await command.wait()).status == 0 and _size(tmp_path) < 18 * 2**20
        found = await read_output(command)
        assert b"earlier output could not be kept" in found[STDERR] and found[STDOUT].endswith(b"\0done\n")

    run_async(story)


def _size(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


@pytest.mark.main_path
def test_next_agent_finds_the_command_and_reads_on_where_the_client_was(tmp_path: Path) -> None:
    async def story() -> None:
        go = tmp_path / "go"
        command = await start(
            tmp_path / "a",
            ["sh", "-c", f"echo one; until test -e {go}; do sleep 0.01; done; echo two; exit 4"],
        )
        pieces = command.output()
        first = await anext(pieces)
        await pieces.aclose()
        found = RemoteCommand.find(tmp_path / "a")
        assert first.data == b"one\n" and found is not None and found.record == RECORD
        waiting = asyncio.create_task(found.wait())
        go.touch()
        assert (await read_output(found, first.position))[STDOUT] == b"two\n"
        assert (await waiting).status == 4

    run_async(story)


def test_command_that_was_killed_with_its_monitor_has_no_exit_status(tmp_path: Path) -> None:
    async def story() -> None:
        command = await start(tmp_path / "a", ["sleep", "1000"])
        monitor = psutil.Process(int((tmp_path / "a" / command_monitor.MONITOR).read_text()))
        for process in [monitor, *monitor.children()]:
            process.kill()
        assert (await command.wait()).status is None

    run_async(story)


def test_terminated_command_ends_with_its_process_group(tmp_path: Path) -> None:
    async def story() -> None:
        stubborn = tmp_path / "stubborn"
        script = f"(trap '' TERM; echo $$; sleep 1000 & echo $! >{stubborn}; wait) & echo $!; wait"
        command = await start(tmp_path / "a", ["sh", "-c", script])
        await async_wait_until(
            lambda: stubborn.exists() and stubborn.read_text().strip(),
            "its grandchild runs",
            timeout_s=20,
            step_s=0.02,
        )
        pieces = command.output()
        wording = (await anext(pieces)).data
        await pieces.aclose()
        pids = [int(word) for word in (*wording.split(), stubborn.read_text())]
        pids.append(int((tmp_path / "a" / command_monitor.MONITOR).read_text()))
        command.terminate()
        await async_wait_until(
            lambda: not any(map(is_running, pids)),
            f"{pids}, the last one its monitor, have ended",
            timeout_s=20,
            step_s=0.02,
        )
        assert (await command.wait()).status == 143

    run_async(story)


def test_command_past_its_time_limit_is_ended_and_marked(tmp_path: Path) -> None:
    async def story() -> None:
        command = await start(tmp_path / "a", ["sh", "-c", "echo begun; sleep 1000"], timeout_s=0.3)
        assert (await read_output(command))[STDOUT] == b"begun\n"
        assert command.ending is not None and command.ending.timed_out

    run_async(story)


def test_background_process_is_not_awaited_and_not_killed(tmp_path: Path) -> None:
    async def story() -> None:
        command = await start(tmp_path / "a", ["sh", "-c", "sleep 1000 & echo $!"])
        pid = int((await read_output(command))[STDOUT])
        assert (await command.wait()).status == 0 and is_running(pid)
        psutil.Process(pid).kill()

    run_async(story)


def test_output_that_the_disk_has_no_room_for_is_counted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = Output(str(tmp_path))
    output.append_frame(STDOUT, b"one")

    def full(fd: int, data: bytes) -> int:
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(os, "write", full)
        output.append_frame(STDOUT, b"two")
    output.append_frame(STDOUT, b"three")
    command = RemoteCommand(tmp_path, RECORD)
    (tmp_path / command_monitor.END).write_text("0 0 0")

    async def story() -> None:
        await command.wait()
        found = await read_output(command)
        assert found == {STDOUT: b"onethree", STDERR: b"[3 bytes of output could not be kept]\n"}

    run_async(story)


def change_monitor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    """Has commands started by a copy of the monitor that runs this line before its `main`."""
    source = Path(command_monitor.__file__).read_text()
    (tmp_path / "monitor.py").write_text(source.replace("if __name__ ==", f"{line}\nif __name__ =="))
    monkeypatch.setattr(command_monitor, "__file__", str(tmp_path / "monitor.py"))


def test_command_leads_a_session_on_a_python_without_posix_spawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    change_monitor(tmp_path, monkeypatch, "del os.posix_spawn, os.posix_spawnp")

    async def story() -> None:
        command = await start(tmp_path / "a", ["cat", "/proc/self/stat"])
        pid, _, _, _, group, session, *_ = (await read_output(command))[STDOUT].split()
        assert pid == group == session

    run_async(story)


@pytest.mark.parametrize("step", ["Output", "Command"])
def test_monitor_that_fails_before_the_start_is_reported_with_its_last_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    change_monitor(tmp_path, monkeypatch, f"def {step}(*_): raise NotImplementedError('not here')")
    with pytest.raises(Refused) as refused:
        run_async(lambda: start(tmp_path / "a", ["true"]))
    assert refused.value.sentence == "true: the process that starts it failed: NotImplementedError: not here"
    assert not (tmp_path / "a").exists()


def test_monitor_that_fails_after_the_start_is_reported_with_its_last_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    change_monitor(tmp_path, monkeypatch, "def read_output(*_): raise NotImplementedError('not here')")

    async def story() -> None:
        ending = await (await start(tmp_path / "a", ["true"])).wait()
        result, reason, _ = describe_exit(ending, abandoned=False)
        assert result == "unknown" and "NotImplementedError: not here" in reason

    run_async(story)
