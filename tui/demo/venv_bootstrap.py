"""Re-executes a script in this checkout's `.venv`, so that the script can be started with any Python.

This module must run on an old Python, and without third-party packages.
"""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path

NEEDED_PYTHON = (3, 15)
SETUP = "setup-demo"


def run_in_venv(script: str) -> None:
    """Re-executes `script` in `.venv` if the current Python is too old or lacks a dependency. Otherwise returns.

    Sets up `.venv` first if necessary, and exits with an error message if that fails.
    """
    is_too_old = sys.version_info < NEEDED_PYTHON
    if not is_too_old and not missing_packages():
        return

    root = Path(script).resolve().parent
    venv = root / ".venv"
    python = venv / "bin" / "python"
    is_in_venv = Path(sys.prefix).resolve() == venv.resolve()
    if is_in_venv or not python.exists():
        _set_up(root)
    if is_in_venv and not is_too_old:
        importlib.invalidate_caches()
        if missing_packages():
            sys.exit(f"qd: demo: {venv} lacks {missing_packages()[0]}; run `make clean {SETUP}` in {root}")
        return
    os.execv(python, [str(python), script, *sys.argv[1:]])


def missing_packages() -> list[str]:
    """Returns the names of the dependencies that aren't installed, without importing any of them."""
    from agent.system.install.build_id import DEPENDENCIES  # noqa: PLC0415 - an old Python can't parse it

    needed = [name for name in DEPENDENCIES if name != "dbus-fast" or sys.platform == "linux"]
    modules = {name: name.replace("-", "_") for name in needed} | {"pyyaml": "yaml"}
    return [name for name, module in modules.items() if importlib.util.find_spec(module) is None]


def _set_up(root: Path) -> None:
    """Has make set up `.venv`. Exits if that fails, after make or this function has printed the reason."""
    make = ["make", "--silent", "-C", str(root), SETUP]
    try:
        result = subprocess.run(make, stdin=subprocess.DEVNULL, stdout=sys.stderr, check=False)
    except OSError as error:
        sys.exit(f"qd: demo: make can't be run ({error.strerror}); install it")
    if result.returncode:
        sys.exit(1)
