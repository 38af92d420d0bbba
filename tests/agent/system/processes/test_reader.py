"""Readers in processes of their own."""

import asyncio
import os
import signal
import subprocess
import time
from pathlib import Path

import psutil
import pytest

from agent.system.processes.reader import Reader, ReaderFailed

pytestmark = pytest.mark.real_time


def act(what: str) -> list[str]:
    if what == "raise":
        raise ValueError("two\nlines")
    if what == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    if what == "scope":
        return [os.environ.get("SCOPE", "none")]
    if what == "hang":
        time.sleep(60)
    subprocess.run(["echo", "noise"], check=True)
    return [str(os.nice(0)), psutil.Process().ionice().ioclass.name, "é\n" * 100_000]


@pytest.fixture
def reader(monkeypatch, tmp_path):
    source = Path(__file__).read_text().partition("@pytest.fixture")[0].splitlines()
    light = [
        line
        for line in source
        if not line.startswith(("import asyncio", "import pytest", "from agent", "pytestmark"))
    ]
    (tmp_path / "some_reader.py").write_text("\n".join(light))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return Reader("some_reader:act", str, list[str])


def test_reader_at_idle_priority_returns_a_long_answer_whole(reader):
    assert asyncio.run(reader.run("answer", 120)) == ["19", "IOPRIO_CLASS_IDLE", "é\n" * 100_000]


@pytest.mark.parametrize(
    ("what", "limit_s", "cause", "text"),
    [
        ("raise", 120, "error", "ValueError: two lines"),
        ("die", 120, "killed", "the reader was killed by signal 9"),
        ("hang", 0.05, "timeout", "no response within 0.05 s"),
    ],
)
def test_reader_without_an_answer_gives_the_cause(reader, what, limit_s, cause, text):
    with pytest.raises(ReaderFailed) as failed:
        asyncio.run(reader.run(what, limit_s))
    assert (failed.value.cause, str(failed.value)) == (cause, text)


@pytest.mark.parametrize(
    ("scope", "wait_s", "ran_in"),
    [
        (["env", "SCOPE=own"], 120, "own"),
        (["false"], 120, "none"),
        (["/no/such/program"], 120, "none"),
        (["sh", "-c", "sleep 600"], 0.05, "none"),
    ],
)
def test_reader_runs_in_its_scope_or_else_without_one(reader, monkeypatch, scope, wait_s, ran_in):
    monkeypatch.setattr("agent.system.processes.reader.SCOPE_WAIT_S", wait_s)
    assert asyncio.run(reader.run("scope", 120, scope)) == [ran_in]
