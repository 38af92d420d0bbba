"""Sockets of container engines, and the sentence for each that can't be used."""

import os
import socket
from pathlib import Path

import pytest

from agent.host.services.containers import engine_sockets
from agent.host.services.containers.engine_sockets import access_denied_message, find_engines
from agent.host.services.systemd.systemd_dbus import runtime_folder


@pytest.mark.parametrize("configured", ["tcp://10.0.0.9:2375", "ssh://root@build", "build:2375"])
def test_engine_of_another_host_is_not_used_and_said(
    monkeypatch: pytest.MonkeyPatch, configured: str
) -> None:
    monkeypatch.setenv("DOCKER_HOST", configured)
    found, (gap,) = find_engines()
    note = gap.reason
    assert found == [] and note.startswith(f"DOCKER_HOST is {configured}: ") and "unix:///PATH" in note


@pytest.mark.parametrize("scheme", ["tcp://", "ssh://", "https://", ""])
@pytest.mark.parametrize("password", ["hunter2", "hun/ter@2"])
def test_password_in_docker_host_is_masked(
    monkeypatch: pytest.MonkeyPatch, scheme: str, password: str
) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"{scheme}ci:{password}@build.invalid:2376")
    found, (gap,) = find_engines()
    note = gap.reason
    assert found == []
    assert note.startswith(f"DOCKER_HOST is {scheme}ci:•••@build.invalid:2376: ")
    assert password not in note


def test_configured_socket_is_the_only_one(socket_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = socket_folder / "engine.sock"
    monkeypatch.setenv("DOCKER_HOST", f"unix://{path}")
    found, (gap,) = find_engines()
    note = gap.reason
    assert found == [] and "no such file" in note
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        assert find_engines() == ([path.resolve()], [])


@pytest.mark.parametrize(
    ("uid", "data", "docker", "command"),
    [
        (0, False, False, "systemctl enable --now podman.socket"),
        (0, False, True, None),
        (0, True, True, "systemctl enable --now podman.socket"),
        (1000, False, False, None),
        (1000, True, False, "systemctl --user enable --now podman.socket"),
    ],
)
def test_podman_without_socket_is_said_where_it_may_have_containers(
    socket_folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    uid: int,
    data: bool,
    docker: bool,
    command: str | None,
) -> None:
    place = socket_folder
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(place))
    monkeypatch.setenv("XDG_DATA_HOME", str(place))
    monkeypatch.setattr(engine_sockets, "DOCKER", (place / "docker.sock",) if docker else ())
    monkeypatch.setattr(engine_sockets, "PODMAN", place / "none")
    monkeypatch.setattr(engine_sockets, "PODMAN_DATA", place / "containers/storage/libpod")
    monkeypatch.setattr("shutil.which", lambda name: f"/usr/bin/{name}")
    monkeypatch.setattr("os.geteuid", lambda: uid)
    if data:
        (place / "containers/storage/libpod").mkdir(parents=True)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(place / ("docker.sock" if docker else "other.sock")))
        notes = [gap.reason for gap in find_engines().gaps]
    assert len(notes) == (command is not None) and all(f"`{command}`" in note for note in notes)


def test_closed_socket_names_group_that_opens_it(tmp_path: Path) -> None:
    path = tmp_path / "docker.sock"
    path.touch()
    path.chmod(0o600)
    assert "an agent that runs as root shows them" in access_denied_message(path)


def test_runtime_folder_of_another_login_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    assert runtime_folder() == tmp_path
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "closed"))  # as `su` leaves it
    assert runtime_folder() == Path(f"/run/user/{os.geteuid()}")


def test_containers_of_ordinary_users_are_named_to_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "54321/containers/vfs-containers/ab").mkdir(parents=True)
    (tmp_path / "54322/containers/vfs-containers").mkdir(parents=True)
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(engine_sockets, "USER_FOLDERS", tmp_path)
    assert find_engines().gaps[-1].reason.startswith("containers of user 54321 are not shown")
