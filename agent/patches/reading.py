"""Finds the host's package manager, and reads what is pending. Runs in a short-lived process."""

from __future__ import annotations

import contextlib
import fcntl
import os
import platform
import shutil
from pathlib import Path

import msgspec

from agent.patches.apt import Apt
from agent.patches.dnf import Dnf
from agent.patches.manager import Manager, ManagerFailed
from agent.patches.package_state import (
    REFRESH_FILE,
    STATE_FILE,
    PackageState,
    Refresh,
    load,
    stamp_files,
    store,
)
from agent.patches.reboot_need import find_reboot_reason
from discovery.wording import some_names

OTHERS = {
    "rpm-ostree": "rpm-ostree upgrade",
    "zypper": "zypper --non-interactive update",
    "pacman": "pacman -Syu --noconfirm",
    "apk": "apk upgrade --update-cache",
    "yum": "yum -y update",
    "xbps-install": "xbps-install -Suy",
    "emerge": "emerge --update --deep --newuse @world",
    "nixos-rebuild": "nixos-rebuild switch --upgrade",
}
"""Package managers that are not supported, each with its command."""
NATIVE = {"suse": "zypper", "arch": "pacman", "alpine": "apk"}
"""The manager of each family of systems on which apt or dnf may be installed beside it."""
RPM_FAMILIES = frozenset({"fedora", "rhel", "centos"})
HOST = "HOST"
"""Stands for the node's name in a reason."""


class Unsupported(ManagerFailed):
    """Raised on a host without apt or dnf."""

    def __init__(self, manager: str | None, node: str) -> None:
        what = f"{manager} is not supported" if manager else "it has neither apt nor dnf"
        line = f"qd run --rolling --drain --reboot needed {node} -- {OTHERS.get(manager or '', 'COMMAND')}"
        super().__init__(f"{what}; use `{line}`")
        self.manager = manager


def find_manager(node: str = HOST) -> Manager:
    """Returns the manager that the system is made with. Raises Unsupported."""
    families: set[str] = set()
    with contextlib.suppress(OSError, ValueError):
        release = platform.freedesktop_os_release()
        families = {release["ID"], *release.get("ID_LIKE", "").split()}
    natives = ["rpm-ostree"] if Path("/run/ostree-booted").exists() else []
    natives += [name for family, name in NATIVE.items() if family in families]
    both: list[Manager] = [Dnf(), Apt()] if families & RPM_FAMILIES else [Apt(), Dnf()]
    found = [each for each in both if shutil.which(each.program)]
    if found and not any(map(shutil.which, natives)):
        return next((each for each in found if each.has_sources()), found[0])
    raise Unsupported(next(filter(shutil.which, (*natives, *OTHERS)), None), node)


def last_refresh(manager: Manager, folder: Path) -> Refresh | None:
    """Returns when the lists were fetched, by this agent or by anybody else; None if there are none."""
    fetched_ms, own = manager.fetched_ms(), load(folder / REFRESH_FILE, Refresh)
    if fetched_ms is None:
        return None if own is None or own.error is None else msgspec.structs.replace(own, fetched_ms=None)
    last = own if own is not None and own.at_ms >= fetched_ms else Refresh(fetched_ms, fetched_ms)
    fetched_ms = last.fetched_ms or fetched_ms
    # The lists of a system that was copied from an image have new inodes.
    return msgspec.structs.replace(last, fetched_ms=min(fetched_ms, manager.tried_ms() or fetched_ms))


def read_state(folder: str) -> PackageState:
    """Returns the state of the packages, and stores it in `folder`. Agents that share the folder read only once."""
    place = Path(folder)
    lock = os.open(place, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        stamp, state = stamp_files(place), load(place / STATE_FILE, PackageState)
        if state is None or state.stamp != stamp:
            reason = find_reboot_reason("/")
            state = _with_pending(
                PackageState(stamp=stamp, reboot_needed=bool(reason), reboot_reason=reason or None), place
            )
            with contextlib.suppress(OSError):
                store(place / STATE_FILE, state)
        return state
    finally:
        os.close(lock)


def _with_pending(state: PackageState, folder: Path) -> PackageState:
    replace = msgspec.structs.replace
    try:
        manager = find_manager()
        state = replace(state, manager=manager.name, can_refresh=os.geteuid() == 0)
        if not manager.has_sources() and manager.fetched_ms() is None:
            return replace(state, reason=f"{manager.name} has no sources")
        last = last_refresh(manager, folder)
        if last is not None and last.error:
            state = replace(state, refresh_failure=load(folder / REFRESH_FILE, Refresh))
        if last is None or last.fetched_ms is None:
            why = (last and last.error) or "`qd patches --refresh` fetches them"
            return replace(state, reason=f"it has no lists of packages; {why}")
        state = replace(state, fetched_ms=last.fetched_ms)
        plan, unfetched = manager.pending(), manager.unfetched()
    except Unsupported as why:
        return replace(state, manager=why.manager, reason=str(why))
    except (ManagerFailed, OSError) as why:
        return replace(state, reason=str(why))
    upgrades = [each for each in plan.packages if each.before is not None]
    reason = last.error
    if unfetched and reason is None:
        reason = f"it has no list of {some_names(unfetched, 2)}; `qd patches --refresh` fetches them"
    if plan.unfinished:
        half = f"half installed: {some_names(plan.unfinished, 4)}, which `qd patch` completes"
        reason = "; ".join(filter(None, (half, reason)))
    if (unfetched or plan.unfinished) and not upgrades:
        return replace(state, reason=reason)
    return replace(state, packages=upgrades, kept_back=plan.kept_back, reason=reason)
