"""Tests of the command line's promises about errors: one line that says what to do, an exit status for each kind, and
an empty stdout."""

import json
import signal
import subprocess
from pathlib import Path

import pytest

from tests.fleet.cli_contract import ROW, assert_keys, assert_one_line_error
from tests.fleet.cli_contract import fleet as fleet
from tests.fleet.harness import BIN, Fleet

pytestmark = pytest.mark.fleet


@pytest.mark.parametrize(
    ("words", "status", "printed"),
    [
        (["frobnicate"], 2, "`qd "),
        (["evnts"], 2, "`qd events`"),
        (["kill"], 2, "NODE"),
        (["kill", "bee", "--via", "gate"], 2, "bee-1, bee-2"),
        (["kill", "nobody", "--json"], 2, "nobody"),
        (["kill", "bee-1", "--wait", "asleep"], 2, "gone"),
        (["kill", "bee-1", "--timeout", "soon"], 2, "30s"),
        (["kill", "bee-1", "--operator-key", "/nowhere"], 2, "/nowhere"),
        (["node", "nobody"], 2, "nobody"),
        (["node", "bee"], 2, "bee-1"),
        (["nodes", "--mesh", "nosuch", "--json"], 2, "nosuch"),
        (["nodes", "--mesh", "UPPER"], 2, "UPPER"),
        (["nodes", "--via", "nosuch"], 2, "nosuch"),
        (["nodes", "--via", "bee"], 2, "bee-1, bee-2"),
        (["nodes", "--bogus"], 2, "--bogus"),
        (["nodes", "extra"], 2, "extra"),
        (["events", "--mesh", "nosuch"], 2, "nosuch"),
        (["events", "--mesh", "nosuch", "--follow"], 2, "nosuch"),
        (["meshes", "--mesh", "nosuch"], 2, "nosuch"),
        (["doctor", "--mesh", "nosuch"], 2, "nosuch"),
        (["spawn", "--mesh", "nosuch"], 2, "nosuch"),
        (["view", "events @nosuch"], 2, "nosuch"),
        (["view", "fleet cpu>"], 2, "character"),
        (["init"], 2, "--mesh"),
        (["init", "--mesh", "-bad"], 2, "mesh"),
        (["agent"], 2, "--mesh"),
        (["agent", "--mesh", "nosuch"], 2, "qd init"),
        (["agent", "--mesh", "alpha", "--kind", "K!"], 2, "K!"),
        (["agent", "--mesh", "alpha", "--name", "Ünder"], 2, "Ünder"),
        (["agent", "--mesh", "alpha", "--port", "70000"], 2, "65535"),
        (["agent", "--mesh", "alpha", "--join", "nowhere"], 2, "HOST:PORT"),
        (["agent", "--mesh", "alpha", "--bogus"], 2, "--bogus"),
        (["console"], 2, "terminal"),
        (["fleet"], 2, "terminal"),
        (["state:dead"], 2, "terminal"),
        (["demo"], 2, "--headless"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_error_is_one_line_with_its_status_and_nothing_on_stdout(
    fleet: Fleet, words: list[str], status: int, printed: str
) -> None:
    flags = {} if words[0] in ("frobnicate", "evnts", "fleet", "state:dead", "demo") else {"home": fleet.home}
    if flags:
        done = fleet.qd(*words)
    else:
        argv = [BIN / "qd", *words]
        done = subprocess.run(
            argv,
            capture_output=True,
            text=True,
            stdin=subprocess.DEVNULL,
            env={**fleet.env, "QD_HOME": str(fleet.home)},
        )
    assert printed in assert_one_line_error(done, status)


def test_home_in_which_nothing_runs_is_status_three(fleet: Fleet, tmp_path: Path) -> None:
    assert fleet.qd("init", "--mesh", "alpha", home=tmp_path).returncode == 0
    for words in (["nodes", "--json"], ["events"], ["kill", "gate"], ["nodes", "--via", "alpha"]):
        assert_one_line_error(fleet.qd(*words, home=tmp_path), 3)


def test_run_file_of_a_process_that_is_gone_or_of_no_process_is_ignored(fleet: Fleet, tmp_path: Path) -> None:
    assert fleet.qd("init", "--mesh", "alpha", home=tmp_path).returncode == 0
    entry = json.loads((fleet.home / "run" / "alpha.gate.json").read_text())
    (tmp_path / "run" / "alpha.old.json").write_text(
        json.dumps({**entry, "name": "old", "start": entry["start"] - 60})
    )
    (tmp_path / "run" / "alpha.gone.json").write_text(json.dumps({**entry, "name": "gone", "pid": 2**22 - 1}))
    (tmp_path / "run" / "alpha.torn.json").write_text('{"pid": 1')
    assert "no agent runs" in assert_one_line_error(fleet.qd("nodes", home=tmp_path), 3)


def test_closed_output_pipe_ends_the_command_silently(fleet: Fleet) -> None:
    command = f"{BIN}/qd events --home {fleet.home} --follow | head -1"
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, env=fleet.env, timeout=60)
    assert done.stdout.count("\n") == 1 and done.stderr == ""


def test_interrupt_ends_a_watch_without_a_traceback(fleet: Fleet) -> None:
    argv = [BIN / "qd", "nodes", "--home", fleet.home, "--watch", "--json"]
    watching = subprocess.Popen(
        argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=fleet.env
    )
    assert watching.stdout is not None
    assert_keys(json.loads(watching.stdout.readline()), ROW)
    watching.send_signal(signal.SIGINT)
    _, err = watching.communicate(timeout=60)
    assert watching.returncode == 130 and "Traceback" not in err
