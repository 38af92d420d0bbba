"""Tests of Ctrl+C while a command is still starting."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
INTERRUPT_AT_CLICK = """
import builtins, os, signal, sys
real = builtins.__import__
def importing(name, *rest, **more):
    if name == "click":
        builtins.__import__ = real
        os.kill(os.getpid(), signal.SIGINT)
    return real(name, *rest, **more)
builtins.__import__ = importing
import runpy
sys.argv = ["x", "--help"]
runpy.run_module({module!r}, run_name="__main__")
"""


@pytest.mark.parametrize("module", ["tui.cli", "agent.cli", "demo_fleet"])
@pytest.mark.slow_variants
def test_ctrl_c_while_loading_ends_silently(module: str) -> None:
    code = INTERRUPT_AT_CLICK.format(module=module)
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    assert (done.returncode, done.stdout, done.stderr) == (-signal.SIGINT, "", "")


def test_signal_handler_is_left_as_it_was_found() -> None:
    code = "import signal, tui.cli; tui.cli.main(['--version']);"
    code += "print(signal.getsignal(signal.SIGINT) is signal.default_int_handler)"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert done.stdout.endswith("\nTrue\n")
