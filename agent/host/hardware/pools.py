"""Evaluates the health of ZFS pools from `zpool status`, and of btrfs file systems from sysfs. Does blocking I/O."""

import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from agent.host.disks.block_devices import zfs_states
from agent.host.hardware.block_disks import btrfs_mounts
from agent.host.hardware.drive_reports import TEXT_CHARS, Unreadable
from agent.host.hardware.indicators import BTRFS
from agent.host.hardware.members import Member, MemberCounts
from agent.host.hardware.programs import run_tool
from agent.host.hardware.readings import STOPPED, Device, HealthState, lost_members
from agent.host.sysfs import are_devices_hidden, is_own_device, read_sysfs, sorted_glob
from agent.system.platform.privileges import GRANTS_PAGE
from discovery.text import os_text
from discovery.wording import some_names

BAD_STATES = ("DEGRADED", "FAULTED", "OFFLINE", "UNAVAIL", "REMOVED", "SUSPENDED")
NO_ZFS_DEVICE = (
    f"the agent can't open /dev/zfs, so it misses data errors and the pool's usage; see {GRANTS_PAGE}"
)
_MEMBER = re.compile(r"^\s+(\S+) +([A-Z]{5,})\b(?: +(\d\S*) +(\d\S*) +(\d\S*))?", re.MULTILINE)
_GROUP = re.compile(r"(mirror|raidz\d?|draid\S*|replacing|spare)(-\d+)?")
_NO_ZFS = re.compile("no pools available|modules (are not|cannot be)|/dev/zfs and")


def read_zfs_pools(root: Path, counts: MemberCounts) -> list[Device]:
    """Returns the health of each ZFS pool. Falls back to the pool states in /proc if `zpool status` fails."""
    in_kernel = {os_text(name): state for name, state in zfs_states(root).items()}
    if is_own_device(root, "zfs") and not os.access(root / "dev/zfs", os.R_OK | os.W_OK):
        return [replace(pool, is_denied=True) for pool in _from_kernel_states(in_kernel, NO_ZFS_DEVICE)]
    try:
        return _run_zpool_status(root, counts, has_pools=bool(in_kernel))
    except Unreadable as error:
        return list(_from_kernel_states(in_kernel or {"zfs": ""}, str(error)))


def _from_kernel_states(states: dict[str, str], reason: str) -> Iterator[Device]:
    """Yields each pool's health from its kernel state: failing or unknown, as an online pool may still have errors."""
    for name, state in states.items():
        if state in BAD_STATES:
            yield Device("pool", name, "failing", f"{state.lower()}; {reason}", model="zfs")
        else:
            yield Device("pool", name, "unknown", reason, model="zfs")


def _run_zpool_status(root: Path, counts: MemberCounts, *, has_pools: bool) -> list[Device]:
    """Returns the pools from `zpool status`, or raises Unreadable. `has_pools` is True if the kernel lists any."""
    if shutil.which("zpool") is None:
        if not has_pools or not (root / "dev/zfs").exists():  # A container sees its host's pools in /proc.
            return []
        raise Unreadable("zpool is not on the agent's PATH")

    output = run_tool("zpool", "status", "-p")
    pools = list(parse_zpool_status(output.text.decode(errors="backslashreplace"), counts, root))
    if pools:
        return pools

    message = (output.errors or output.text).decode(errors="backslashreplace").strip()
    is_silent_success = not output.status and not message
    if not has_pools and (is_silent_success or _NO_ZFS.search(message)):
        return []
    if output.status and message:
        raise Unreadable(f"zpool: {message.splitlines()[0][:TEXT_CHARS]}")
    raise Unreadable("zpool's output can't be read")


def parse_zpool_status(text: str, counts: MemberCounts, root: Path) -> Iterator[Device]:
    """Yields the health of each pool. A scrub counts as healthy, and an online pool may still have a failed member."""
    sees_devices = not are_devices_hidden(root)
    for block in re.split(r"^ *pool: *", text, flags=re.MULTILINE)[1:]:
        name = block.partition("\n")[0].strip()
        lines = _MEMBER.findall(block.partition("config:")[2])
        members = []
        failed = []
        has_unplugged = False
        for member, member_state, read, written, checksums in lines:
            # The table also has rows for the pool itself, and for groups of disks such as `mirror-0`.
            if member == name or _GROUP.fullmatch(member):
                continue
            is_unplugged = sees_devices and counts.is_unplugged(name, member, _has_device(root, member))
            if member_state in BAD_STATES:
                failed.append(f"{member} is {member_state.lower()}")
            elif member_state == "ONLINE" and is_unplugged:  # An idle pool still lists such a disk as online.
                failed.append(f"{member} is unplugged")
                has_unplugged = True
            elif member_state == "ONLINE":
                members.append(
                    Member(member, _parse_count(read) + _parse_count(written), _parse_count(checksums))
                )
        failed = list(dict.fromkeys(failed))

        state, reasons, faults = _evaluate_zfs(block, failed, has_unplugged=has_unplugged)
        scan = re.search(r"\b(scrub|resilver)\b.* in progress", block)
        if scan:
            activity = "scrubbing" if scan[1] == "scrub" else "rebuilding"
            progress = re.search(r"([\d.]+)% done", block)
            reasons.append(f"{activity}, {progress[1]} %" if progress else activity)
        pool = Device("pool", name, state, "; ".join(reasons) or None, model="zfs", faults=faults)
        yield counts.evaluate(pool, members=members, lost=len(failed), clear_command=f"zpool clear {name}")


