"""Tests which records of the kernel's log count as errors."""

import os
from pathlib import Path

import pytest

from agent.host.kernel_log import KernelLine, KernelLog, parse_record

KILLED = b"3,1204,90000000,-;Out of memory: Killed process 812 (java) total-vm:9kB\n SUBSYSTEM=memory\n"


@pytest.mark.parametrize(
    ("record", "line"),
    [
        (KILLED, KernelLine(1_090_000, "Out of memory: Killed process 812 (java) total-vm:9kB")),
        (b"0,1,2000,c;panic\x1b[31m\n", KernelLine(1_000_002, "panic[31m")),
        (
            b"3,1,2000,-;caf\\xc3\\xa9\\x0a\\xe9 a\\x5cx2db\\x1b\n",
            KernelLine(1_000_002, "café \\xe9 a\\x2db"),
        ),
        (b"4,7,90000000,-;java invoked oom-killer\n", None),
        (b"6,7,90000000,-;eth0: link is up\n", None),
        (b"27,7,90000000,-;a program wrote this to /dev/kmsg\n", None),
        (b"no record", None),
        (b"3,x,1,-;text", None),
        (b"", None),
    ],
)
def test_record_of_the_kernel_is_a_line_only_if_it_is_an_error(
    record: bytes, line: KernelLine | None
) -> None:
    assert parse_record(record, 1_000_000) == line


def test_log_without_permission_or_without_a_file_has_no_errors(tmp_path: Path) -> None:
    log = KernelLog(tmp_path / "none")
    assert log.read() == [] and not log.errors
    log.close()


def test_log_keeps_the_newest_errors(tmp_path: Path) -> None:
    fifo = tmp_path / "kmsg"
    os.mkfifo(fifo)
    log = KernelLog(fifo)
    writer = os.open(fifo, os.O_WRONLY)
    try:
        for _ in range(2):
            os.write(writer, KILLED)
            assert len(log.read()) == 1
        assert (
            log.read() == []
            and log.count == 2
            and [line.text[:13] for line in log.errors] == ["Out of memory"] * 2
        )
    finally:
        os.close(writer)
        log.close()


def test_file_system_that_was_mounted_anew_behind_a_flood_is_not_stopped(tmp_path: Path, monkeypatch) -> None:
    lines = [b"EXT4-fs (sdb): Remounting filesystem read-only", b"Aborting journal on device sdc-8."]
    lines += [b"Buffer I/O error on dev sdb"] * 5000 + [b"EXT4-fs (sdb): mounted filesystem"]
    records = (b"3,%d,9,-;%s\n" % each for each in enumerate(lines))
    (tmp_path / "kmsg").touch()
    log = KernelLog(tmp_path / "kmsg")
    with monkeypatch.context() as patch:
        patch.setattr(os, "read", lambda *_: next(records, b""))
        assert log.disk_lines().stopped == {"sdc"}
    assert log.read(), "the errors are still new for the host's report"
    log.close()
