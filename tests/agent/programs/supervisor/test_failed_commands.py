"""Tests of what is kept of the output of failed commands."""

import os
import time
from pathlib import Path

from agent.programs.supervisor.failed_commands import (
    BYTES_MAX,
    COMMANDS_MAX,
    FOLDER,
    LINES_MAX,
    RETENTION_S,
    read_saved_output,
    save_output,
)

OP_IDS = [f"01MAM7R11Z77GB30KFB4BMS{at:03}" for at in range(COMMANDS_MAX + 1)]


def test_end_of_long_output_is_kept_without_what_could_harm_a_terminal(tmp_path: Path) -> None:
    save_output(tmp_path, OP_IDS[0], b"".join(b"%d\n" % at for at in range(3 * LINES_MAX)))
    assert read_saved_output(tmp_path, OP_IDS[0]) == [str(at) for at in range(2 * LINES_MAX, 3 * LINES_MAX)]
    save_output(tmp_path, OP_IDS[1], b"x" * 3 * BYTES_MAX + b"\nno such file\x1b[2J\n")
    first, last = read_saved_output(tmp_path, OP_IDS[1])
    assert len(first) < BYTES_MAX and last == "no such file\\x1b[2J"
    save_output(tmp_path, OP_IDS[2], b"")
    assert read_saved_output(tmp_path, OP_IDS[2]) == []


def test_output_is_private_and_gone_after_a_day_or_many_commands(tmp_path: Path) -> None:
    for age_s, op_id in enumerate(OP_IDS[:0:-1], start=60):
        save_output(tmp_path, op_id, b"no such file\n")
        os.utime(tmp_path / FOLDER / op_id, (time.time() - age_s,) * 2)
    assert (tmp_path / FOLDER).stat().st_mode & 0o077 == 0
    assert (tmp_path / FOLDER / OP_IDS[1]).stat().st_mode & 0o077 == 0
    save_output(tmp_path, OP_IDS[0], b"one more\n")
    assert read_saved_output(tmp_path, OP_IDS[1]) == [] and read_saved_output(tmp_path, OP_IDS[2]) == [
        "no such file"
    ]
    os.utime(tmp_path / FOLDER / OP_IDS[2], (time.time() - RETENTION_S - 1,) * 2)
    assert read_saved_output(tmp_path, OP_IDS[2]) == []
    assert read_saved_output(tmp_path, f"../{FOLDER}/{OP_IDS[3]}") == []
