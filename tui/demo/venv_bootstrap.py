"""Lets a script of this checkout start under any Python: runs it again under the checkout's own `.venv`.

Standard library only, as this runs before any other import.
"""

from __future__ import annotations

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

from agent.process.build_id import DEPENDENCIES

FAILED = 1


def run_in_venv(script: str) -> None:
    """Returns if this Python has the packages that `script` needs. Otherwise makes `.venv` if it is missing, and runs
    the script there.

    Exits with one line on stderr if that fails.
    """
    if not missing():
        return
    root = Path(script).resolve().parent
    venv = root / ".venv"
    python = venv / "bin" / "python"
    here = Path(sys.prefix).resolve() == venv.resolve()
    if here or not python.exists():
        sys.stderr.write(
            f"demo: {sys.executable} lacks {missing()[0]}: setting up {venv} with `make setup`\n"
        )
        why = set_up(root)
        importlib.invalidate_caches()
        if why or (here and missing()) or not python.exists():
            sys.stderr.write(f"qd: demo: {why or f'{venv} is incomplete'}; run `make setup` in {root}\n")
            sys.exit(FAILED)
        if here:
            return
    sys.stderr.flush()
    os.execv(python, [str(python), script, *sys.argv[1:]])


def missing() -> list[str]:
    """Returns the names of missing packages. Looks for textual and the others without importing them."""
    needed = [name for name in DEPENDENCIES if name != "dbus-fast" or sys.platform == "linux"]
    modules = {name: name.replace("-", "_") for name in needed} | {"pyyaml": "yaml"}
    return [name for name, module in modules.items() if importlib.util.find_spec(module) is None]


def set_up(root: Path) -> str:
    """Runs `make setup`, with its output on stderr. Returns why it failed, or nothing."""
    try:
        done = subprocess.run(
            ["make", "--silent", "-C", str(root), "setup"], stdin=subprocess.DEVNULL, stdout=2, check=False
        )
    except OSError as error:
        return f"make can't be run ({error.strerror})"
    return f"`make setup` failed with exit {done.returncode}" if done.returncode else ""
