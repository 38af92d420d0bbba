"""Tests the fallback from the agents' Python version, independently of the Python that runs the tests."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from discovery.errors import LocalError
from tests.tui.deploy.test_deploy import inspected, planned
from tui.deploy.bundle.python_archive import PythonArchive
from tui.deploy.bundle.python_builds import Build
from tui.deploy.plan import python_choice
from tui.deploy.ssh.ssh_login import HostError


@pytest.mark.parametrize(
    ("local", "missing", "number", "reason"),
    [
        (12, "", "3.13.1", ""),
        (13, "wheel", "3.13.1", ""),
        (12, "wheel", "3.12.1", "no wheel"),
        (12, "3.13.1", "3.12.1", "no download"),
        (12, "build", "3.12.1", "not in the list of builds"),
    ],
)
def test_local_version_is_the_fallback(
    monkeypatch: pytest.MonkeyPatch, local: int, missing: str, number: str, reason: str
) -> None:
    def fetch(build: Build, *_: object) -> PythonArchive:
        if build.number == missing:
            raise LocalError("no download")
        return PythonArchive(build.number, build.arch, build.libc, "a", Path())

    minors = (12, 14) if missing == "build" else (12, 13, 14)
    builds = [Build((3, minor, 1), "x86_64", "glibc", "", None, {}) for minor in minors]
    packages = Mock(side_effect=LocalError("no wheel") if missing == "wheel" else None)
    monkeypatch.setattr(python_choice, "sys", Mock(version_info=(3, local)))
    monkeypatch.setattr(python_choice, "list_builds", lambda: builds)
    monkeypatch.setattr(python_choice, "bundled_python", fetch)
    monkeypatch.setattr(python_choice, "packages_for", packages)
    messages: list[str] = []
    home = Mock()
    host = inspected("web", {})
    planner = python_choice.Planner(None, Path("wheels"), home, messages.append)
    assert asyncio.run(planner.choose(host)).number == number
    assert [message.rpartition(": ")[2] for message in messages] == ([reason] if reason else [])
    if not missing:
        packages.assert_called_once_with(host.platform((3, 13)), home, Path("wheels"))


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
    assert bundle_for.call_args.args[-1] == "", "a system Python doesn't enter the version's hash"
