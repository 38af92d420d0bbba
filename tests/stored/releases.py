"""The released versions, and their code from this repository's history."""

import compileall
import fcntl
import io
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.fleet.preloaded import AS_MODULE, RELEASES
from tests.fleet.stand_in_apt import NO_SOURCES
from tests.needs import need

COMMITS = {
    "0.1.0": "56eb9d7",
    "0.2.0": "2996f54",
    "0.3.0": "1c5a708",
    "0.4.0": "f7532ca",
    "0.5.0": "19ee47b",
    "0.6.0": "ef58695",
    "0.7.0": "14eb9ce",
    "0.8.0": "4b51f66",
}
LATEST_RELEASE = list(COMMITS)[-1]
ROOT = Path(__file__).parents[2]
CODE = ("agent", "tui", "discovery", "demo_fleet.py")


def is_since(version: str, first: str) -> bool:
    """Returns True if `version` is `first` or a later one."""
    return [int(part) for part in version.split(".")] >= [int(part) for part in first.split(".")]


def releases_since(first: str) -> list[str]:
    return [version for version in COMMITS if is_since(version, first)]


def code_of(version: str, folder: Path, *more: str) -> Path:
    """Writes the code of a released version and the files `more` into `folder`. Skips the test if the clone lacks the
    history. Only the latest release works with today's libraries."""
    need("git")
    shutil.copytree(_compiled_code(version), folder, dirs_exist_ok=True)
    if more:
        _extract(version, folder, more)
    return folder


def released_code() -> Path:
    """Returns the folder with the code of the latest release. All tests share it, so none may change it."""
    need("git")
    return _compiled_code(LATEST_RELEASE)


def _compiled_code(version: str) -> Path:
    """Returns the shared folder with a release's compiled code. Compiling takes longer than most tests."""
    folder = RELEASES / f"{COMMITS[version]}.{sys.implementation.cache_tag}"
    is_complete = folder.with_name(f"{folder.name}.complete")
    folder.mkdir(parents=True, exist_ok=True)
    with folder.with_name(f"{folder.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not is_complete.exists():
            _extract(version, folder, CODE)
            compileall.compile_dir(folder, quiet=2)
            is_complete.touch()
    return folder


def _extract(version: str, folder: Path, paths: Sequence[str]) -> None:
    words = ["git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT), "archive", COMMITS[version]]
    done = subprocess.run([*words, *paths], capture_output=True)
    if done.returncode != 0:
        pytest.skip(f"needs the history of the repository, for the code of {version}")
    with tarfile.open(fileobj=io.BytesIO(done.stdout)) as archive:
        archive.extractall(folder)


def argv(module: str, *words: str) -> list[str]:
    """Returns the command line that runs a module of the code on PYTHONPATH."""
    return [*AS_MODULE, module, *words]


def environment(code: Path, home: Path) -> dict[str, str]:
    """Returns the environment for programs of that code in that home, without the settings of the person who runs the
    tests."""
    # Without a folder for compiled files an agent writes no archive of its modules.
    dropped = ("QD_", "SSH_AUTH_SOCK", "PYTHONDONTWRITEBYTECODE")
    kept = {k: v for k, v in os.environ.items() if not k.startswith(dropped)}
    return kept | {
        "PYTHONPATH": str(code),
        "PYTHONWARNINGS": "ignore",
        "HOME": str(home),
        "LOGNAME": "ops1",
        "QD_HOME": str(home),
        "QD_NO_MDNS": "1",
        "NO_COLOR": "1",
        **NO_SOURCES,
    }
