"""Tests of root's work in another user's folder. The user `nobody` stands in for the user of a read-only agent."""

import os
import pwd
import shutil
import subprocess
import sys
from pathlib import Path

import click
import pytest

from agent.mesh.admission.bootstrap import create_mesh
from agent.node.command import start
from agent.system.files import folder_owner
from agent.system.files.folder_owner import acting_as, agent_owner_of
from agent.system.home import Home, write_private
from tests.needs import need
from tui.cli.run_command import run_command


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    need(root=True)
    monkeypatch.setattr(folder_owner, "AGENT_USER", "nobody")
    folder = tmp_path / "home"
    folder.mkdir()
    shutil.chown(folder, "nobody")
    return folder


def test_link_to_roots_folder_gives_no_access(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / "config").symlink_to(tmp_path)
    monkeypatch.chdir(folder)

    with acting_as(agent_owner_of(folder / "config/file")):
        Path("own").touch()
        with pytest.raises(PermissionError):
            Path("config/file").touch()

    assert (folder / "own").owner() == "nobody"
    assert os.geteuid() == 0
    assert agent_owner_of(tmp_path) is None


def test_new_files_and_folders_belong_to_the_folders_owner(folder: Path) -> None:
    write_private(folder / "config/known_agents", b"")
    assert [path.owner() for path in folder.rglob("*")] == ["nobody", "nobody"]


def test_root_agent_refuses_the_folder(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert start({"home": str(folder)}) == 2
    assert "can't trust it" in capsys.readouterr().err


def test_process_that_became_the_owner_starts_no_program(folder: Path) -> None:
    script = (
        "import os; from agent.system.files.folder_owner import Account, become; "
        f"become({agent_owner_of(folder)}); print(0 in os.getresuid()); os.system('true')"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.stdout == "False\n"
    assert "starts no programs" in done.stderr


def test_operators_file_of_roots_new_mesh_stays_roots(folder: Path) -> None:
    home = Home.open(folder)
    write_private(home.config / "known_agents", b"")
    create_mesh(home, "lab")
    assert home.operators_file.owner() == "root"


def test_login_account_of_the_same_name_is_not_the_agents_user(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    person = pwd.struct_passwd((*pwd.getpwnam("nobody")[:-1], "/bin/bash"))
    monkeypatch.setattr(pwd, "getpwnam", lambda name: person)
    monkeypatch.setattr(folder_owner, "READ_ONLY_MARK", folder / "mark")
    assert agent_owner_of(folder) is None

    (folder / "mark").touch()
    assert agent_owner_of(folder) is not None


def test_denied_access_names_the_agents_user(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    spec = folder.with_name("spec.toml")
    spec.touch(0o600)
    with acting_as(agent_owner_of(folder)):
        run_command(click.Command("apply", callback=spec.read_text), [], "qd", "apply")
    assert "qd runs as the user" in capsys.readouterr().err
