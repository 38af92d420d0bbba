"""Tests of the command `qd` on a host: it is found, and one that was there before stays."""

import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.tui.deploy.fake_host import write
from tui.cli import split_heartbeat
from tui.deploy.installer import host_command
from tui.deploy.installer.host_command import (
    jobs_with_heartbeat,
    link_command,
    unlink_command,
    write_launcher,
)


def test_command_is_linked_unless_there_is_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_command, "SYSTEM_PATH", "")
    monkeypatch.setenv("PATH", str(tmp_path / "other"))
    code, folder = tmp_path / "code", tmp_path / "bin"
    program = code / "current" / "bin" / "qd"
    program.parent.mkdir(parents=True)
    for _ in range(2):
        link_command(code, folder)
        assert (folder / "qd").readlink() == program
        program.touch(0o755)
    unlink_command(code, folder)
    assert not (folder / "qd").is_symlink()
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "qd").touch(0o755)
    link_command(code, folder)
    assert not (folder / "qd").is_symlink()
    (folder / "qd").symlink_to(tmp_path / "other" / "qd")
    unlink_command(code, folder)
    assert (folder / "qd").is_symlink(), "it is not ours"


def test_launcher_runs_the_job_also_without_quarterdeck(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code, program = tmp_path / "my code", tmp_path / "my code" / "current" / "bin" / "qd"
    write_launcher(code, tmp_path)

    def launched(*words: str) -> tuple[int, str, int]:
        done = subprocess.run(
            [tmp_path / "qd", *words], input="in", capture_output=True, text=True, timeout=60
        )
        return done.returncode, done.stdout, len(done.stderr.splitlines())

    assert launched("heartbeat", "backup", "--", "sh", "-c", "cat; exit 7") == (7, "in", 1)
    assert launched("heartbeat", "backup") == (1, "", 1)
    program.parent.mkdir(parents=True)
    program.write_text('#!/bin/sh\necho "$@"; cat')
    program.chmod(0o755)
    assert launched("heartbeat", "backup", "--", "job") == (0, "heartbeat backup -- job\nin", 0)

    monkeypatch.setattr(host_command, "SYSTEM_PATH", "")
    monkeypatch.setenv("PATH", "")
    link_command(code, tmp_path)
    write_launcher(code, tmp_path)
    assert (tmp_path / "qd").readlink() == program, (
        "a new deploy replaces the launcher, which leaves others alone"
    )


@pytest.mark.parametrize(
    ("line", "job"),
    [
        ("backup echo -n a --via b -- c", "echo -n a --via b -- c"),
        ("--via n1 backup --mesh=lab echo --help", "echo --help"),
        ("backup --home h -- echo -- a", "echo -- a"),
        ("backup --typo echo -- echo a", "echo a"),
        ("-- echo a", "echo a"),
        ("backup --typo echo a", ""),
        ("backup --via", ""),
        ("backup --", ""),
    ],
)
def test_launcher_and_qd_find_the_same_job(line: str, job: str, tmp_path: Path) -> None:
    words = ["heartbeat", *line.split()]
    assert split_heartbeat(words)[1] == split_heartbeat(["--mesh", "lab", *words])[1] == job.split()
    assert split_heartbeat(["run", *words])[1] == []
    write_launcher(tmp_path / "gone", tmp_path)
    (tmp_path / "echo").write_text('#!/bin/sh\nprintf %s "echo $*"')
    (tmp_path / "echo").chmod(0o755)
    done = subprocess.run([tmp_path / "qd", *words], env={"PATH": tmp_path}, capture_output=True, timeout=60)
    assert (done.returncode, done.stdout.decode()) == (0 if job else 1, job)


def test_jobs_that_need_the_launcher_are_found(tmp_path: Path) -> None:
    (tmp_path / "etc" / "cron.d").mkdir(parents=True)
    (tmp_path / "etc" / "crontab").write_text("# 0 3 * * * root qd heartbeat old -- true\n")
    (tmp_path / "etc" / "cron.d" / "backup").write_bytes(
        b"#\xe9\n0 3 * * * root /usr/bin/qd heartbeat b -- true\n"
    )
    assert jobs_with_heartbeat(tmp_path, user=False) == [str(tmp_path / "etc" / "cron.d" / "backup")]


def test_jobs_are_found_in_each_place_of_the_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = "qd  heartbeat backup"
    monkeypatch.setattr(host_command, "run_command", lambda argv: Mock(stdout=job))
    places = [
        "etc/cron.daily/a",
        "etc/crontab",
        "etc/systemd/system/a.service",
        "var/spool/cron/a",
        "var/spool/cron/crontabs/a",
        ".config/systemd/user/a.service",
    ]
    *system, user = (str(write(tmp_path / place, job)) for place in places)
    write(tmp_path / "etc/cron.d/similar", "myqd heartbeat\nqd heartbeats")
    assert jobs_with_heartbeat(tmp_path, user=False) == system
    assert jobs_with_heartbeat(tmp_path, user=True) == [user, "your crontab"]


@pytest.mark.parametrize(
    ("before", "after"), [("code/gone", "code/current/bin/qd"), ("other/qd", "other/qd")]
)
def test_only_an_own_dangling_link_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: str, after: str
) -> None:
    monkeypatch.setattr(host_command, "SYSTEM_PATH", str(tmp_path / "cron"))
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "cron").mkdir()
    (tmp_path / "qd").symlink_to(tmp_path / before)
    for folder in (tmp_path, tmp_path / "cron"):
        write_launcher(tmp_path / "code", folder)
    link_command(tmp_path / "code", tmp_path)
    assert (tmp_path / "qd").readlink() == tmp_path / after


def test_launcher_is_rewritten_for_another_folder(tmp_path: Path) -> None:
    for code in ("old", "new"):
        write_launcher(tmp_path / code, tmp_path)
    assert "/new/current/bin/qd" in (tmp_path / "qd").read_text()
