"""Tests as whom Compose runs, with real files, users and processes."""

import grp
import os
import pwd
import tempfile
from pathlib import Path

import pytest

from agent.images.running import RunningImage
from agent.images.update.compose_project import ComposeProject
from agent.images.update.engines import run_tool
from agent.images.update.file_owner import compose_user
from agent.images.update.plan import ComposeFiles, UpdateError
from tests.needs import need


@pytest.fixture
def tmp_path():
    """A folder that other users can enter, unlike that of pytest."""
    with tempfile.TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name)


@pytest.fixture
def files(tmp_path):
    need(root=True)
    (tmp_path / "socket").touch(0o600)
    for folder in ("shop", "links", "real"):
        (tmp_path / folder).mkdir(0o755)
    for name in ("real/compose.yaml", "shop/.env", "shop/extra.env"):
        (tmp_path / name).touch(0o644)
    (tmp_path / "links/compose.yaml").symlink_to("../real/compose.yaml")
    (tmp_path / "shop/compose.yaml").symlink_to("../links/compose.yaml")
    return ComposeFiles("shop", str(tmp_path / "shop"), ("compose.yaml",), ("extra.env",))


@pytest.mark.parametrize("name", ["shop", "shop/.env", "shop/extra.env", "links", "real/compose.yaml"])
def test_root_never_runs_compose_for_files_that_another_user_controls(tmp_path, files, name):
    socket = str(tmp_path / "socket")
    nobody = pwd.getpwnam("nobody")
    assert compose_user(files, socket) == 0
    os.chown(tmp_path / name, nobody.pw_uid, 0)
    with pytest.raises(UpdateError, match="nobody, who may not use Docker"):
        compose_user(files, socket)
    os.chown(socket, 0, nobody.pw_gid)
    (tmp_path / "socket").chmod(0o660)
    assert compose_user(files, socket) == nobody.pw_uid
    (tmp_path / name).chmod(0o777)
    with pytest.raises(UpdateError, match="other users can change"):
        compose_user(files, socket)


def test_root_runs_compose_for_an_owner_who_needs_sudo(tmp_path, files, monkeypatch):
    socket = tmp_path / "socket"
    owner = pwd.getpwnam("daemon")
    monkeypatch.setattr("agent.images.update.file_owner._SUDO_GROUPS", ("daemon",))
    os.chown(tmp_path / "shop", owner.pw_uid, owner.pw_gid)
    (tmp_path / "shop").chmod(0o775)
    assert compose_user(files, str(socket)) == 0
    os.chown(socket, owner.pw_uid, 0)
    assert compose_user(files, str(socket)) == owner.pw_uid
    (tmp_path / "shop/.env").chmod(0o600)
    assert compose_user(files, str(socket)) == 0

    monkeypatch.setattr(grp, "getgrgid", lambda gid: grp.struct_group(("daemon", "x", gid, ["nobody"])))
    with pytest.raises(UpdateError, match="other users can change"):
        compose_user(files, str(socket))


def test_project_whose_files_are_elsewhere_is_held_back(tmp_path, files):
    (tmp_path / "real/compose.yaml").unlink()
    with pytest.raises(UpdateError, match="is not on this host"):
        compose_user(files, str(tmp_path / "socket"))


def test_program_of_another_user_gets_neither_rights_nor_variables(monkeypatch):
    need(root=True)
    monkeypatch.setenv("DOCKER_CONFIG", "/private")
    nobody = pwd.getpwnam("nobody")
    output = run_tool(["/bin/sh", "-c", "id -u; id -G; echo $HOME $DOCKER_CONFIG"], nobody.pw_uid)
    assert output.decode().split() == [str(nobody.pw_uid), str(nobody.pw_gid), nobody.pw_dir]


def test_error_of_compose_config_is_not_quoted(tmp_path, files, monkeypatch):
    def fail(*arguments, **options):
        raise UpdateError("line 1: unterminated quoted value 'hunter2")

    monkeypatch.setattr("agent.images.update.compose_project.run_engine", fail)
    member = RunningImage(
        socket=str(tmp_path / "socket"), is_podman=False, name="app", image="app", image_id="1"
    )
    with pytest.raises(UpdateError, match=r"^`docker compose config` fails in \S+$"):
        ComposeProject(files, member)._read_config("config")
