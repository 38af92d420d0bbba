"""Tests that a job under `qd heartbeat` runs as it would without."""

import os
import pty
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from agent.system.home.heartbeat_spool import last_lines

pytestmark = pytest.mark.real_time

ROOT = Path(__file__).parents[5]
WATCH = """
import os, sys
from tui.cli.commands.alerting.watched_job import WatchedJob, exit_like_job
os.environ["SSL_CERT_FILE"] = "from sitecustomize"
job = WatchedJob(sys.argv[2:])
status = job.wait()
with open(sys.argv[1], "wb") as file:
    file.write(job.tail())
exit_like_job(status)
"""
QD = "import sys; from tui.cli import main; sys.exit(main())"


def watched(tail: Path, *job: str, **how: Any) -> subprocess.Popen[bytes]:
    how = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | {"cwd": ROOT} | how
    return subprocess.Popen([sys.executable, "-S", "-c", WATCH, str(tail), *job], **how)


@pytest.fixture
def tail(tmp_path: Path) -> Path:
    return tmp_path / "tail"


def test_input_outputs_and_status_are_the_jobs(tail: Path) -> None:
    job, data = watched(tail, "sh", "-c", "cat; echo wrong >&2; exit 7"), bytes(range(256)) * 2000
    assert (*job.communicate(data, 60), job.returncode) == (data, b"wrong\n", 7)
    assert b"wrong\n" in tail.read_bytes() and 8192 - 256 < len(tail.read_bytes()) < 8192


def test_outputs_into_one_pipe_keep_their_order(tail: Path) -> None:
    job = watched(tail, "sh", "-c", "for n in 1 2 3 4; do echo o; echo e >&2; done", stderr=subprocess.STDOUT)
    assert job.communicate(b"", 60)[0] == tail.read_bytes() == b"o\ne\n" * 4


def test_environment_signals_and_descriptors_are_as_without(tail: Path) -> None:
    def as_nohup() -> None:
        signal.signal(signal.SIGHUP, signal.SIG_IGN)
        os.close(0)

    with (tail.parent / "lock").open("w") as lock:
        how = {"env": {"PATH": os.defpath}, "preexec_fn": as_nohup, "pass_fds": [lock.fileno()], "cwd": ROOT}
        for words in (["env"], ["grep", "^Sig[BI]", "/proc/self/status"], ["ls", "/proc/self/fd"]):
            assert watched(tail, *words, **how).communicate(b"", 60)[0] == subprocess.check_output(
                words, **how
            )


def test_signal_reaches_the_job_and_its_death_is_passed_back(tail: Path) -> None:
    script = "trap 'echo got' USR1; echo ready; while :; do sleep 0.05; done"
    with watched(tail, "sh", "-c", script) as job:
        assert job.stdout is not None and job.stdout.readline() == b"ready\n"
        job.send_signal(signal.SIGUSR1)
        assert job.stdout.readline() == b"got\n"
        job.terminate()
        assert job.wait(60) == -signal.SIGTERM


def test_job_goes_on_when_qd_is_killed(tail: Path) -> None:
    with watched(tail, "sh", "-c", "echo ready; read word; echo $word") as job:
        assert job.stdout is not None and job.stdout.readline() == b"ready\n"
        job.kill()
        job.wait(60)
        assert job.communicate(b"on\n", 60)[0] == b"on\n"


def test_program_that_the_job_leaves_behind_is_not_waited_for_and_keeps_its_output(tail: Path) -> None:
    with watched(tail, "sh", "-c", "exec 3<&0; (read word <&3; echo $word) & echo first") as job:
        assert job.wait(60) == 0 and tail.read_bytes() == b"first\n"
        assert job.communicate(b"later\n", 60)[0] == b"first\nlater\n"


def test_reader_that_leaves_ends_the_job(tail: Path) -> None:
    with watched(tail, "yes") as job:
        assert job.stdout is not None
        job.stdout.close()
        assert job.wait(60) == -signal.SIGPIPE


def test_terminal_stays_a_terminal(tail: Path) -> None:
    ours, theirs = pty.openpty()
    with open(ours, "rb", 0) as screen, open(theirs, "wb", 0):  # noqa: PTH123
        with watched(tail, "sh", "-c", "test -t 1 && echo yes", stdout=theirs) as job:
            assert job.wait(60) == 0 and tail.read_bytes() == b"yes\n"
        assert screen.readline() == b"yes\r\n"


@pytest.mark.parametrize(("mode", "status"), [(None, 127), (0o644, 126), (0o755, 5)])
def test_program_is_started_as_by_a_shell(mode: int | None, status: int, tail: Path) -> None:
    script = tail.with_name("script")
    if mode is not None:
        script.write_text("exit $1\n")
        script.chmod(mode)
    with watched(tail, str(script), "5") as job:
        assert job.wait(60) == status


@pytest.mark.parametrize(
    ("words", "before", "said"),
    [
        (["backup"], "", "no agent of this host was found"),
        (["backup", "--typo"], "", "--typo"),
        ([], "", "NAME"),
        (["backup"], "import sys; sys.modules['click'] = None; ", "not reported"),
    ],
)
def test_job_runs_whatever_is_wrong(words: list[str], before: str, said: str, tmp_path: Path) -> None:
    former_console = tmp_path / "state" / "lab" / "console"
    former_console.mkdir(parents=True)
    (former_console / "identity_ed25519").touch()
    argv = [sys.executable, "-c", before + QD, "heartbeat", "--home", str(tmp_path), *words]
    done = subprocess.run(
        [*argv, "--", "sh", "-c", "echo ran; exit 9"], capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stdout) == (9, "ran\n")
    assert said in done.stderr and done.stderr.count("\n") == 1


def test_last_lines_are_text() -> None:
    assert last_lines(b"a\r\n\n10%\r99%\r\ncaf\xe9") == ("a", "99%", "caf\\xe9")
    assert last_lines(b"x\n" * 99 + b"y" * 999) == ("x",) * 19 + ("y" * 999,)
