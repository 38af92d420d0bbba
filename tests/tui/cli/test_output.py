"""Tests of `qd`'s output on terminals and in files that are not UTF-8."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.tui.fake_agent import CannedAgent, home_with_meshes, row

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["latin-1", "ascii"])
def test_non_utf8_output_replaces_symbols_and_json_stays_complete(tmp_path: Path, encoding: str) -> None:
    home = home_with_meshes(tmp_path / "home")
    env = {k: v for k, v in os.environ.items() if not k.startswith("QD_")}

    def qd(*words: str) -> bytes:
        done = subprocess.run(
            [sys.executable, "-m", "tui.cli", *words],
            cwd=ROOT,
            env={**env, "PYTHONIOENCODING": encoding},
            capture_output=True,
            timeout=60,
        )
        assert (done.returncode, done.stderr) == (0, b"")
        return done.stdout

    with CannedAgent(home, "alpha.gateway.aaaaaa") as agent:
        agent.rows.append(row("web", "b1" * 8, tags={"owner": "Büro 漢"}))
        assert b"web" in qd("nodes", "--home", str(home.root))
        reported = json.loads(qd("nodes", "--json", "--home", str(home.root)).decode("utf-8"))
    assert reported[1]["tags"] == {"owner": "Büro 漢"}
    assert b"Usage: qd agent" in qd("agent", "--help")


@pytest.mark.slow
def test_op_without_a_terminal_reads_no_answer_and_says_that_it_asked_nobody(tmp_path: Path) -> None:
    home = home_with_meshes(tmp_path / "home")
    env = {k: v for k, v in os.environ.items() if not k.startswith("QD_")}
    with CannedAgent(home, "alpha.gateway.aaaaaa") as agent:
        words = ["restart-daemons", "alpha.gateway.aaaaaa", "--home", str(home.root)]
        for more, printed in (([], 1), (["--yes"], 0), (["--json"], 0)):
            done = subprocess.run(
                [sys.executable, "-m", "tui.cli", *words, *more],
                cwd=ROOT,
                env=env,
                input="n\n",
                capture_output=True,
                text=True,
                timeout=60,
            )
            assert (
                done.returncode == 0
                and done.stderr.count("no terminal: continued without confirmation") == printed
            )
        assert len(agent.ops) == 3
