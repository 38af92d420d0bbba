"""Tests the files and commands that keep an agent running."""

import signal
import subprocess
from pathlib import Path
from unittest.mock import Mock, call

import pytest

from tests.tui.deploy.fake_host import write
from tui.deploy.installer import agent_service
from tui.deploy.installer.agent_service import (
    GUARD,
    HOST_DROP_IN,
    UNIT,
    Loop,
    Systemd,
    run_command,
    unit_setting,
    write_atomically,
)


@pytest.fixture(autouse=True)
def run(monkeypatch: pytest.MonkeyPatch) -> Mock:
    mock = Mock(return_value=subprocess.CompletedProcess([], 0, b"", b""))
    monkeypatch.setattr(subprocess, "run", mock)
    monkeypatch.setattr("os.fsync", lambda _: None)
    return mock


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (FileNotFoundError("missing"), "missing"),
        (subprocess.TimeoutExpired("tool", 30), "timed out after 30 seconds"),
    ],
)
def test_missing_or_hanging_program_fails(run: Mock, error: Exception, reason: str) -> None:
    run.side_effect = error
    result = run_command(["tool"])
    assert (result.returncode, result.stdout, result.stderr) == (127, "", f"tool: {reason}")
    run.assert_called_once_with(["tool"], input=b"", capture_output=True, timeout=30)


def test_file_is_synced_before_the_rename_and_keeps_its_mode(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = write(tmp_path / "file", "old")
    file.chmod(0o700)
    synced: list[str] = []
    monkeypatch.setattr(
        "os.fsync", lambda _: synced.extend(map(Path.read_text, sorted(tmp_path.glob("file*"))))
    )
    write_atomically(file, "new")
    assert synced == ["old", "new"]
    assert (file.read_text(), file.stat().st_mode & 0o777) == ("new", 0o700)


def test_systemd_is_reloaded_only_after_a_change(tmp_path: Path, run: Mock) -> None:
    service = Systemd(tmp_path, user=True)
    for text, reloads in [("a", 2), ("a", 2), ("b", 4)]:
        service.install(text)
        service.restrict_to_host(["", text])
        assert run.call_count == reloads
    assert (tmp_path / HOST_DROP_IN).read_text() == "[Unit]\nConditionHost=|b\n"


def test_stop_allows_for_the_grace_period_of_daemons(tmp_path: Path, run: Mock) -> None:
    Systemd(tmp_path, user=False).stop()
    assert run.call_args.kwargs["timeout"] == 75


@pytest.mark.parametrize(("user", "target"), [(True, "default"), (False, "multi-user")])
def test_boot_rollback_is_escaped_enabled_and_removed(tmp_path: Path, user: bool, target: str) -> None:
    service = Systemd(tmp_path, user)
    for version in ("1", "2"):
        service.set_boot_rollback(version, Path('/a\\"%$'))
    link = tmp_path / f"{target}.target.wants" / GUARD
    assert {f"Before={UNIT}", "Type=oneshot", r'ExecStart=/bin/ln -sfn versions/2 "/a\\\"%%$$"'} <= set(
        link.read_text().splitlines()
    )
    (tmp_path / GUARD).unlink()
    service.remove()
    assert not link.is_symlink()


@pytest.mark.parametrize("user", [False, True])
def test_log_comes_from_the_journal_of_the_service(tmp_path: Path, run: Mock, user: bool) -> None:
    service = Systemd(tmp_path, user)
    service.last_lines()
    assert ("--user" in run.call_args.args[0]) == ("--user" in service.log_command) == user


def test_loop_returns_the_end_of_its_log(tmp_path: Path) -> None:
    assert Loop(tmp_path).last_lines() == []
    write(tmp_path / "agent.log", "old\n" + "new\n" * 40)
    assert Loop(tmp_path).last_lines() == ["new"] * 40


def test_loop_script_preserves_the_escapes_of_its_unit(tmp_path: Path) -> None:
    loop = Loop(tmp_path)
    loop.install("Environment=A=%%%% B=$$\nExecStart=/$$/agent $$$$\nRestartSec=3\n")
    settings = [unit_setting(loop.installed(), key) for key in ("Environment", "ExecStart", "RestartSec")]
    assert settings == [["A=%%", "B=$$"], ["/$$/agent", "$$"], ["3"]]


def test_loop_kills_only_its_own_processes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands = [
        ["python3", f"{tmp_path}/current/bin/qd-agent"],
        ["/bin/sh", f"{tmp_path}/keep"],
        ["vi", f"{tmp_path}/keep"],
        ["/bin/sh", "/other/keep"],
        ["python3", "/other/current/bin/qd-agent"],
    ]
    kill = Mock(side_effect=[ProcessLookupError, PermissionError])
    monkeypatch.setattr(agent_service, "os", Mock(kill=kill))
    monkeypatch.setattr(agent_service, "processes", lambda: enumerate(commands, 100))
    Loop(tmp_path).remove()
    assert kill.call_args_list == [call(101, signal.SIGKILL), call(100, signal.SIGKILL)]
