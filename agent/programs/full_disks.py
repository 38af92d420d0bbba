"""Detects daemon crashes on a full disk, so that the daemon can restart as soon as there is free space."""

import logging
from functools import partial
from pathlib import Path

from agent.programs.reconciler.inputs import DiskFreed
from agent.programs.reconciler.state import EngineState
from agent.spec.spec_file import DaemonSpec
from agent.system.files.full_disk import FullDisk, is_full, mount_of, nearest_folder
from agent.system.files.mounts import on_local_disks
from agent.system.files.path_calls import announce_path, call_on_path
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)


def full_disk_among(folders: list[Path], *, test_write: bool = True) -> FullDisk | None:
    """Returns the first of these folders whose disk is full. Does blocking I/O."""
    for folder in folders:
        announce_path(folder)
        if is_full(folder, test_write=test_write):
            return FullDisk(folder, mount_of(folder))
    return None


async def find_full_disk(node_folder: Path, spec: DaemonSpec) -> FullDisk | None:
    """Returns a full disk that the daemon probably writes to, or None if there is none or a file system doesn't respond."""
    with log_and_ignore(logger, "checking for a full disk", OSError):
        return await call_on_path(
            f"a folder of {spec.name}", lambda: full_disk_among([*used_folders(spec), node_folder])
        )
    return None


def used_folders(spec: DaemonSpec) -> list[Path]:
    """Returns the folders that a daemon probably writes to, from its `cwd`, command and `env`. Does blocking I/O.

    Skips network file systems, whose server may be unreachable.
    """
    values = (spec.cwd or "", *spec.command, *spec.env.values())
    paths = [Path(value.rpartition("=")[2]) for value in values]
    folders = []
    for path in on_local_disks([path for path in paths if path.is_absolute()]):
        announce_path(path)
        folders.append(nearest_folder(path))
    return folders


def full_folders(state: EngineState) -> list[str]:
    """Returns the folders whose disks were full when a daemon crashed."""
    return sorted({daemon.backoff.full_disk for daemon in state.daemons.values()} - {""})


async def freed_disks(folders: list[str]) -> list[DiskFreed]:
    """Returns a `DiskFreed` event for each of these folders whose disk has free space again."""
    freed = []
    for folder in folders:
        with log_and_ignore(logger, "checking for free disk space", OSError):
            if not await call_on_path(folder, partial(is_full, Path(folder))):
                freed.append(DiskFreed(folder))
    return freed
