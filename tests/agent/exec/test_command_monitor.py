"""Tests the monitor's time limits, and the files that it shares with the agent. No process is started."""

import asyncio
import errno
import fcntl
import os
from signal import SIGCONT, SIGKILL, SIGTERM
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from agent.exec import command_monitor as monitor
from agent.exec.command_monitor import STDERR, STDOUT
from agent.exec.remote_command import CommandExit, CommandRecord, OutputChunk, RemoteCommand, last_output
from agent.system.files.disk_threads import writes_done

PID = 2**22 + 1


@pytest.fixture
def system(monkeypatch):
    """Replaces the system calls of the monitor. `signals` has what the command's process group received."""
    fake = Mock(signals=[], pipe=lambda: (0, 0))
    fake.killpg = lambda pid, number: fake.signals.append(number)
    monkeypatch.setattr(monitor, "os", fake)
    monkeypatch.setattr(monitor, "spawn", Mock(return_value=PID))
    monkeypatch.setattr(monitor, "child_exit_fd", Mock())
    return fake


@pytest.fixture
def output(tmp_path, monkeypatch):
    """An output with one frame in each file, and room for four files."""
    monkeypatch.setattr(monitor, "FILE_BYTES", 1)
    monkeypatch.setattr(monitor, "FILES_MAX", 4)
    monkeypatch.setattr("agent.exec.remote_command.SENT_FILES_RETAINED", 2)
    made = monitor.Output(str(tmp_path))
    yield made
    os.close(made._file)
    os.close(made._reader)


@pytest.fixture
def remote(tmp_path):
    return RemoteCommand(tmp_path, CommandRecord("op", "ops", "", "", 0))


def write(output, text):
    for letter in text:
        assert output.has_room()
        output.append_frame(STDOUT, letter.encode())


def read(remote, position=0):
    async def collect():
        await remote.wait()
        pieces = [piece async for piece in remote.output(position)]
        await writes_done()
        return pieces

    return asyncio.run(collect())


def text_of(pieces):
    return b"".join(piece.data for piece in pieces).decode()


def test_command_at_its_time_limit_is_terminated_and_killed_three_seconds_later(system, clock):
    command = monitor.Command(["work"], 10)
    assert command.enforce_deadlines() == pytest.approx(10)
    assert (command.timed_out, system.signals) == (False, [])
    clock.advance(10)
    assert command.enforce_deadlines() == pytest.approx(3)
    assert (command.timed_out, system.signals) == (True, [SIGTERM, SIGCONT])
    clock.advance(3)
    command.terminate()
    assert command.enforce_deadlines() == monitor.IDLE_S
    assert system.signals == [SIGTERM, SIGCONT, SIGKILL]


@pytest.mark.parametrize(("timeout_s", "status"), [(0, None), (10, 0)])
def test_command_without_a_limit_or_that_has_exited_gets_no_signal(system, clock, timeout_s, status):
    command = monitor.Command(["work"], timeout_s)
    command.status = status
    clock.advance(100)
    command.enforce_deadlines()
    command.kill_remaining()
    assert (command.timed_out, system.signals) == (False, [])


def test_children_of_a_terminated_command_are_killed_after_their_grace_period(system, clock):
    command = monitor.Command(["work"], 0)
    command.terminate()
    command.kill_remaining()
    assert (command.timed_out, system.signals[-1]) == (False, SIGKILL)
    assert clock.elapsed_s == pytest.approx(3)


def test_output_without_a_reader_loses_its_oldest_part_and_says_so(output, remote):
    write(output, "abcdef")
    assert last_output(remote.folder, 2) == b"ef"
    assert text_of(read(remote)) == "[earlier output could not be kept]\ncdef"


def test_full_output_waits_only_while_a_reader_is_attached(output, remote):
    async def scenario():
        pieces = remote.output()
        await anext(pieces)
        assert (output.has_room(), remote.readers) == (False, 1)
        await pieces.aclose()
        assert (output.has_room(), remote.readers) == (True, 0)

    write(output, "abcd")
    asyncio.run(scenario())


