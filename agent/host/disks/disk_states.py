"""Turns readings of file systems into rows of `qd disks`. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from agent.core.lists.disks import FILLING, FULL, HANGING, OK, READ_ONLY, STATE_WORDS, STATES, ListedDisk
from agent.core.quantities import size_text
from agent.host.disks.block_devices import BlockState
from agent.host.disks.file_systems import THIN_POOL, FileSystem
from agent.host.disks.forecast import DAY_S, Trend
from agent.host.disks.space import Shortage, Space, rounded_up, shortage
from agent.process.host_text import host_text
from discovery.wording import counted, span_text


class Look(NamedTuple):
    """One look at a file system. Without `space` it gave none, and `problem` says why."""

    file_system: FileSystem
    space: Space | None
    problem: str = ""
    is_read_only: bool = False
    is_wanted_writable: bool = False
    """True if fstab wants it writable."""
    block: BlockState = BlockState()


class DiskMemory(msgspec.Struct, array_like=True):
    """All that the state of a file system depends on beside its last reading. It outlives the agent."""

    state: str = OK
    since_ms: int = 0
    short: Shortage = Shortage()
    writable_in: str = ""
    """The boot in which it was last seen writable."""
    trend: Trend = msgspec.field(default_factory=Trend)
    mounting: str = ""
    """`BlockState.mounting`, with the boot."""
    errors_before: int = 0
    """`BlockState.errors` when the agent first saw it in this mounting."""
    is_stopped: bool = False
    """True if the kernel has stopped it in this mounting. Its log soon forgets that among the errors that follow."""
    full_percent: float | None = None
    """The `disk_full` by which `short` was decided."""


class Disk(NamedTuple):
    """The verdict on a file system. `level` is None unless it is local and can fill up."""

    row: ListedDisk
    since_ms: int
    level: float | None


def judge(
    look: Look, memory: DiskMemory, boot: str, now_ms: int, full_percent: float | None = None
) -> Disk | None:
    """Returns the verdict on a file system, and updates its memory. None for one that can't fill up."""
    file_system, space = look.file_system, look.space
    is_stopped = _is_stopped(look, memory, boot)
    is_read_only = is_stopped or (look.is_read_only and not file_system.is_share)
    if not is_read_only:
        memory.writable_in = boot
    was_writable = memory.writable_in == boot or look.is_wanted_writable
    has_turned = is_stopped or (is_read_only and file_system.is_local and was_writable)
    is_image = file_system.is_image_if_read_only or not file_system.is_local
    if (is_read_only and not has_turned and is_image) or (space is not None and space.used is None):
        return None
    full_in_s = None
    if space is not None and not is_read_only:
        if full_percent != memory.full_percent:
            # Hysteresis must not keep a file system full that never reached the new threshold.
            memory.short = memory.short._replace(space=False)
            memory.full_percent = full_percent
        memory.short = shortage(space, memory.short, full_percent)
        memory.trend.add(now_ms // 1000, space.level)
        full_in_s = memory.trend.full_in_s(now_ms // 1000, space.level)
    if is_stopped:
        state, reason = READ_ONLY, "the kernel has stopped it after errors; see `dmesg`"
    elif space is None:
        state, reason = HANGING, look.problem
    elif has_turned:
        why = "was writable before" if memory.writable_in == boot else "writable according to fstab"
        state, reason = READ_ONLY, f"{why}; see `dmesg` for disk errors"
    elif is_read_only:
        state, reason = OK, "mounted read-only"
    else:
        state, reason = _by_space(space, memory.short, full_in_s, file_system.kind)
    if state == OK and look.block.errors:
        reason = f"it has had {counted(look.block.errors, 'error')}; see `dmesg`, and check it while it is unmounted"
    if state != memory.state or not 0 < memory.since_ms <= now_ms:
        memory.state, memory.since_ms = state, now_ms
    row = ListedDisk(
        mount=host_text(file_system.path),
        device=host_text(file_system.device),
        fstype=host_text(file_system.kind),
        size_bytes=None if space is None else space.size_bytes,
        free_bytes=None if space is None else space.free_bytes,
        used=_rounded(space.used if space else None),
        inodes_used=_rounded(space.inodes_used if space else None),
        full_in_ms=None if full_in_s is None else round(full_in_s * 1000),
        state=state,
        reason=reason or None,
        share=file_system.is_share,
        errors=look.block.errors or None,
        dataset_id=f"{space.id:x}" if space and space.id and file_system.is_dataset else None,
    )
    counts = file_system.is_local and (has_turned or not is_read_only)
    return Disk(row, memory.since_ms, space.level if space and counts else None)


def _is_stopped(look: Look, memory: DiskMemory, boot: str) -> bool:
    """Returns True if the kernel has stopped a file system, whatever its options say. Updates its memory."""
    block = look.block
    if (mounting := block.mounting and f"{boot} {block.mounting}") != memory.mounting or not mounting:
        memory.mounting, memory.errors_before, memory.is_stopped = mounting, block.errors, False
    memory.is_stopped |= block.is_stopped or (block.stops_at_errors and block.errors > memory.errors_before)
    return memory.is_stopped or (look.space is not None and look.space.is_stopped)


def _by_space(space: Space, short: Shortage, full_in_s: float | None, kind: str) -> tuple[str, str]:
    free = f"{size_text(space.free_bytes)} of {size_text(space.size_bytes)} free"
    used = f"{rounded_up(space.used or 0, 100)}% used, {free}"
    inodes = f"{rounded_up(space.inodes_used or 0, 100)}% of its {'metadata' if kind == THIN_POOL else 'inodes'} used"
    if short.inodes:
        return FULL, f"{used}, {inodes}" if short.space else f"{inodes}, {free}"
    if short.space:
        return FULL, used
    if full_in_s is not None and full_in_s <= DAY_S:
        return FILLING, f"full in {span_text(full_in_s * 1000)} at this rate, {free}"
    return OK, ""


def _rounded(share: float | None) -> float | None:
    return None if share is None else rounded_up(share, 10_000) / 10_000


def problem_text(rows: Iterable[ListedDisk]) -> str:
    """Returns the worst problem in a few words, for the reason of a node; empty without any."""
    ailing = sorted((row for row in rows if row.state != OK), key=lambda row: STATES.index(row.state))
    if not ailing:
        return ""
    more = f", and {len(ailing) - 1} more" if ailing[1:] else ""
    return f"{shortened(ailing[0].mount, 48)} {STATE_WORDS[ailing[0].state]}{more}"


def shortened(path: str, most_bytes: int) -> str:
    """Returns a path without its beginning, if it is too long."""
    encoded = path.encode()
    return path if len(encoded) <= most_bytes else "…" + encoded[3 - most_bytes :].decode("utf-8", "ignore")
