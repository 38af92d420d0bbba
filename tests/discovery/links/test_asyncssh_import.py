"""Tests the import of asyncssh, in a process of its own."""

import subprocess
import sys
from pathlib import Path

import pytest

PRINT_PATH = "import os, discovery.links; print(os.environ.get('PATH'))"


@pytest.mark.parametrize("has_path", [True, False])
def test_import_runs_no_compiler_keeps_the_path_and_prints_no_warning(tmp_path: Path, has_path: bool) -> None:
    for name in ("gcc", "ld"):
        (tmp_path / name).write_text(f"#!/bin/sh\n: >{tmp_path}/ran\n")
        (tmp_path / name).chmod(0o755)
    env = {"PATH": str(tmp_path)} if has_path else {}

    done = subprocess.run([sys.executable, "-c", PRINT_PATH], env=env, capture_output=True, text=True)

    assert (done.returncode, done.stdout, done.stderr) == (0, f"{env.get('PATH')}\n", "")
    assert not (tmp_path / "ran").exists()