def test_sent_output_makes_room_but_its_end_can_be_read_again(output, remote):
    write(output, "abcd")
    pieces = read(remote)
    with (remote.folder / monitor.READER).open() as reader:
        fcntl.flock(reader, fcntl.LOCK_SH)
        assert output.has_room()
    assert text_of(read(remote, pieces[1].position)) == "cd"


def test_full_disk_costs_old_output_first_and_the_rest_is_counted_once(output, remote, monkeypatch):
    write(output, "a")
    with monkeypatch.context() as full_disk:
        full_disk.setattr(os, "write", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        write(output, "bc")
    write(output, "de")
    assert last_output(remote.folder, 100) == b"de"
    assert text_of(read(remote)).endswith("kept]\n[2 bytes of output could not be kept]\nde")


def test_half_written_frame_is_held_back_and_silence_yields_a_keepalive(output, remote, clock):
    async def first_piece():
        async with asyncio.timeout(10):
            return await anext(remote.output())

    output.append_frame(STDERR, b"text")
    os.truncate(remote.folder / "output.0", monitor.FRAME_HEAD_BYTES + 2)
    assert asyncio.run(first_piece()) == OutputChunk("", b"", 0)
    assert clock.elapsed_s == pytest.approx(5, abs=0.1)


def test_monitor_is_awaited_and_signalled_only_until_the_command_has_ended(remote, monkeypatch):
    kill = Mock()
    monkeypatch.setattr("agent.exec.remote_command.os", Mock(kill=kill))
    path = remote.folder / monitor.MONITOR
    path.write_text(str(PID))
    remote.terminate()
    kill.assert_not_called()  # without the lock, the pid may belong to another process

    with path.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(TimeoutError):
            asyncio.run(asyncio.wait_for(remote.wait(), 0.1))
        remote.terminate()
        (remote.folder / monitor.END).write_text("143 1 7")
        assert asyncio.run(remote.wait()) == CommandExit(143, True, 7)
        remote.terminate()
    kill.assert_called_once_with(PID, SIGTERM)


def test_monitor_that_died_leaves_no_status_but_its_last_error(remote):
    (remote.folder / monitor.ERRORS).write_text("Traceback\nMemoryError\n")
    ending = asyncio.run(remote.wait())
    assert (ending.status, ending.timed_out, ending.monitor_error) == (None, False, "MemoryError")


def test_monitor_starts_in_its_own_scope_with_the_limit_and_without_private_variables(remote, monkeypatch):
    popen = MagicMock()
    popen.return_value.stdin.__enter__.return_value.write = len
    answers = [
        b"",
        monitor.READY,
        monitor.STARTED,
    ]  # systemd doesn't answer, so a start without a scope follows
    monkeypatch.setattr("subprocess.Popen", popen)
    monkeypatch.setattr("agent.exec.remote_command._read_response", Mock(side_effect=answers))
    monkeypatch.setattr("agent.exec.remote_command.scope_argv", AsyncMock(return_value=["own-scope"]))
    monkeypatch.setenv("SSH_AUTH_SOCK", "/private")
    folder = remote.folder / "command"
    asyncio.run(RemoteCommand.start(folder, remote.record, ["true"], {"QD_NODE": "web"}, 90))

    scoped, plain = popen.call_args_list
    assert scoped.args[0] == ["own-scope", *plain.args[0]]
    assert plain.args[0][-2:] == [str(folder), "90"]
    assert plain.kwargs["start_new_session"]
    assert plain.kwargs["env"].keys() & {"SSH_AUTH_SOCK", "QD_NODE"} == {"QD_NODE"}
    assert folder.stat().st_mode & 0o777 == 0o700
    popen.return_value.kill.assert_called_once()
