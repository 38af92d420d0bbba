"""Full disks as the cause of crashes: a daemon that crashed while its disk was full starts again once there is room."""

from __future__ import annotations

from pathlib import Path

import msgspec

from agent.core.reconciler.inputs import DaemonLifecycle, DiskFreed
from agent.core.reconciler.state import EngineState
from agent.core.spec.spec_file import DaemonSpec
from agent.host.disk_usage import on_local_disks
from agent.process.system.full_disk import is_full, mount_of, nearest_folder


def explain_crash(crash: DaemonLifecycle, folders: list[Path]) -> DaemonLifecycle:
    """Returns the crash with the first of these folders whose disk is full, and with that disk in its reason."""
    full = next(filter(is_full, folders), None)
    if full is None:
        return crash
    reason = f"{crash.reason}; disk {mount_of(full)} is full: remove some files, and it starts at once"
    return msgspec.structs.replace(crash, reason=reason, full_disk=str(full))


def used_folders(spec: DaemonSpec) -> list[Path]:
    """Returns the folders that a daemon probably writes to: its `cwd`, and those of the paths in its command and `env`.
    Those on network disks are left out, because the agent must not wait for a server."""
    words = (spec.cwd or "", *spec.command, *spec.env.values())
    paths = [Path(word.rpartition("=")[2]) for word in words]
    return [nearest_folder(path) for path in on_local_disks([path for path in paths if path.is_absolute()])]


def freed_disks(state: EngineState) -> list[DiskFreed]:
    """Returns an event for each disk that was full when a daemon crashed, and that has room again."""
    folders = {daemon.backoff.full_disk for daemon in state.daemons.values()} - {""}
    return [DiskFreed(folder) for folder in sorted(folders) if not is_full(Path(folder))]
