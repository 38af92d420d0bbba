"""Tests of the notice that an upgrade of the host's system has replaced the agent's Python."""

import sys
from pathlib import Path

import pytest

from agent.system.install.interpreter import BUNDLED_MARKER, replaced_python_warning, running_python


def test_agent_notices_when_its_python_is_replaced_or_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert replaced_python_warning() == ""
    own, next_one = (f"python3.{sys.version_info[1] + more}" for more in (0, 1))
    for name in (own, next_one):
        (tmp_path / name).touch()
    link = tmp_path / "python3"
    monkeypatch.setattr(sys, "executable", str(link))
    for target, works in ((own, True), (next_one, False), ("python3.2", False)):
        link.unlink(missing_ok=True)
        link.symlink_to(target)
        assert (replaced_python_warning() == "") is works, target
    assert "run `qd deploy --python bundled " in replaced_python_warning()


def test_python_that_was_brought_is_known_by_its_mark(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = tmp_path / "bin" / "python3"
    program.parent.mkdir()
    program.touch()
    monkeypatch.setattr(sys, "executable", str(program))
    found = running_python()
    assert (found.path, found.bundled) == (str(program), False)
    assert found.version == ".".join(map(str, sys.version_info[:3]))
    (tmp_path / BUNDLED_MARKER).touch()
    assert running_python().bundled
