"""New lines of a log that is rotated and compressed."""

import gzip
from pathlib import Path

from agent.host.changes.host_watch import Position, read_new


def test_each_line_is_read_once_through_rotations(tmp_path: Path) -> None:
    log = tmp_path / "dpkg.log"
    log.write_text("one\ntwo\nthr")
    lines, position = read_new(log, None, 0)
    assert list(lines) == ["one", "two"]
    with log.open("a") as more:
        more.write("ee\n")
    log.rename(tmp_path / "dpkg.log.1")
    log.write_text("four\n")
    lines, position = read_new(log, position, 0)
    assert list(lines) == ["three", "four"]
    lines, same = read_new(log, position, 0)
    assert (list(lines), same) == ([], position)


def test_compressed_logs_are_read_where_the_known_file_is_gone(tmp_path: Path) -> None:
    log = tmp_path / "dpkg.log"
    (tmp_path / "dpkg.log.2.gz").write_bytes(gzip.compress(b"old\n"))
    (tmp_path / "dpkg.log.3.gz").write_bytes(b"no gzip")
    log.write_bytes(b"n\xe9w\n")
    lines, _ = read_new(log, Position(1, 10), 0)
    assert list(lines) == ["old", "n\\xe9w"]


def test_log_that_was_cut_is_read_from_its_beginning(tmp_path: Path) -> None:
    log = tmp_path / "dpkg.log"
    log.write_text("one\ntwo\n")
    _, position = read_new(log, None, 0)
    log.write_text("new\n")
    assert list(read_new(log, position, 0)[0]) == ["new"]


def test_missing_log_has_no_lines(tmp_path: Path) -> None:
    lines, position = read_new(tmp_path / "dpkg.log", None, 0)
    assert (list(lines), position) == ([], None)
