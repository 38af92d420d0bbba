"""Runs `qd` inside the test's process and keeps its output."""

import json
from typing import Any

import pytest

from agent.system.home import Home
from tui.cli.program import main

RESULT_KEYS = {"op_id", "target", "op", "result", "state", "route", "took_ms", "reason", "skew_ms"}


class Qd:
    """Runs `qd` in this process and keeps its output."""

    def __init__(self, home: Home, capfd: pytest.CaptureFixture[str]) -> None:
        self._home = home
        self._capfd = capfd
        self.out = self.err = ""

    def __call__(self, *words: str) -> int:
        self._capfd.readouterr()
        status = main([words[0], "--home", str(self._home.root), *words[1:]] if words else [])
        self.out, self.err = self._capfd.readouterr()
        return status

    def json(self, *words: str) -> Any:
        self(*words, "--json")
        return json.loads(self.out)


def one_line(text: str) -> str:
    assert text.startswith("qd: ") and text.count("\n") == 1 and "; " in text, text
    return text
