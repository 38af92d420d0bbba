"""Logs of daemons: every line in order, escaped, and limited in size on disk and in memory."""

import asyncio
import contextlib
import os
import sys
from collections.abc import Sequence
from itertools import count, pairwise
from pathlib import Path

import pytest

from agent.programs.supervisor import daemon_log as logs
from agent.programs.supervisor import log_rotation
from agent.programs.supervisor.daemon_log import DaemonLog
from agent.programs.supervisor.log_line import LogLine
from agent.programs.supervisor.log_rotation import COLLAPSE_RANGE, PUNCH_HOLE, Rotated, data_begin, rotate
from discovery.text import clean
from tests.agent.programs.supervisor.supervisor_fixture import sh, supervised
from tests.waiting import async_wait_until


def test_log_line_with_control_characters_is_escaped() -> None:
    assert clean("plain ünïcode 日本", escape=True) == "plain ünïcode 日本"
    assert clean("a\x1b[2J\tb\u202e\x07", escape=True) == "a\\x1b[2J    b\\u202e\\x07"


def test_cause_is_the_line_that_says_most_without_colours(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_bytes(b"\x1b[31merror\x1b[0m: cannot bind\n\x1b[0m\nshutting down\n")
    log = DaemonLog(path)
    log.poll()
    assert log.cause() == "error: cannot bind"


def test_long_cause_keeps_the_error_that_follows_a_path(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_text(f"cat: {'/folder' * 30}/mail.conf: No such file or directory\n")
    log = DaemonLog(path)
    log.poll()
    cause = log.cause()
    assert cause.startswith("cat: /folder/")
    assert cause.endswith("/mail.conf: No such file or directory")
    assert len(cause) == 120


@pytest.mark.real_time
def test_log_of_stdout_and_stderr_has_each_line(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(
            tmp_path, sh("echo one; echo two >&2; printf '\\033[2Jthree\\r\\n'; printf four; sleep 100")
        ) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("four")
            assert harness.lines() == ["one", "two", "\\x1b[2Jthree", "four"]
            assert (tmp_path / "d" / "log").stat().st_mode & 0o777 == 0o600
            await harness.supervisor.stop("d", 5_000)
            await harness.wait_for_event("exited_cleanly")
            assert harness.lines()[0] == "one"

    asyncio.run(play())


@pytest.mark.real_time
def test_follower_gets_last_lines_and_then_new_ones(tmp_path: Path) -> None:
    async def play() -> None:
        fifo = tmp_path / "fifo"
        os.mkfifo(fifo)
        script = 'echo 1; echo 2; echo 3; while read x; do echo "$x"; done < $FIFO; sleep 100'
        async with supervised(tmp_path / "place", sh(script, env={"FIFO": str(fifo)})) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("3")
            log = harness.supervisor.log("d")
            assert log is not None
            got: list[str] = []

            async def read() -> None:
                async for line in log.follow(2):
                    got.append(line.line)

            reader = asyncio.create_task(read())
            await async_wait_until(lambda: len(got) == 2, f"the last two in {got}", step_s=0.005)
            with fifo.open("w") as to:
                for n in range(4, 10):
                    to.write(f"{n}\n")
                    to.flush()
                    await async_wait_until(
                        lambda n=n: got and got[-1] == str(n), f"line {n} in {got}", step_s=0.005
                    )
            assert got == [str(n) for n in range(2, 10)]
            reader.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await reader
            assert not log.followed

    asyncio.run(play())


def test_log_in_memory_is_limited_and_long_lines_are_cut(tmp_path: Path) -> None:
    path = tmp_path / "log"
    log = DaemonLog(path, wall_ms=lambda: 77)
    with path.open("ab") as f:
        f.write(b"".join(b"%d\n" % n for n in range(5000)))
        f.flush()
        log.poll()
        assert [line.line for line in log.tail(3)] == ["4997", "4998", "4999"]
        assert len(log.tail(10_000)) == logs.MEMORY_LINES
        f.write(b"x" * 20_000)
        f.flush()
        log.poll()
        f.write(b"y" * 20_000 + b"\nnext\n")
        f.flush()
        log.poll()
    assert log.tail(2) == [LogLine(77, "x" * logs.LINE_MAX_BYTES + "…"), LogLine(77, "next")]


def test_follower_that_is_too_slow_is_told_how_many_lines_it_missed(tmp_path: Path) -> None:
    path = tmp_path / "log"
    log = DaemonLog(path)
    path.write_bytes(b"first\n" + b"x" * (3 << 20) + b"\nlast\n")
    assert [line.line for line in log.tail(2)] == [
        "… 2,097,164 bytes not shown; they are in the file",
        "last",
    ]


def test_log_of_earlier_run_is_read_when_opened(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_bytes(b"".join(b"line %06d\n" % n for n in range(50_000)))
    log = DaemonLog(path)
    assert log.tail(1) == [LogLine(None, "line 049999")], "nobody knows when it was written"
    assert all(line.line.startswith("line ") and len(line.line) == 11 for line in log.tail(10_000))


def support_fallocate(monkeypatch: pytest.MonkeyPatch, *modes: int) -> None:
    """Makes fallocate(2) fail for all modes but these, like on file systems that don't support them."""
    fallocate = log_rotation._fallocate
    monkeypatch.setattr(
        log_rotation, "_fallocate", lambda fd, mode, length: mode in modes and fallocate(fd, mode, length)
    )


def read_data(path: Path) -> bytes:
    """Returns the content of a log, without the hole at its head."""
    with path.open("rb") as file:
        file.seek(data_begin(file.fileno()))
        return file.read()


@pytest.mark.parametrize(
    "modes", [(COLLAPSE_RANGE, PUNCH_HOLE), (PUNCH_HOLE,), ()], ids=["as it can", "hole", "emptied"]
)
@pytest.mark.slow_variants
def test_rotation_during_writes_loses_no_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, modes: tuple[int, ...]
) -> None:
    """Without fallocate(2) the daemon pauses during a rotation, because output of that moment may be lost then."""
    monkeypatch.setattr(logs, "OLD_FILES", 100)
    support_fallocate(monkeypatch, *modes)

    async def play() -> None:
        path = tmp_path / "log"
        log = DaemonLog(path, rotate_bytes=20_000)
        fd = await log.open()
        total = 0
        while log.rotations < 3:
            os.write(fd, b"%06d\n" % total)
            total += 1
            if total % 50 == 0:
                log.poll()
                await asyncio.sleep(0)
                if not modes:
                    await log.flush()
        await log.flush()
        os.close(fd)
        assert [line.line for line in log.tail(100)] == [f"{n:06d}" for n in range(total - 100, total)]
        await log.flush()
        older = [tmp_path / f"log.{n}" for n in range(log.rotations, 0, -1)]
        text = b"".join([*(path.read_bytes() for path in older), read_data(path)])
        assert text == b"".join(b"%06d\n" % n for n in range(total))

    asyncio.run(play())


def find_gaps(lines: Sequence[str | bytes]) -> list[tuple[str | bytes, str | bytes]]:
    """Returns the pairs of successive numbered lines between which a line is missing or repeated."""
    return [(one, other) for one, other in pairwise(lines) if int(other) != int(one) + 1]


@pytest.mark.real_time
@pytest.mark.parametrize("modes", [(COLLAPSE_RANGE, PUNCH_HOLE), (PUNCH_HOLE,)], ids=["as it can", "hole"])
@pytest.mark.slow
def test_log_of_constant_writer_has_each_line_once_after_rotations_and_agent_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, modes: tuple[int, ...]
) -> None:
    monkeypatch.setattr(logs, "OLD_FILES", 100)
    monkeypatch.setattr(logs, "FOLLOWER_LINES_MAX", 1_000_000)
    monkeypatch.setattr(logs, "READ_MAX_BYTES", 1 << 30)
    support_fallocate(monkeypatch, *modes)
    path = tmp_path / "log"
    script = """
import itertools, os, time
for n in itertools.count():
    os.write(1, b"%09d\\n" % n)
    if n % 200 == 0:
        time.sleep(0.001)
"""

    async def play() -> None:
        log = DaemonLog(path, rotate_bytes=50_000)
        output = await log.open()
        daemon = await asyncio.create_subprocess_exec(sys.executable, "-c", script, stdout=output)
        os.close(output)
        rotations, shown = 0, list[str]()

        async def follow(log: DaemonLog) -> None:
            async for line in log.follow():
                shown.append(line.line)

        try:
            for _ in range(3):
                shown.clear()
                reader = asyncio.create_task(follow(log))
                while log.rotations < 5:
                    log.poll()
                    await asyncio.sleep(0.001)
                await log.flush()
                reader.cancel()
                assert len(shown) > 5000 and not find_gaps(shown), "none twice, none left out"
                rotations += log.rotations
                file = log.file
                log.release()
                log = DaemonLog(path, rotate_bytes=50_000)
                log.adopt(daemon.pid, file)
                assert not find_gaps([line.line for line in log.tail(10_000)[1:-1]])
        finally:
            daemon.kill()
            await daemon.wait()
        await log.flush()
        older = sorted(tmp_path.glob("log.[0-9]*"), key=lambda kept: -int(kept.suffix[1:]))
        assert len(older) >= rotations
        lines = b"".join([*(kept.read_bytes() for kept in older), read_data(path)]).splitlines()
        assert int(lines[0]) == 0 and not find_gaps(lines)
        log.release()

    asyncio.run(play())


def write_log_with_hole(path: Path, lines: int, monkeypatch: pytest.MonkeyPatch) -> bytes:
    """Writes lines and rotates them, so that the log begins with a hole. Returns the data behind the hole."""
    support_fallocate(monkeypatch, PUNCH_HOLE)
    path.write_bytes(b"".join(b"%07d\n" % n for n in range(lines)))
    size = path.stat().st_size
    begin = (size - 1) // 4096 * 4096
    assert rotate(path, logs.OLD_FILES) == Rotated(0, begin)
    assert path.stat().st_size == size
    assert path.read_bytes().strip(b"\0") == read_data(path)
    return b"".join(b"%07d\n" % n for n in range(begin // 8, lines))


def test_log_with_hole_is_read_and_rotated_by_the_data_behind_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "log"
    rest = write_log_with_hole(path, 10_000, monkeypatch)

    async def play() -> None:
        log = DaemonLog(path, rotate_bytes=20_000)
        assert [line.line for line in log.tail(9999)] == rest.decode().split()[1:]
        with path.open("ab") as daemon:
            daemon.write(b"more\n")
            daemon.flush()
            assert log.tail(1)[0].line == "more"
            await log.flush()
            assert log.rotations == 0, "it is long by its hole only"
            daemon.write(b"x" * 20_000 + b"\nlast\n")
            daemon.flush()
            assert log.tail(1)[0].line == "last"
            await log.flush()
            assert log.rotations == 1
            assert log.tail(1)[0].line == "last"
        kept = (tmp_path / "log.1").read_bytes()
        assert kept + read_data(path) == rest + b"more\n" + b"x" * 20_000 + b"\nlast\n"

    asyncio.run(play())


def test_log_with_hole_is_replaced_at_next_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "log"
    rest = write_log_with_hole(path, 10_000, monkeypatch)
    path.chmod(0o640)
    log = DaemonLog(path, wall_ms=lambda: 5)
    with path.open("ab") as earlier:
        earlier.write(b"of an earlier run\n")
        earlier.flush()
        log.poll()
        os.close(asyncio.run(log.open()))
        log.release()
        assert path.stat().st_size > 70_000, "a process that still writes to it is read on"
    with os.fdopen(asyncio.run(log.open()), "wb", buffering=0) as daemon:
        assert path.read_bytes() == rest + b"of an earlier run\n"
        assert path.stat().st_mode & 0o777 == 0o640
        daemon.write(b"of this one\n")
        lines = ["of an earlier run", "of this one"]
        assert [line.line for line in log.tail(2)] == lines
        assert DaemonLog(path).tail(2) == [LogLine(5, line) for line in lines], "with their times"
    log.release()


def test_data_begin_without_hole_support_is_found_behind_zeros(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "log"
    for blocks in (0, 1, 5, 100):
        path.write_bytes(b"\0" * 4096 * blocks + b"text\n" * 5000)
        with path.open("rb") as file:
            assert data_begin(file.fileno()) == 4096 * blocks


def test_rotation_repeated_keeps_three_old_files(tmp_path: Path) -> None:
    path = tmp_path / "log"
    for n in range(6):
        path.write_bytes(b"%d" % n * 100)
        rotate(path, logs.OLD_FILES)
    assert {p.name: p.read_bytes()[:1] for p in tmp_path.iterdir()} == {
        "log": b"",
        "log.1": b"5",
        "log.2": b"4",
        "log.3": b"3",
    }
    assert (tmp_path / "log.1").stat().st_mode & 0o777 == 0o600


def test_rotation_of_huge_log_keeps_its_end_and_tells_what_is_missing(tmp_path: Path) -> None:
    path = tmp_path / "log"
    path.write_bytes(b"".join(b"%07d\n" % n for n in range(10_000)))
    rotate(path, logs.OLD_FILES, old_file_max_bytes=8192)
    first, *kept = (tmp_path / "log.1").read_bytes().splitlines()
    assert "deleted to save space" in first.decode()
    rest = path.read_bytes().splitlines()
    assert (kept + rest)[-1] == b"0009999" and len(kept + rest) in range(1000, 1600)


def test_rotation_that_fails_is_reported_and_log_goes_on(tmp_path: Path) -> None:
    async def play() -> None:
        (tmp_path / ".log.copy").mkdir()
        log = DaemonLog(tmp_path / "log", rotate_bytes=100)
        (tmp_path / "log").write_bytes(b"x" * 200 + b"\n")
        log.poll()
        await log.flush()
        assert "not rotated" in log.failure
        with (tmp_path / "log").open("ab") as f:
            f.write(b"more\n")
        assert log.tail(1)[0].line == "more"
        await log.flush()

    asyncio.run(play())


def test_log_lines_after_agent_restart_keep_their_time(tmp_path: Path) -> None:
    async def play() -> None:
        path, now_ms = tmp_path / "log", 1000
        first = DaemonLog(path, wall_ms=lambda: now_ms, rotate_bytes=10_000)
        with os.fdopen(await first.open(), "wb", buffering=0) as daemon:
            for n in range(2400):
                daemon.write(b"%06d\n" % n)
                now_ms += 1
                if n % 100 == 99:
                    first.poll()
                    await first.flush()
            assert first.rotations
            daemon.write(b"half a ")
            first.poll()
            await first.flush()
            first.release()
            daemon.write(b"line\nwritten while no agent ran\n")
            lines = DaemonLog(path).tail(10_000)
            assert lines[-2:] == [LogLine(None, "half a line"), LogLine(None, "written while no agent ran")]
            assert len(lines) > 100 and all(
                line.at_ms == 1100 + int(line.line) // 100 * 100 for line in lines[:-2]
            )
            assert DaemonLog(path).tail(1)[0].at_ms is None

    asyncio.run(play())


def test_log_lines_after_agent_kill_keep_their_time(tmp_path: Path) -> None:
    path, clock = tmp_path / "log", count(2000, 1000)
    with path.open("ab", buffering=0) as daemon:
        for run in range(3):
            log = DaemonLog(path, wall_ms=clock.__next__)
            for line in (b"first", b"second"):
                daemon.write(b"%s of %d\n" % (line, run))
                log.poll()
            daemon.write(b"alone after %d\n" % run)
        assert DaemonLog(path).tail(9) == [
            LogLine(2000, "first of 0"),
            LogLine(3000, "second of 0"),
            LogLine(None, "alone after 0"),
            LogLine(4000, "first of 1"),
            LogLine(5000, "second of 1"),
            LogLine(None, "alone after 1"),
            LogLine(6000, "first of 2"),
            LogLine(7000, "second of 2"),
            LogLine(None, "alone after 2"),
        ]
        with (tmp_path / "log.times").open("ab") as kept:
            kept.write(b"[99")  # a line cut by a kill
        assert DaemonLog(path).tail(2)[0].at_ms == 7000
        os.truncate(path, 0)
        daemon.write(b"anew\n")
        assert DaemonLog(path).tail(9) == [LogLine(None, "anew")], "the times were of what was there before"


@pytest.mark.real_time
@pytest.mark.parametrize("change", ["deleted", "moved"])
def test_log_file_moved_or_deleted_is_reported_and_still_read_and_rotated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    fifo = tmp_path / "fifo"
    os.mkfifo(fifo)
    waits = "read x <&3"
    script = (
        f"exec 3<>$FIFO; echo before; {waits}; echo after; {waits}; seq 10000 29999; echo last; "
        f"{waits}; exec sleep 100"
    )
    path = tmp_path / "place" / "d" / "log"

    async def play() -> None:
        daemon = sh(script, env={"FIFO": str(fifo)})
        async with supervised(tmp_path / "place", daemon) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("before")
            log = harness.supervisor.log("d")
            assert log is not None
            monkeypatch.setattr(log, "_rotate_bytes", 50_000)
            path.unlink() if change == "deleted" else path.rename(tmp_path / "elsewhere")
            fifo.write_text("go\n")
            await harness.wait_for_line("after")
            assert harness.lines() == [
                "before",
                f"… the file of this log was {change}; new output is still shown",
                "after",
            ]
            fifo.write_text("go\n")
            await harness.wait_for_line("last")
            await async_wait_until(lambda: harness.failures, "it is told", step_s=0.005)
            assert harness.failures[0][1].startswith(f"its log was {change}")
            await async_wait_until(
                lambda: log.poll() is False and log.rotations, "it was rotated", step_s=0.005
            )
            assert len(read_data(Path(f"/proc/{harness.pid()}/fd/1"))) < 50_000
            await harness.supervisor.close()
            async with supervised(tmp_path / "place", daemon) as second:
                fifo.write_text("go\n")
                await async_wait_until(
                    lambda: second.supervisor.facts("d").pid, "it was adopted", step_s=0.005
                )
                assert "last" in second.lines()
                await second.supervisor.stop("d", 5_000)
                await second.wait_for_event("exited_cleanly")
                await second.supervisor.start("d")
                await async_wait_until(
                    lambda: path.read_text() == "before\n", "it has its file again", step_s=0.005
                )
                assert second.lines()[-1] == "before"

    asyncio.run(play())


def test_log_file_emptied_is_reported_and_still_read(tmp_path: Path) -> None:
    log = DaemonLog(tmp_path / "log", wall_ms=lambda: 5)
    with os.fdopen(asyncio.run(log.open()), "wb", buffering=0) as daemon:
        daemon.write(b"one\ntwo\n")
        log.poll()
        os.truncate(tmp_path / "log", 0)
        daemon.write(b"six\n")
        assert [line.line for line in log.tail(2)] == ["… this log was emptied", "six"]
    log.release()
