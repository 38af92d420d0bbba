"""Judges pools: those of ZFS by `zpool status`, those of btrfs by sysfs. Blocks."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from agent.host.hardware.drive_reports import TEXT_CHARS, Unreadable
from agent.host.hardware.programs import output_of
from agent.host.hardware.readings import STOPPED, Device, Verdict, lost_members
from agent.host.hardware.signs import BTRFS, ZFS
from agent.host.temperature import entries, read_word
from agent.process.host_text import host_text
from discovery.wording import counted, some_names

BAD_STATES = ("DEGRADED", "FAULTED", "OFFLINE", "UNAVAIL", "REMOVED", "SUSPENDED")
_MEMBER = re.compile(r"^\s+(\S+) +([A-Z]{5,})\b(?: +(\d\S*) +(\d\S*) +(\d\S*))?", re.MULTILINE)
_GROUP = re.compile(r"(mirror|raidz\d?|draid\S*|replacing|spare)(-\d+)?")
_NO_ZFS = re.compile("no pools available|modules (are not|cannot be)|/dev/zfs and")


def read_zfs_pools(root: Path) -> list[Device]:
    """Returns the pools of ZFS. Where zpool tells nothing, the states that the kernel shows count."""
    in_kernel = {host_text(file.parent.name): read_word(file) for file in entries(root / ZFS, "*/state")}
    try:
        if shutil.which("zpool") is None:
            if not in_kernel or not (root / "dev/zfs").exists():  # a container sees the pools of its host
                return []
            raise Unreadable("zpool is not on the agent's PATH")
        output = output_of("zpool", "status")
        complaint = host_text(output.errors or output.text).strip()
        if (pools := list(parse_zpool_status(host_text(output.text)))) or not (
            in_kernel or output.status or complaint
        ):
            return pools
        if not in_kernel and _NO_ZFS.search(complaint):
            return []
        raise Unreadable(
            f"zpool: {complaint.splitlines()[0][:TEXT_CHARS]}"
            if output.status and complaint
            else "zpool's output can't be read"
        )
    except Unreadable as why:
        return [
            Device("pool", name, "failing", f"{state.lower()}; {why}", model="zfs")
            if state in BAD_STATES
            else Device("pool", name, "unknown", str(why), model="zfs")
            for name, state in (in_kernel or {"zfs": ""}).items()
        ]


def parse_zpool_status(text: str) -> Iterator[Device]:
    """Yields each pool with its verdict. A scrub is no trouble, and a pool can be online with a member that failed."""
    for block in re.split(r"^ *pool: *", text, flags=re.MULTILINE)[1:]:
        name = block.partition("\n")[0].strip()
        state, reasons, faults = _judge_zfs(name, block)
        if work := re.search(r"\b(scrub|resilver)\b.* in progress", block):
            done = re.search(r"([\d.]+)% done", block)
            reasons.append(
                ("scrubbing" if work[1] == "scrub" else "rebuilding") + (f", {done[1]} %" if done else "")
            )
        yield Device("pool", name, state, "; ".join(reasons) or None, model="zfs", faults=faults)


def _judge_zfs(pool: str, block: str) -> tuple[Verdict, list[str], tuple[str, ...]]:
    state = "".join(re.findall(r"^ *state: *(\S+)", block, re.MULTILINE)[:1])
    members = [
        each
        for each in _MEMBER.findall(block.partition("config:")[2])
        if each[0] != pool and not _GROUP.fullmatch(each[0])
    ]
    failed = list(
        dict.fromkeys(f"{name} is {word.lower()}" for name, word, *_ in members if word in BAD_STATES)
    )
    erring = [name for name, word, *errors in members if word == "ONLINE" and set(errors) - {"0", ""}]
    lost = re.findall(r"^errors: *(\d+ data errors)", block, re.MULTILINE)
    reasons = [
        *([some_names(failed)] if failed else []),
        *lost,
        *([f"errors on {some_names(erring)}"] if erring else []),
    ]
    faults = lost_members(len(failed)) + ("data lost",) * bool(lost)
    if state in BAD_STATES:
        return "failing", [state.lower(), *reasons], faults + (STOPPED,) * (state != "DEGRADED")
    if state != "ONLINE":
        return "unknown", ["zpool's output can't be read"], ()
    return "warning" if failed or lost else "ok", reasons, faults


def read_btrfs_pools(root: Path) -> Iterator[Device]:
    """Yields the file systems of btrfs that have several devices, or errors. Linux tells them since 5.6."""
    for members in entries(root / BTRFS, "*/devinfo"):
        devices = entries(members, "*")
        missing = [device.name for device in devices if read_word(device / "missing") == "1"]
        errors = sum(
            int(count)
            for device in devices
            for count in re.findall(r" (\d{1,18})", read_word(device / "error_stats"))
        )
        reasons = [f"degraded: device {some_names(missing)} of {len(devices)} is missing"] if missing else []
        reasons += [f"{counted(errors, 'error')} in `btrfs device stats`"] if errors else []
        if len(devices) > 1 or reasons:
            name = read_word(members.parent / "label") or members.parent.name
            yield Device(
                "pool",
                name,
                "failing" if missing else "ok",
                "; ".join(reasons) or None,
                model="btrfs",
                faults=lost_members(len(missing)),
            )
