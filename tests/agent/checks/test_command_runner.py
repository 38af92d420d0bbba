"""Runs real programs and Debian's monitoring plug-ins as command checks."""

import asyncio
import os
import pwd
import subprocess
import sys
from pathlib import Path

import pytest

from agent.checks import command_runner
from agent.checks.command_runner import CommandRunner
from agent.checks.own_commands import Outcome
from agent.spec.spec_file import CheckSpec
from agent.system.processes.process_id import is_any_group_running
from tests.needs import PLUGINS, needs
from tests.waiting import async_wait_until, wait_until

pytestmark = pytest.mark.real_time

OWN_USER = pwd.getpwuid(os.geteuid()).pw_name


def spec(*command: str, user: str | None = OWN_USER, timeout: str = "2m") -> CheckSpec:
    return CheckSpec(name="test", command=list(command), user=user, timeout=timeout)


def run(*command: str, user: str | None = OWN_USER, timeout: str = "2m") -> Outcome:
    return asyncio.run(CommandRunner().run(spec(*command, user=user, timeout=timeout)))


@pytest.mark.parametrize(
    ("script", "state", "detail"),
    [
        ("echo 'OK - 3 | n=3'; echo more", "up", "OK - 3"),
        ("echo noise >&2; echo high; exit 1", "warning", "high"),
        ("echo broken >&2; exit 2", "down", "broken"),
        ("exit 3", "unknown", "exit status 3"),
        ("echo odd; exit 4", "down", "exit status 4: odd"),
        ("kill -9 $$", "down", "killed by SIGKILL"),
        (r"printf '\033[31mpassword=hunter2\r\n'", "up", "password=•••"),
        ("echo first; head -c 5000000 /dev/zero", "up", "first"),
        ("cat; echo no input", "up", "no input"),
    ],
)
def test_exit_status_and_first_line_give_the_outcome(script: str, state: str, detail: str) -> None:
    assert run("sh", "-c", script)[:2] == (state, detail)


@pytest.mark.parametrize(
    ("script", "state", "detail"),
    [
        (r"printf 'Traceback\n  line 1\nTypeError: a | b\n\n' >&2; exit 1", "unknown", "TypeError: a | b"),
        ("echo; seq 5000 >&2; echo password=hunter2 >&2; exit 1", "unknown", "password=•••"),
        ("echo first >&2; printf %09000d 1 >&2; exit 1", "unknown", "first"),
        (
            r"echo hi; printf 'Traceback (most recent call last):\nOSError\n' >&2; exit 1",
            "unknown",
            "OSError",
        ),
        ("echo '| n=3'; echo noise >&2; exit 1", "warning", "noise"),
        ("exit 1", "warning", "exit status 1"),
    ],
)
def test_exit_1_is_unknown_if_the_script_has_crashed(script: str, state: str, detail: str) -> None:
    assert run("sh", "-c", script)[:2] == (state, detail)


def test_binary_output_is_short_and_printable() -> None:
    detail = run("sh", "-c", r"printf 'a\377\000'; printf %09000d 1").detail
    assert detail.isprintable() and len(detail) == 200


def test_command_gets_no_shell_and_no_variables_of_the_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QD_MARK", "1")
    assert run("echo", "$HOME; *").detail == "$HOME; *"
    assert run("printenv", "QD_MARK").detail == "exit status 1"


def test_command_that_cannot_start_is_down() -> None:
    assert run("/missing")[:2] == ("down", "can't start /missing: No such file or directory")
    assert "user qd-missing doesn't exist" in run("true", user="qd-missing").detail


def test_default_user_is_nobody_only_for_root() -> None:
    outcome = run("sh", "-c", "id -un >/dev/stdout", user=None)
    assert outcome.detail == ("nobody" if os.geteuid() == 0 else OWN_USER)


def test_ordinary_agent_refuses_another_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 12345)
    assert "only a root agent" in run("true", user="root").detail


def test_endless_output_ends_with_the_timeout() -> None:
    outcome = run("yes", timeout="200ms")
    assert outcome.state == "down" and outcome.detail.startswith("timed out after 200ms")


def test_background_child_neither_delays_nor_outlives_the_run() -> None:
    group = int(run("sh", "-c", "sleep 600 & echo $$").detail)
    wait_until(lambda: not is_any_group_running([group]), "the group has ended")


def test_child_in_a_new_session_does_not_outlive_the_run() -> None:
    group = int(run("sh", "-c", "echo $(setsid sh -c 'sleep 600 >&2 & echo $$')").detail)
    wait_until(lambda: not is_any_group_running([group]), "the new session has ended")


@pytest.mark.parametrize("prefix", ["", "setsid", "env -i setsid"])
def test_cancellation_kills_the_children(tmp_path: Path, prefix: str) -> None:
    file = tmp_path / "pid"
    file.touch()
    child = f"sleep 600 & cut -d ' ' -f 5 /proc/self/stat >{file}; wait"
    check = spec("sh", "-c", f"trap '' TERM; {prefix} sh -c \"{child}\" & wait")

    async def start_and_cancel() -> None:
        task = asyncio.create_task(CommandRunner().run(check))
        group = int(await async_wait_until(file.read_text, "the command has started"))
        task.cancel()
        await async_wait_until(lambda: not is_any_group_running([group]), "the group has ended")

    asyncio.run(start_and_cancel())


def test_timeout_kills_children_outside_the_group_but_no_other_run() -> None:
    script = "setsid sleep 600 & a=$!; env -i timeout 600 sleep 600 & echo $a $!; wait"

    async def run_both() -> None:
        other = asyncio.create_task(CommandRunner().run(spec("sleep", "600")))
        outcome = await CommandRunner().run(spec("sh", "-c", script, timeout="1s"))
        groups = [int(word) for word in outcome.detail.split()[-2:]]
        await async_wait_until(lambda: not is_any_group_running(groups), "the children have ended")
        assert not other.done()

    asyncio.run(run_both())


def test_command_dies_with_its_agent() -> None:
    script = """
import os
from tests.agent.checks.test_command_runner import command_runner, run
async def crash(child, timeout_s):
    print(child.pid, flush=True)
    os._exit(0)
command_runner._wait_for_end = crash
run("sleep", "600")
"""
    group = int(subprocess.check_output([sys.executable, "-c", script], cwd=Path(__file__).parents[3]))
    wait_until(lambda: not is_any_group_running([group]), "the group has ended")


def test_unkillable_run_blocks_the_next_until_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    runner = CommandRunner()
    monkeypatch.setattr(command_runner, "KILL_WAITS_S", (0,))
    monkeypatch.setattr(command_runner, "is_running", lambda process: True)
    asyncio.run(runner.run(spec("sleep", "600", timeout="100ms")))
    assert "can't be killed" in asyncio.run(runner.run(spec("true"))).detail
    monkeypatch.setattr(command_runner, "is_running", lambda process: False)
    assert asyncio.run(runner.run(spec("true"))).state == "up"


@needs(f"{PLUGINS}/check_dummy")
@pytest.mark.parametrize(
    ("command", "state", "text"),
    [
        ("check_dummy 1 slow", "warning", "WARNING: slow"),
        ("check_load -w 9000 -c 9999", "up", "OK"),
        ("check_disk -w 100% -c 100% -p /", "down", "DISK CRITICAL"),
        ("check_log -F /missing -O /missing.old -q x", "unknown", "does not exist"),
    ],
)
def test_debian_plugin_runs_unchanged(command: str, state: str, text: str) -> None:
    outcome = run(*f"{PLUGINS}/{command}".split(), user=None)
    assert outcome.state == state and text in outcome.detail and "|" not in outcome.detail
