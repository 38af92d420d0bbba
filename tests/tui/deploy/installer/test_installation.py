"""Tests how a deploy reads the state of the agent on its host."""

import fcntl
import json
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from tests.tui.deploy.fake_host import write
from tui.deploy.installer import installation
from tui.deploy.installer.host_order import InstallError
from tui.deploy.installer.installation import Installation


def test_row_is_not_asked_for_before_the_agent_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a local agent `qd` would try the other hosts, and each would report a refused login."""
    folder = str(tmp_path)
    order: Any = {"code": folder, "home": folder, "folder": folder, "units": "", "user": ""}
    record: Any = {"mesh": "lab", "name": "web-1"}
    own = {"id": "1", "name": "web-1", "source": "self", "state": "alive"}
    here = Installation(order)
    here.current.symlink_to("0.4.0")
    monkeypatch.setattr(here, "qd", lambda *words: pytest.fail("qd was run"))
    assert here.row(record) is None

    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "lab.web-1.json").write_text(json.dumps({"pid": os.getpid()}))
    monkeypatch.setattr(here, "qd", lambda *words: SimpleNamespace(stdout=json.dumps([own])))
    assert (row := here.row(record)) is not None and row["state"] == "alive"


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Mock:
    mock = Mock(return_value=SimpleNamespace(stdout=""))
    monkeypatch.setattr(installation, "run_command", mock)
    return mock


@pytest.fixture
def install(tmp_path: Path, run: Mock) -> Any:
    order: Any = dict.fromkeys(("code", "home", "folder", "units"), str(tmp_path))
    return Installation(order | {"user": True, "version": "new"})


def test_row_counts_only_running_peers(install: Any, run: Mock) -> None:
    own = {
        "id": "1",
        "state": "alive",
        "addr": "a",
        "build": "b",
        "fresh": False,
        "tags": {},
        "max_role": "view",
        "read_only": True,
    }
    peers = [
        {"id": state, "name": state, "state": state}
        for state in ("alive", "degraded", "draining", "suspect", "dead")
    ]
    record = {"mesh": "lab", "name": "web"}
    write(install.home / "run/a.json", json.dumps({"pid": os.getpid(), "pub": "key", "addr": "here"}))
    run.return_value.stdout = json.dumps([*peers, own | {"name": "web", "source": "self"}])
    assert install.row(record) is None
    install.switch_to("old")
    assert install.row(record) == own | {"others": 3, "pub": "key", "local": "here"}
    assert "nodes --json --mesh lab --via web" in " ".join(run.call_args.args[0])
    for junk in ("", "[]", "null", "[{}]"):
        run.return_value.stdout = junk
        assert install.row(record) is None


def test_interpreter_falls_back_to_the_new_version_and_the_path(install: Any, run: Mock) -> None:
    (install.code / "current.new").symlink_to("interrupted")
    install.switch_to("old")
    install.python("old", "module")
    assert run.call_args.args[0] == ["python3", "-B", "-P", "-m", "module"]
    for version, folder in [("new", "versions/new"), ("old", "current")]:
        write(install.code / f"versions/{version}/bin/python3")
        for requested in ("old", None):
            install.python(requested, "module")
            assert run.call_args.args[0][0] == f"{install.code}/{folder}/bin/python3"


@pytest.mark.parametrize(
    ("link", "own_program", "is_foreign"),
    [
        ("versions/1", False, False),
        ("releases/1", True, True),
        ("folder", True, True),
        ("", True, False),
        ("", False, True),
    ],
)
def test_unit_without_a_record_is_recognized_by_its_layout(
    install: Any, link: str, own_program: bool, is_foreign: bool
) -> None:
    folder = install.current if own_program else "/usr"
    write(install.service.unit, f"ExecStart={folder}/bin/qd-agent --mesh lab --name web")
    if link == "folder":
        install.current.mkdir()
    elif link:
        install.current.symlink_to(link)
    assert install.has_foreign_unit() == (install.record() is None) == is_foreign
    install.record_file.touch()
    assert not install.has_foreign_unit()


@pytest.mark.parametrize("bundled", [False, True])
def test_recovered_record_has_tags_and_a_python_that_runs(install: Any, run: Mock, bundled: bool) -> None:
    python = f"{install.code}/python/python3" if bundled else "/other/python3"
    (install.code / "versions/1/bin").mkdir(parents=True)
    install.switch_to("1")
    (install.current / "bin/python3").symlink_to(python)
    for incomplete in ("--mesh lab", "--name web"):
        write(install.service.unit, f"ExecStart=agent {incomplete}")
        assert install.record() is None
    write(install.service.unit, "ExecStart=agent --mesh lab --name web --tag a=b=c --tag d=e")
    assert install.record()["tags"] == {"a": "b=c", "d": "e"}
    assert install.record()["python"] == {} and not install.has_run()
    run.return_value.stdout = "Python 3.15.1\n"
    assert install.record()["python"] == {"path": python, "number": "3.15.1", "bundled": bundled}


@pytest.mark.parametrize("open_here", [[True, False], [False, True]])
def test_local_agent_may_stop_or_start_during_the_owner_check(
    install: Any, monkeypatch: pytest.MonkeyPatch, open_here: list[bool]
) -> None:
    with write(install.home / "state/lab/web/lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        monkeypatch.setattr(installation, "_is_open_here", Mock(side_effect=[False, False, *open_here]))
        with pytest.raises(InstallError, match="where node web runs"):
            install.check_home_owner()
        install.check_home_owner()


def test_clone_with_the_same_machine_id_does_not_own_the_home(
    install: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(installation, "this_host", lambda: {"machine_id": "a", "hostname": "web"})
    write(install.code / "host.json", '{"machine_id": "a", "hostname": "db"}')
    with pytest.raises(InstallError, match="belongs to db"):
        install.check_home_owner()
    install.order["user"] = False
    install.check_home_owner()


def test_last_logged_error_may_be_an_exception(install: Any) -> None:
    install.service.last_lines = lambda: ["qd: earlier", " OSError: full ", "Stopped."]
    assert install.last_logged_error() == ": OSError: full"
