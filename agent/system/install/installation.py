"""Finds the running installation of Quarterdeck, and any other installations on this host."""

import logging
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec

import agent
from agent.system.files.path_calls import PATH_TIMEOUT_S, announce_path, call_on_path, which
from agent.system.install.build_id import own_version
from agent.system.install.systemd_unit import CODE
from agent.system.platform.os_info import user_home

logger = logging.getLogger(__name__)

USER_CODE = ".local/share/quarterdeck"
"""Where `qd deploy` puts the code of an ordinary user, below the home directory."""


class RunningCode(msgspec.Struct, frozen=True):
    """The location and version of the Quarterdeck installation that this process runs."""

    folder: str
    version: str | None
    others: list[str]
    """Folders of other copies that are installed on this host."""


async def running_code(timeout_s: float = PATH_TIMEOUT_S) -> RunningCode:
    """Describes this installation, and others found in the `qd deploy` folders, PATH and `sys.path`.

    The other installations are omitted if the search takes longer than `timeout_s`.
    """
    own_folder = Path(agent.__file__).resolve().parents[1]
    try:
        installations = await call_on_path(CODE, _find_installations, timeout_s=timeout_s)
    except OSError as error:
        logger.debug("searching for other installations failed: %s", type(error).__name__)
        installations = []
    return RunningCode(
        str(own_folder), own_version(), [str(path) for path in installations if path != own_folder]
    )


def _find_installations() -> list[Path]:
    folders = [Path(entry) for entry in sys.path if entry]
    for environment in _environments():
        announce_path(environment)
        for packages in environment.glob("lib/python3*/site-packages"):
            folders += [packages, *_pth_folders(packages)]
    installations = (
        folder.resolve() for folder in folders if (folder / "discovery" / "lifecycle.py").is_file()
    )
    return list(dict.fromkeys(installations))


def _environments() -> Iterator[Path]:
    """Yields the Python environments in which the program may be installed."""
    yield Path(CODE, "current")
    yield user_home() / USER_CODE / "current"
    command = which("qd")
    if command:
        yield Path(os.path.realpath(command)).parents[1]


def _pth_folders(packages: Path) -> Iterator[Path]:
    """Yields the folders that the `.pth` files of a package folder add, as for an editable installation."""
    for file in packages.glob("*.pth"):
        for line in file.read_text(encoding="utf-8", errors="replace").splitlines():
            if line.startswith("/"):
                yield Path(line.strip())
