"""Moves a user's files from the one folder that earlier releases used on macOS to the documented folders."""

import os
import shutil
from itertools import count
from pathlib import Path

from agent.system.files.small_files import locked_folder, make_folder
from agent.system.home import Home
from discovery.errors import LocalError

OLD_FOLDER = "~/Library/Application Support/quarterdeck"
STATE_NAMES = frozenset({".packages", "console.log", "looked.at", "run", "spawned.json", "spec.drafts"})
CONFIG_FOLDERS = frozenset({"meshes", "specs", "contacts", "ssh_hosts", "visited"})


def move_mac_folder(home: Home) -> str:
    """Moves the user's files out of the old macOS folder, and returns a notice for the user, or "" if nothing was moved.

    Raises LocalError if a file can't be moved, and a later call continues. The old folder is replaced by a symlink,
    because settings, scripts and the previous release may still use that path.
    """
    old = Path(os.path.expanduser(OLD_FOLDER))  # noqa: PTH111 - Path.expanduser raises for a user without a home
    if home.root is not None or not os.path.isdir(old) or old.resolve() == home.config.resolve():  # noqa: PTH112
        return ""
    try:
        make_folder(home.config.parent)
        with locked_folder(old.parent):
            if old.resolve() == home.config.resolve():  # another command was faster
                return ""
            if old.is_symlink() and not home.config.exists():
                home.config.symlink_to(old.resolve())  # the user keeps the keys elsewhere on purpose
                return f"{home.config} is now a link to {old.resolve()}"
            set_aside = _move_entries(old, home)
            (old.unlink if old.is_symlink() else old.rmdir)()
            old.symlink_to(home.config)
    except OSError as error:
        raise LocalError(
            f"{old}: can't be moved to {home.config}: {error.strerror}; fix that, or pass --home"
        ) from error
    kept = f"; the files that they replaced are kept as {', '.join(map(str, set_aside))}" if set_aside else ""
    return f"moved your files from {old} to {home.config} and {home.state}{kept}"


def _move_entries(old: Path, home: Home) -> list[Path]:
    meshes = {path.name for folder in (old, home.config) for path in folder.glob("meshes/*")}
    set_aside = []
    for entry in sorted(old.iterdir()):
        is_node_state = entry.is_dir() and entry.name in meshes - CONFIG_FOLDERS
        folder = home.state if is_node_state or entry.name in STATE_NAMES else home.config
        make_folder(folder)
        set_aside += _merge(entry, folder / entry.name)
    make_folder(home.config)
    return set_aside


def _merge(source: Path, target: Path) -> list[Path]:
    """Moves a file or folder onto `target`, renaming any files that it replaces, and returns their new paths.

    The source takes precedence, because it was the copy in use.
    """
    set_aside = []
    if source.is_dir() and target.is_dir() and not source.is_symlink():
        for entry in sorted(source.iterdir()):
            set_aside += _merge(entry, target / entry.name)
        source.rmdir()
        return set_aside
    is_copy = source.is_file() and target.is_file() and source.read_bytes() == target.read_bytes()
    if is_copy and source.is_symlink():
        source.unlink()  # it may point to the target
        return []
    if os.path.lexists(target) and not is_copy:
        names = (target.with_name(f"{target.name}.replaced-{number}") for number in count(1))
        set_aside.append(target.rename(next(name for name in names if not os.path.lexists(name))))
    shutil.move(source, target)
    return set_aside
