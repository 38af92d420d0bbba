"""Tests of copying to the clipboard, in tmux with its default settings and without tmux."""

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import tui
from tests.fleet.terminal import Terminal
from tui.console.terminal.clipboard import copy


def test_copied_text_arrives_in_the_terminal_around_tmux(tmp_path: Path) -> None:
    """A second tmux is the terminal: it keeps what it gets for its clipboard."""
    inner = f"tmux -L qd-test-inner-{os.getpid()} -f /dev/null"
    program = tmp_path / "copies.py"
    program.write_text(
        "from tui.console.terminal.clipboard import copy\nprint(copy(None, 'web-1'), flush=True)\ninput()\n"
    )
    env = {**os.environ, "PYTHONPATH": str(Path(tui.__file__).parents[1])}
    begin = f"env -u TMUX TERM=xterm-256color {inner} new-session '{sys.executable} {program}'"
    with Terminal(["sh", "-c", f"read x; {begin}"], env) as outer:
        outer._tmux("set-option", "-g", "set-clipboard", "on")
        outer.keys("Enter")
        try:
            outer.shows("copied")
            outer.until(lambda screen: outer._tmux("show-buffer") == "web-1", "has the text in its clipboard")
        finally:
            outer.keys("Enter")


@pytest.mark.parametrize(
    ("env", "printed"),
    [
        ({"TERM": "xterm-256color"}, "copied, if your terminal supports OSC 52"),
        ({"TERM": "tmux-256color"}, "copied, if your tmux has `set -g set-clipboard on` in ~/.tmux.conf"),
        (
            {"TERM": "xterm", "TMUX": "/nowhere,1,0"},
            "copied, if tmux has `set -g set-clipboard on` in ~/.tmux.conf",
        ),
    ],
)
def test_text_goes_to_the_terminal_and_the_answer_names_what_it_depends_on(
    monkeypatch: pytest.MonkeyPatch, env: dict[str, str], printed: str
) -> None:
    monkeypatch.delenv("TMUX", raising=False)
    for key, value in env.items():
        monkeypatch.setenv(key, value)
    written: list[str] = []
    app: Any = SimpleNamespace(copy_to_clipboard=written.append)
    assert (copy(app, "web-1"), written) == (printed, ["web-1"])