def _has_device(root: Path, member: str) -> bool:
    folders = (root / "dev", root / "dev/mapper", *sorted_glob(root / "dev/disk", "by-*"))
    return "/" not in member and any((folder / member).exists() for folder in folders)


def _parse_count(text: str) -> int:
    """Parses an error count of `zpool status`, which may be abbreviated as in `1.2K`. Returns 0 if malformed."""
    match = re.fullmatch(r"(\d{1,18}(?:\.\d+)?)([KMGT]?)", text)
    if match is None:
        return 0
    number, suffix = match.groups()
    factor: int = 1024 ** " KMGT".index(suffix or " ")
    return round(float(number) * factor)


def _evaluate_zfs(
    block: str, failed: list[str], *, has_unplugged: bool
) -> tuple[HealthState, list[str], tuple[str, ...]]:
    """Evaluates one pool's section of `zpool status`. `failed` has a description of each failed disk.

    Returns (health state, reasons to display, short fault labels such as `data lost`).
    """
    state = "".join(re.findall(r"^ *state: *(\S+)", block, re.MULTILINE)[:1])
    data_errors = re.findall(r"^errors: *(\d+ data errors)", block, re.MULTILINE)
    reasons = [some_names(failed)] if failed else []
    reasons += data_errors
    faults: tuple[str, ...] = ("data lost",) if data_errors else ()

    if state in BAD_STATES:
        if state != "DEGRADED":
            faults += (STOPPED,)
        return "failing", [state.lower(), *reasons], faults
    if state != "ONLINE":
        return "unknown", ["zpool's output can't be read"], ()
    if data_errors or has_unplugged:
        return "failing", reasons, faults
    return "warning" if failed else "ok", reasons, faults


def read_btrfs_pools(root: Path, counts: MemberCounts) -> Iterator[Device]:
    """Yields the health of each btrfs file system that has several devices or any errors. Needs Linux 5.14 or later."""
    for folder in (each.parent for each in sorted_glob(root / BTRFS, "*/devinfo")):
        pool = _read_btrfs_pool(root, folder, counts)
        if pool is not None:
            yield pool


def _read_btrfs_pool(root: Path, folder: Path, counts: MemberCounts) -> Device | None:
    """Returns the health of the btrfs file system with this sysfs `folder`, or None if it isn't worth listing."""
    members = sorted_glob(folder / "devinfo", "*")
    missing = [each for each in members if read_sysfs(each / "missing") == "1"]
    # btrfs doesn't flag a disk as missing if it is unplugged while mounted. Only its sysfs symlink breaks.
    unplugged = [each.name for each in sorted_glob(folder / "devices", "*") if not each.exists()]
    if len(unplugged) == len(members):
        return None  # `qd disks` reports the file system as missing, if it is required.

    lost = [*(f"device {each.name}" for each in missing), *unplugged]
    reason = f"degraded: it lacks {some_names(lost)}, of {len(members)} devices" if lost else None
    name = read_sysfs(folder / "label") or folder.name
    pool = Device("pool", name, "failing" if lost else "ok", reason, model="btrfs")
    present = [_btrfs_member(each) for each in members if each not in missing]
    # Unplugged disks are still among `present`, so only the missing ones are passed as lost.
    evaluated = counts.evaluate(
        pool, members=present, lost=len(missing), clear_command="btrfs device stats -z"
    )
    if evaluated.state != "ok":
        evaluated = _with_mount_point(evaluated, root, folder)
    if len(members) <= 1 and not evaluated.reason and not counts.had_errors(pool):
        return None

    # There is one fault label per lost disk. An unplugged disk may already have one because of its I/O
    # errors, so the larger count applies instead of the sum.
    lost_labels = lost_members(len(lost))
    if len(lost_labels) > len(evaluated.faults):
        return replace(evaluated, faults=lost_labels)
    return evaluated


def _with_mount_point(pool: Device, root: Path, folder: Path) -> Device:
    """Returns an unhealthy btrfs pool with its mount point, if any, added to the reason."""
    mounts = btrfs_mounts(root, folder)
    if not mounts:
        return pool
    mount_point = os_text(mounts[0].path)
    return replace(
        pool,
        reason=f"{pool.reason}; mounted at {mount_point}",
        read_only_at=mount_point if mounts[0].is_all_read_only else None,
    )


def _btrfs_member(folder: Path) -> Member:
    counts = re.findall(r"^(\w+)_errs (\d{1,18})", read_sysfs(folder / "error_stats"), re.MULTILINE)
    errors = sum(int(count) for kind, count in counts if kind in ("write", "read", "flush"))
    return Member(f"device {folder.name}", errors, sum(int(count) for _, count in counts) - errors)
