"""Detects the host's package manager, and reads the pending upgrades. Runs in a short-lived process."""

import contextlib
import fcntl
import os
import platform
import shutil
from pathlib import Path

from msgspec.structs import replace

from agent.patches.apt import Apt
from agent.patches.dnf import Dnf
from agent.patches.manager import Manager, ManagerFailed
from agent.patches.package_state import (
    STATE_FILE,
    PackageState,
    Plan,
    join_messages,
    load,
    stamp_files,
    store,
)
from agent.patches.reboot_need import find_reboot_reason
from agent.patches.source_lists import read_lists
from discovery.wording import some_names

UNSUPPORTED_MANAGERS = {
    "rpm-ostree": "rpm-ostree upgrade",
    "zypper": "zypper --non-interactive update",
    "pacman": "pacman -Syu --noconfirm",
    "apk": "apk upgrade --update-cache",
    "yum": "yum -y update",
    "xbps-install": "xbps-install -Suy",
    "emerge": "emerge --update --deep --newuse @world",
    "nixos-rebuild": "nixos-rebuild switch --upgrade",
}
"""Unsupported package managers, each with the upgrade command to suggest to the operator."""
NATIVE = {"suse": "zypper", "arch": "pacman", "alpine": "apk"}
"""The native package manager of distributions on which apt or dnf may also be installed, but must not be used."""
RPM_FAMILIES = frozenset({"fedora", "rhel", "centos"})
HOST = "HOST"
"""Placeholder for the node's name in an error message."""


class Unsupported(ManagerFailed):
    """Raised on a host without apt or dnf."""

    def __init__(self, manager: str | None, node: str) -> None:
        problem = f"{manager} is not supported" if manager else "it has neither apt nor dnf"
        command = f"qd run --rolling --drain --reboot needed {node} -- {UNSUPPORTED_MANAGERS.get(manager or '', 'COMMAND')}"
        super().__init__(f"{problem}; use `{command}`")
        self.manager = manager


def find_manager(node: str = HOST) -> Manager:
    """Returns the backend for the distribution's own package manager. Raises Unsupported unless that is apt or dnf."""
    families: set[str] = set()
    with contextlib.suppress(OSError, ValueError):
        release = platform.freedesktop_os_release()
        families = {release["ID"], *release.get("ID_LIKE", "").split()}
    natives = ["rpm-ostree"] if Path("/run/ostree-booted").exists() else []
    natives += [name for family, name in NATIVE.items() if family in families]
    candidates: list[Manager] = [Dnf(), Apt()] if families & RPM_FAMILIES else [Apt(), Dnf()]
    installed = [each for each in candidates if shutil.which(each.program)]
    if installed and not any(map(shutil.which, natives)):
        # If both are installed, the one with configured sources manages the system.
        return next((each for each in installed if each.has_sources()), installed[0])
    raise Unsupported(next(filter(shutil.which, (*natives, *UNSUPPORTED_MANAGERS)), None), node)


def require_root(node: str) -> None:
    """Raises ManagerFailed unless this process may install packages."""
    if os.geteuid() != 0:
        raise ManagerFailed(f"its agent does not run as root; use `qd deploy root@{node}`")


def find_patch_obstacle(node: str) -> str:
    """Returns why this host's agent can never install upgrades, or an empty string if it can."""
    try:
        find_manager(node)
        require_root(node)
    except ManagerFailed as error:
        return str(error)
    return ""


def read_state(folder: str) -> PackageState:
    """Returns the package state, and caches it in `folder`. A lock lets agents that share the folder reuse one reading."""
    state_folder = Path(folder)
    lock = os.open(state_folder, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        stamp = stamp_files(state_folder)
        state = load(state_folder / STATE_FILE, PackageState)
        if state is None or state.stamp != stamp:
            reason = find_reboot_reason("/")
            state = PackageState(stamp=stamp, reboot_needed=bool(reason), reboot_reason=reason or None)
            state = _with_pending(state, state_folder)
            with contextlib.suppress(OSError):
                store(state_folder / STATE_FILE, state)
        return state
    finally:
        os.close(lock)


def _with_pending(state: PackageState, folder: Path) -> PackageState:
    """Returns `state` with the pending upgrades filled in, or with the reason why they are unknown."""
    try:
        manager = find_manager()
        state = replace(state, manager=manager.name, can_refresh=os.geteuid() == 0)
        if not manager.has_sources() and not manager.lists():
            return replace(state, reason=f"{manager.name} has no sources")
        lists = read_lists(manager, folder)
        state = replace(state, sources=lists.fetched_ms, failed_sources=lists.failed)
        if not lists.fetched_ms:
            hint = lists.gap if lists.failed else "`qd patches --refresh` fetches them"
            return replace(state, reason=f"no package lists; {hint}")
        state = replace(state, fetched_ms=max(lists.fetched_ms.values()))
        plan = manager.pending()
    except Unsupported as error:
        return replace(state, manager=error.manager, reason=str(error))
    except (ManagerFailed, OSError) as error:
        return replace(state, reason=str(error))
    if isinstance(manager, Apt) and plan.brings_kernel:
        with contextlib.suppress(ManagerFailed):
            state = replace(state, old_kernels=manager.old_kernels([os.uname().release]))
    return _with_plan(state, plan, join_messages(lists.gap, plan.note))


def _with_plan(state: PackageState, plan: Plan, gap: str | None) -> PackageState:
    """Returns `state` with the upgrades of `plan`. `gap` is the reason why the plan may be incomplete, if any."""
    upgrades = [each for each in plan.packages if each.before is not None]
    # With missing lists or half-installed packages, finding no upgrade doesn't show that the host is up to date.
    is_unknown = not upgrades and bool(gap or plan.unfinished)
    unfinished_note = f"half installed: {some_names(plan.unfinished, 4)}, which `qd patch` completes"
    return replace(
        state,
        packages=None if is_unknown else upgrades,
        kept_back=plan.kept_back,
        kept_fixes=plan.kept_fixes,
        reason=join_messages(unfinished_note if plan.unfinished else None, gap, plan.security_note),
        is_partial=bool(gap),
        marks_security=plan.marks_security,
        removed=plan.removed,
    )
