"""Re-executes a script in this checkout's `.venv`, so that the script can be started with any Python.

This module must not import third-party packages, because they may not be installed yet.
"""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

from agent.system.install.build_id import DEPENDENCIES

FAILED = 1


def run_in_venv(script: str) -> None:
    """Re-executes `script` in `.venv` if the current Python lacks a dependency. Otherwise returns.

    Sets up `.venv` first if necessary, and exits with an error message if that fails.
    """
    if not missing_packages():
        return

    root = Path(script).resolve().parent
    venv = root / ".venv"
    python = venv / "bin" / "python"
    is_in_venv = Path(sys.prefix).resolve() == venv.resolve()
    if is_in_venv or not python.exists():
        sys.stderr.write(
            f"demo: {sys.executable} lacks {missing_packages()[0]}: setting up {venv} with `make setup`\n"
        )
        problem = _run_make_setup(root)
        importlib.invalidate_caches()
        if problem or (is_in_venv and missing_packages()) or not python.exists():
            sys.stderr.write(f"qd: demo: {problem or f'{venv} is incomplete'}; run `make setup` in {root}\n")
            sys.exit(FAILED)
        if is_in_venv:
            return

    sys.stderr.flush()
    os.execv(python, [str(python), script, *sys.argv[1:]])


def missing_packages() -> list[str]:
    """Returns the names of the dependencies that aren't installed, without importing any of them."""
    needed = [name for name in DEPENDENCIES if name != "dbus-fast" or sys.platform == "linux"]
    modules = {name: name.replace("-", "_") for name in needed} | {"pyyaml": "yaml"}
    return [name for name, module in modules.items() if importlib.util.find_spec(module) is None]


def _run_make_setup(root: Path) -> str:
    """Runs `make setup` with its output on stderr. Returns an error message, or an empty string on success."""
    try:
        result = subprocess.run(
            ["make", "--silent", "-C", str(root), "setup"], stdin=subprocess.DEVNULL, stdout=2, check=False
        )
    except OSError as error:
        return f"make can't be run ({error.strerror})"
    return f"`make setup` failed with exit {result.returncode}" if result.returncode else ""
