"""Tests the command line of `qd-agent`."""

from unittest.mock import Mock

import pytest

from agent.node import command


def exit_status(monkeypatch: pytest.MonkeyPatch, start: Mock, *argv: str) -> object:
    monkeypatch.setattr("sys.argv", ["qd-agent", *argv])
    monkeypatch.setattr(command, "start", start)
    with pytest.raises(SystemExit) as raised:
        command.main()
    return raised.value.code


def test_flags_and_variables_reach_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QD_NAME", "web-1")
    start = Mock(return_value=7)
    assert exit_status(monkeypatch, start, "--mesh", "lab") == 7
    [flags] = start.call_args.args
    assert flags["mesh"] == "lab"
    assert flags["name"] == "web-1"


def test_wrong_flag_gives_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert exit_status(monkeypatch, Mock(), "--mesh") == 2
    [line] = capsys.readouterr().err.splitlines()
    assert line.endswith("see `qd-agent --help`")


def test_interrupt_exits_with_130(monkeypatch: pytest.MonkeyPatch) -> None:
    assert exit_status(monkeypatch, Mock(side_effect=KeyboardInterrupt)) == 130
