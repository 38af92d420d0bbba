"""The results that `qd deploy` and `qd undeploy` print."""

import sys
from types import SimpleNamespace

import pytest

from tui.cli.commands.setup.host_logins import print_results
from tui.deploy.ssh.host_task import HostTask


@pytest.mark.parametrize(
    ("on_terminal", "expected"),
    [
        (True, ["HOST  NODE  RESULT  VERSION   TOOK", "nas   nas   done    0.7.0    1.5 s"]),
        (False, ["nas  nas  done  0.7.0  1.5 s"]),
    ],
)
def test_results_have_headings_only_on_a_terminal(on_terminal, expected, capsys, monkeypatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: on_terminal)
    deployed = HostTask("root@nas")
    deployed.end("done", node="nas", version="0.7.0", took_ms=1500)
    failed = HostTask("root@pi")
    failed.fail("no route")

    assert print_results(SimpleNamespace(json=False), [failed, deployed]) == 1
    printed = capsys.readouterr()
    assert printed.out.splitlines() == expected
    assert "pi: connect: no route" in printed.err
