"""Tests the choice of a host's Python."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from agent.system.home import Home
from discovery.errors import LocalError
from tests.tui.deploy.python_mirror import archive_of, python_files
from tests.tui.deploy.test_deploy import inspected, planned
from tui.cli.commands.setup.deploy import _without_python_option
from tui.deploy.bundle.python_archive import HostPython, PythonArchive
from tui.deploy.bundle.python_builds import LIST
from tui.deploy.hosts.inspected_host import InspectedHost
from tui.deploy.plan import python_choice
from tui.deploy.ssh.ssh_login import HostError


def system_python(number: str) -> dict[str, object]:
    return {"python": {"path": "/usr/bin/python3", "number": number}}


def choose(host: InspectedHost, requested: str | None, home: Path) -> HostPython:
    planner = python_choice.Planner(requested, None, Home.open(home), print, "qd deploy web --read-only")
    return asyncio.run(planner.choose(host))


@pytest.mark.parametrize(("number", "is_replaced"), [("3.11.2", True), ("3.14.1", True), ("3.15.0", False)])
def test_agent_stays_on_the_systems_python_only_if_that_is_recent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: str, is_replaced: bool
) -> None:
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", str(LIST))
    monkeypatch.setattr(
        python_choice, "bundled_python", lambda *_: PythonArchive("3.15.3", "", "", "a", Path())
    )
    host = inspected("web", system_python(number), record={"row": {"id": "1"}, "python": {"bundled": False}})
    assert choose(host, None, tmp_path).bundled is is_replaced


@pytest.mark.parametrize("source", ["system", "file"])
def test_requested_python_that_is_too_old_is_refused_with_the_command_to_use(
    tmp_path: Path, source: str
) -> None:
    file = tmp_path / "python.tar.gz"
    file.write_bytes(archive_of(python_files("3.14.1")))
    with pytest.raises(HostError) as caught:
        choose(
            inspected("web", system_python("3.14.1")), "system" if source == "system" else str(file), tmp_path
        )
    assert str(caught.value).endswith(
        "has Python 3.14.1, and the agent needs Python 3.15; to bring that, run `qd deploy web --read-only`"
    )


def test_failed_download_does_not_fall_back_to_an_old_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", str(tmp_path / "missing.json"))
    python = {"number": "3.13.9", "path": "/code/python/3.13.9-a/bin/python3", "bundled": True}
    facts = system_python("3.11.2") | {"pythons": {"system": ["3.13.9-a"], "user": ["3.13.9-a"]}}
    host = inspected("web", facts, record={"python": python})
    assert host.installed_bundled_python()
    with pytest.raises(LocalError, match=r"missing\.json"):
        choose(host, None, tmp_path)


@pytest.mark.parametrize(
    ("line", "variable", "command"),
    [
        ("deploy web --python system --read-only", "", "qd deploy web --read-only"),
        ("deploy --python=old.tar.gz web", "", "qd deploy web"),
        ("deploy web", "system", "env -u QD_DEPLOY_PYTHON qd deploy web"),
    ],
)
def test_suggested_command_keeps_all_other_options(
    monkeypatch: pytest.MonkeyPatch, line: str, variable: str, command: str
) -> None:
    monkeypatch.setattr("sys.argv", ["/usr/bin/qd", *line.split()])
    monkeypatch.setenv("QD_DEPLOY_PYTHON", variable)
    assert _without_python_option() == command


def test_named_python_may_be_in_the_home_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    host = inspected("web", {})
    with pytest.raises(LocalError) as caught:
        asyncio.run(python_choice.Planner("~/missing", None, Mock(), print).plan(planned(host)))
    assert str(caught.value).startswith(f"{tmp_path}/missing: ") and host.task.step == "pack"


def test_host_without_room_fails_at_the_copy_step(monkeypatch: pytest.MonkeyPatch) -> None:
    bundle_for = Mock()
    monkeypatch.setattr(python_choice, "bundle_for", bundle_for)
    monkeypatch.setattr(python_choice.PlannedHost, "copy_problem", lambda plan: "full")
    host = inspected("web", {})
    with pytest.raises(HostError, match="full"):
        asyncio.run(python_choice.Planner("system", None, Mock(), print).plan(planned(host)))
    assert host.task.step == "copy"
    bundle_for.return_value.on_python.assert_called_once_with(
        ""
    )  # a system Python doesn't enter the version's hash
