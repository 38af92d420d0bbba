"""Tests of collecting and formatting a command's output."""

from types import SimpleNamespace
from typing import Any

from tui.model.ops.command_run import LINE_CHARS_MAX, HostRun
from tui.model.ops.command_run_lines import output_lines

NODE: Any = SimpleNamespace(name="web-1", mesh="lab")


def test_chunks_may_end_anywhere_and_cannot_control_the_terminal() -> None:
    host = HostRun(NODE)
    for byte in "\x1b[31mcafé\x1b[0m\r\n10%\r100%\n\x1b]0;title\x07a\tb".encode():
        host.feed("out", bytes([byte]))
    assert [line.text for line in host.lines()] == ["café", "100%", "a       b"]


def test_output_without_newlines_is_bounded() -> None:
    host = HostRun(NODE, max_lines=2)
    host.feed("out", b"x" * (10 * LINE_CHARS_MAX + 1))
    assert [len(line.text) for line in host.lines()] == [LINE_CHARS_MAX, LINE_CHARS_MAX, 1]
    assert "8 earlier lines dropped" in output_lines(host, 80)[0][0][0]


def test_long_lines_wrap_and_stderr_has_its_own_colour() -> None:
    host = HostRun(NODE)
    host.feed("out", "a  日本\n".encode())
    host.feed("err", b"oops\n")
    assert output_lines(host, 6) == [[("a  日", "text")], [("本", "text")], [("oops", "warn")]]
