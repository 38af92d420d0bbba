"""The program that changes a host's packages: `python -m agent.host.patches.patch_main STEP OPTIONS`.

It runs as a command of its own, outside the agent's unit, because an upgrade may restart the agent. All its modules are
loaded before the first change. It prints what the package manager prints, and leaves its result in a file.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from pathlib import Path

import msgspec

from agent.patches.manager import Fetched, Manager, ManagerFailed
from agent.patches.package_state import REFRESH_FILE, Plan, Refresh, load, store
from agent.patches.reading import find_manager, last_refresh
from agent.process.event_log import wall_ms
from discovery.wording import some_names


def refresh(manager: Manager, folder: Path) -> Fetched:
    """Fetches the lists, and notes the result for the readings."""
    before = last_refresh(manager, folder)
    fetched = manager.refresh()
    now_ms = wall_ms()
    good_ms = now_ms if fetched.error is None else before.fetched_ms if before else None
    with contextlib.suppress(OSError):
        store(folder / REFRESH_FILE, Refresh(now_ms, good_ms, fetched.error))
    return fetched


def _carry_out(given: argparse.Namespace) -> None:
    """`prepare` fetches lists and packages; `upgrade` installs. A source that is down doesn't stop the others."""
    if given.plan is not None:
        given.plan.unlink(missing_ok=True)
    manager, note = find_manager(given.node), None
    if os.geteuid() != 0:
        raise ManagerFailed(f"its agent does not run as root; use `qd deploy root@{given.node}`")
    if not manager.has_sources() and manager.fetched_ms() is None:
        raise ManagerFailed(f"{manager.name} has no sources")
    if given.step != "upgrade":
        note, some = refresh(manager, given.state)
        if note is not None and not some:
            raise ManagerFailed(note)
    if given.step == "refresh":
        return
    plan = msgspec.structs.replace(manager.plan(given.security), note=note)
    if plan.removed:
        raise ManagerFailed(
            f"the upgrade would remove {some_names(plan.removed)}; remove that by hand, or hold the package that replaces it"
        )
    store(given.plan, plan)
    if plan.has_work:
        manager.upgrade(plan, given.security, download_only=given.step == "prepare")


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("step", choices=("refresh", "prepare", "upgrade"))
    parser.add_argument("--node", required=True)
    parser.add_argument("--state", type=Path, required=True, help="folder of the readings")
    parser.add_argument("--plan", type=Path, help="file for the result")
    parser.add_argument("--security", action="store_true")
    given = parser.parse_args()
    try:
        _carry_out(given)
    except (ManagerFailed, OSError) as why:
        print(why, file=sys.stderr)
        if given.plan is not None:
            with contextlib.suppress(OSError):
                store(given.plan, msgspec.structs.replace(load(given.plan, Plan) or Plan(), error=str(why)))
        return 1
    return 0
