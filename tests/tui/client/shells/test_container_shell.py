"""Runs the remote command of `qd ssh HOST/CONTAINER` in a real shell, whose PATH has only fake engines."""

import subprocess
from pathlib import Path

import pytest

from discovery.errors import Refused
from tui.client.shells.container_shell import exec_command, folder_command

ENGINE = 'printf "%s\\n" "${0##*/}" "$@"'
DENIED = "echo permission denied >&2; exit 1"


def run(folder: Path, command: str, **programs: str) -> subprocess.CompletedProcess[str]:
    (folder / "sh").symlink_to("/bin/sh")
    for name, script in {"id": "echo 1000", **programs}.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    return subprocess.run(
        ["/bin/sh", "-c", command], env={"PATH": str(folder)}, input="", capture_output=True, text=True
    )


def test_arguments_reach_the_reported_engine_unchanged(tmp_path: Path) -> None:
    argv = ["echo", "it's", "$(id); `id`", "a\\b!", "", "*"]
    done = run(tmp_path, exec_command("db", "podman", argv), docker=ENGINE, podman=ENGINE)
    assert done.stdout.splitlines() == ["podman", "exec", "-i", "db", *argv]


@pytest.mark.parametrize("name", ["My Logs", "it's $(id) `id`!", "-n", "a\\b"])
def test_shell_starts_in_the_folder_whatever_its_name(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir()
    done = run(tmp_path, f"SHELL={tmp_path}/shell {folder_command(str(tmp_path / name))}", shell="pwd")
    assert done.stdout == f"{tmp_path / name}\n"


def test_shell_still_starts_if_the_folder_is_closed(tmp_path: Path) -> None:
    done = run(tmp_path, f"SHELL={tmp_path}/shell {folder_command('/gone')}", shell="echo started")
    assert done.stdout == "started\n" and "/gone" in done.stderr


def test_command_line_runs_in_the_engine_that_has_the_container(tmp_path: Path) -> None:
    done = run(tmp_path, exec_command("db", None, ["ls | wc"]), docker="exit 1", podman=ENGINE)
    assert done.stdout.splitlines() == ["podman", "exec", "-i", "db", "sh", "-c", "ls | wc"]


def test_user_without_access_falls_back_to_sudo(tmp_path: Path) -> None:
    done = run(tmp_path, exec_command("db", "docker", ["ls"]), docker=DENIED, sudo=ENGINE)
    assert done.stdout.split() == ["sudo", "-n", "docker", "exec", "-i", "db", "ls"]


@pytest.mark.parametrize(
    ("programs", "reason"),
    [({"docker": DENIED, "sudo": "exit 1"}, "permission denied"), ({}, "no container engine")],
)
def test_failure_is_one_line_with_its_reason(tmp_path: Path, programs: dict[str, str], reason: str) -> None:
    done = run(tmp_path, exec_command("db"), **programs)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1 and reason in line and "USER@HOST/db" in line


@pytest.mark.parametrize("name", ["", "--help", "a b", "a;b", "a\n"])
def test_invalid_container_name_is_refused(name: str) -> None:
    with pytest.raises(Refused, match="not a container name"):
        exec_command(name)
