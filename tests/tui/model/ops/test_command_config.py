"""Tests of users' own commands for rows: valid and invalid entries, and that values from a row are never run as
code."""

import shlex
from typing import Any

import pytest

from discovery.errors import LocalError
from tui.model.ops.command_config import CustomCommand, fill_program, read_commands

FIELDS = {"fleet": ("name", "host", "ip", "reason"), "daemons": ("name", "node")}
PING = {"key": "ctrl+g", "title": "ping", "views": ["fleet"], "program": ["ping", "-c3", "{host}"]}


def read(*entries: Any) -> tuple[list[CustomCommand], list[str]]:
    return read_commands(list(entries), FIELDS, lambda key, views: "drain" if key == "d" else "")


def test_entry_is_a_command_with_its_views() -> None:
    assert read(PING) == (
        [CustomCommand("ctrl+g", "ping", frozenset({"fleet"}), ("ping", "-c3", "{host}"))],
        [],
    )


@pytest.mark.parametrize(
    ("changes", "printed"),
    [
        ({"key": "d"}, "command ping: key 'd' is bound to drain; choose another key"),
        ({"key": ""}, "key: missing or not a string"),
        ({"titel": "x"}, "unknown key 'titel'; did you mean title?"),
        ({"views": ["flet"]}, "unknown view 'flet'; did you mean fleet?"),
        ({"views": "fleet"}, 'views: not a list of strings; use views = ["fleet"]'),
        ({"program": "ping {host}"}, "program: not a list of strings"),
        ({"program": []}, "program: not a list of strings"),
        ({"program": ["ping", "{hots}"]}, "a row of fleet has no {hots}; did you mean {host}?"),
        ({"program": ["{host}"]}, "its first word can't be a field"),
        ({"program": ["sh", "-c", "ping {host}"]}, "would be run as code"),
        ({"program": ["sudo", "/bin/bash", "-ec", "echo; ping {host}"]}, "would be run as code"),
        ({"program": ["python3", "-c", "print('{host}')"]}, "would be run as code"),
        ({"wait": "no"}, "wait: not a boolean"),
    ],
)
def test_bad_entry_is_one_line_and_the_others_stay(changes: dict[str, Any], printed: str) -> None:
    found, wrong = read({**PING, **changes}, {**PING, "key": "f7"})
    assert [command.key for command in found] == ["f7"]
    assert len(wrong) == 1 and printed in wrong[0] and "\n" not in wrong[0]


@pytest.mark.parametrize("entries", [None, 7, "x", {"key": "x"}, [None], [[]], [{"key": 3}]])
def test_invalid_config_is_reported_and_never_raises(entries: Any) -> None:
    found, wrong = read_commands(entries, FIELDS, lambda key, views: "")
    assert found == [] and len(wrong) == 1


def test_key_that_two_entries_have_goes_to_the_first() -> None:
    found, wrong = read(
        PING, {**PING, "title": "again"}, {**PING, "views": ["daemons"], "program": ["x", "{node}"]}
    )
    assert [command.title for command in found] == ["ping", "ping"]
    assert wrong == ["command again: key 'ctrl+g' is bound to ping; choose another key"]


def test_script_gets_a_field_as_its_argument() -> None:
    program = ["sh", "-c", 'ping "$1"', "sh", "{host}"]
    assert read({**PING, "program": program})[1] == []
    nasty = 'a; touch x $(id) "b"'
    assert fill_program(program, {"host": nasty}) == [*program[:4], nasty]


@pytest.mark.parametrize("value", ["-oProxyCommand=x", "--help", "-"])
def test_value_like_an_option_is_refused(value: str) -> None:
    with pytest.raises(LocalError, match="would treat it as an option"):
        fill_program(["ping", "{host}"], {"host": value})
    with pytest.raises(LocalError, match="would treat it as an option"):
        fill_program(["ping", "--", "{host}"], {"host": value})
    assert fill_program(["ping", "--to={host}"], {"host": value}) == ["ping", f"--to={value}"]


def test_value_that_a_shell_behind_ssh_would_read_is_refused() -> None:
    program = ["ssh", "{ip}", "systemctl", "status", "{name}"]
    assert fill_program(program, {"ip": "10.0.0.4", "name": "web"})[-1] == "web"
    with pytest.raises(LocalError, match="remote shell"):
        fill_program(program, {"ip": "10.0.0.4", "name": "web; reboot"})


def test_unknown_value_runs_nothing() -> None:
    with pytest.raises(LocalError, match=r"\{host\} of this row is not known"):
        fill_program(["ping", "{host}"], {"host": ""})


def test_braces_that_name_no_field_stay_as_they_are() -> None:
    assert shlex.join(fill_program(["jq", "{}", '{"a": 1}'], {})) == """jq '{}' '{"a": 1}'"""


@pytest.mark.parametrize("program", [["watch", "ping {host}"], ["su", "-c", "ping {host}"]])
def test_value_inside_a_longer_word_must_be_shell_safe(program: list[str]) -> None:
    assert fill_program(program, {"host": "web-1"})[-1] == "ping web-1"
    with pytest.raises(LocalError, match="inside a longer argument"):
        fill_program(program, {"host": "a;id"})
