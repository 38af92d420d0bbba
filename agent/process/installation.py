"""Folder and version of the code that this process runs, and other copies of it on this host."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec

from agent.process.build_id import own_version
from agent.process.system.os_info import user_home
from agent.process.system.path_calls import ANSWER_LIMIT_S, announce_path, call_on_path, which
from agent.process.systemd_unit import CODE

USER_CODE = ".local/share/quarterdeck"
"""Where `qd deploy` puts the code of an ordinary user, below the home directory."""


class RunningCode(msgspec.Struct, frozen=True):
    """The code that this process runs."""

    folder: str
    version: str | None
    others: list[str]
    """Folders of other copies that are installed on this host."""


async def running_code(limit_s: float = ANSWER_LIMIT_S) -> RunningCode:
    """Returns the code of this process, and the copies that `qd deploy`, the PATH or Python's own folders lead to. The
    copies are left out if one of these places doesn't answer in time."""
    own = Path(__file__).resolve().parents[2]
    try:
        copies = await call_on_path(CODE, _copies, limit_s=limit_s)
    except OSError:
        copies = []
    return RunningCode(str(own), own_version(), [str(path) for path in copies if path != own])


def _copies() -> list[Path]:
    folders = [Path(entry) for entry in sys.path if entry]
    for environment in _environments():
        announce_path(environment)
        for packages in environment.glob("lib/python3*/site-packages"):
            folders += [packages, *_linked(packages)]
    found = (folder.resolve() for folder in folders if (folder / "discovery" / "lifecycle.py").is_file())
    return list(dict.fromkeys(found))


def _environments() -> Iterator[Path]:
    """Yields the Python environments in which the program may be installed."""
    yield Path(CODE, "current")
    yield user_home() / USER_CODE / "current"
    if command := which("qd"):
        yield Path(os.path.realpath(command)).parents[1]


def _linked(packages: Path) -> Iterator[Path]:
    """Yields the folders that the `.pth` files of a package folder add, as for an editable installation."""
    for file in packages.glob("*.pth"):
        for line in file.read_text(encoding="utf-8", errors="replace").splitlines():
            if line.startswith("/"):
                yield Path(line.strip())
