"""A plain command line of `qd-agent` gives the options that click gives."""

from __future__ import annotations

import os

import pytest

from agent.core.settings.options import AGENT_OPTIONS
from agent.node.click_command import agent
from agent.node.command import plain_flags

EVERY_OPTION = [word for option in AGENT_OPTIONS for word in (option.switch, *["--a b"] * (not option.flag))]
EVERY_VARIABLE = {option.variable: "1" if option.flag else " a  b" for option in AGENT_OPTIONS}


@pytest.mark.parametrize("words", [[], ["--mesh", "a", "--mesh", "", "--tag", "b=c"], 2 * EVERY_OPTION])
@pytest.mark.parametrize("variables", [dict.fromkeys(EVERY_VARIABLE, ""), EVERY_VARIABLE])
def test_plain_command_line_is_read_as_by_click(
    words: list[str], variables: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    by_click = agent.make_context("qd-agent", list(words)).params
    del by_click["self_check"]
    assert plain_flags(words, os.environ) == {k: v for k, v in by_click.items() if v not in (None, ())}


@pytest.mark.parametrize(
    "words", [["--help"], ["--mesh"], ["--mesh=a"], ["--self-check"], ["--mesh", "a", "b"]]
)
def test_other_command_line_is_left_to_click(words: list[str]) -> None:
    assert plain_flags(words, {}) is None
