"""Tests of the commands that a session over ssh refuses."""

import pytest

from tests.tui.cli.run_qd import Qd, one_line
from tui.cli import ssh_session


@pytest.mark.parametrize(
    ("words", "status", "reason"),
    [
        (["nodes", "--home", "/srv"], 2, "--home: not available over ssh"),
        (["--via=web-1", "nodes"], 2, "--via=web-1: not available over ssh"),
        (["audit", "--export", "/srv"], 2, "--export: not available over ssh"),
        (["deploy", "web-1"], 2, "deploy: not available over ssh"),
        (["drain", "web-1"], 4, "needs your ssh-agent"),
        (["secrets", "remove", "db"], 4, "needs your ssh-agent"),
    ],
)
def test_command_that_needs_more_than_the_session_has_is_not_run(monkeypatch, capfd, words, status, reason):
    monkeypatch.setattr(ssh_session, "qd", lambda argv: pytest.fail(f"ran {argv}"))
    assert ssh_session.run(words) == status
    assert reason in capfd.readouterr().err


def test_lock_out_is_refused_because_it_stores_keys(qd: Qd, monkeypatch):
    monkeypatch.setattr("tui.client.attach.ssh_session_client", object())
    assert qd("forget", "web-1", "--stolen") == 2
    assert "doesn't work over ssh" in one_line(qd.err)
