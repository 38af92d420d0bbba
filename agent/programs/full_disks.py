"""Full disks as the cause of crashes: a daemon that crashed while its disk was full starts again once there is room."""

from __future__ import annotations

import contextlib
from functools import partial
from pathlib import Path

from agent.process.system.full_disk import FullDisk, is_full, mount_of, nearest_folder
from agent.process.system.mounts import on_local_disks
from agent.process.system.path_calls import announce_path, call_on_path
from agent.programs.reconciler.inputs import DiskFreed
from agent.programs.reconciler.state import EngineState
from agent.spec.spec_file import DaemonSpec


def full_disk_among(folders: list[Path], *, test_write: bool = True) -> FullDisk | None:
    """Returns the first of these folders whose disk is full. Blocks."""
    for folder in folders:
        announce_path(folder)
        if is_full(folder, test_write=test_write):
            return FullDisk(folder, mount_of(folder))
    return None


async def find_full_disk(node_folder: Path, spec: DaemonSpec) -> FullDisk | None:
    """Returns a full disk that a daemon probably writes to. None, too, if one of its folders doesn't answer."""
    try:
        return await call_on_path(
            f"a folder of {spec.name}", lambda: full_disk_among([*used_folders(spec), node_folder])
        )
    except OSError:
        return None


def used_folders(spec: DaemonSpec) -> list[Path]:
    """Returns the folders that a daemon probably writes to: its `cwd`, and those of the paths in its command and `env`.
    Those on network disks are left out, because their server may be gone. Blocks."""
    words = (spec.cwd or "", *spec.command, *spec.env.values())
    paths = [Path(word.rpartition("=")[2]) for word in words]
    folders = []
    for path in on_local_disks([path for path in paths if path.is_absolute()]):
        announce_path(path)
        folders.append(nearest_folder(path))
    return folders


def full_folders(state: EngineState) -> list[str]:
    """Returns the folders whose disks were full when a daemon crashed."""
    return sorted({daemon.backoff.full_disk for daemon in state.daemons.values()} - {""})


async def freed_disks(folders: list[str]) -> list[DiskFreed]:
    """Returns an event for each of these folders that has room again."""
    freed = []
    for folder in folders:
        with contextlib.suppress(OSError):
            if not await call_on_path(folder, partial(is_full, Path(folder))):
                freed.append(DiskFreed(folder))
    return freed
