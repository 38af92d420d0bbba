"""The program that changes a host's packages: `python -m agent.patches.patch_main STEP OPTIONS`.

It runs outside the agent's systemd unit, because an upgrade may restart the agent. All its modules are imported before
the first change. It forwards the package manager's output, and writes its result to a file.
"""

import argparse
import contextlib
import os
import sys
from pathlib import Path

from msgspec.structs import replace

from agent.patches.apt import Apt
from agent.patches.kernels import group_by_release
from agent.patches.manager import Manager, ManagerFailed
from agent.patches.package_state import Plan, join_messages, load, store
from agent.patches.reading import Unsupported, find_manager, require_root
from agent.patches.source_lists import read_lists, refresh
from discovery.wording import some_names


def _run_step(args: argparse.Namespace) -> None:
    """Runs the step of patching that `args.step` names.

    `refresh` fetches the package lists. `prepare` does the same, and downloads the upgrades. `upgrade` installs them,
    and `clean` removes old kernels.
    """
    prepared = Plan()
    if args.plan is not None:
        prepared = load(args.plan, Plan) or Plan()
        # If this step dies, the agent must not read the previous step's result.
        args.plan.unlink(missing_ok=True)
    manager = find_manager(args.node)
    require_root(args.node)
    if not manager.has_sources() and not manager.lists():
        raise ManagerFailed(f"{manager.name} has no sources")
    if args.step == "clean":
        store(args.plan, Plan(note=_remove_old_kernels(manager, args.keep)))
    elif args.step == "upgrade":
        _upgrade(manager, args, prepared.without)
    else:
        _prepare(manager, args)


def _prepare(manager: Manager, args: argparse.Namespace) -> None:
    """Fetches the package lists and, if `args.step` is `prepare`, downloads the upgrades.

    Raises ManagerFailed if no repository is reachable.
    """
    fetched = refresh(manager, args.state)
    lists = read_lists(manager, args.state)
    failed_sources = [each.name for each in lists.failed]
    if not fetched.has_any_source:
        if args.plan is not None:
            store(args.plan, Plan(unread=failed_sources, cause="no_source"))
        raise ManagerFailed(lists.gap if fetched.failed else fetched.error)
    if args.step != "prepare":
        return
    # The cached list of an unreachable source may offer packages that can't be downloaded. If the download fails,
    # try again without such sources, so that they don't block the other upgrades.
    for excluded_sources in ([], failed_sources):
        plan = _plan(manager, args.security, excluded_sources)
        sources_note = lists.gap if failed_sources else None
        security_note = plan.security_note if args.security else None
        note = join_messages(sources_note, plan.note, security_note)
        store(args.plan, replace(plan, note=note, unread=failed_sources))
        try:
            if plan.has_work:
                manager.upgrade(plan, args.security, download_only=True)
            return
        except ManagerFailed:
            if excluded_sources == failed_sources:
                raise


def _upgrade(manager: Manager, args: argparse.Namespace, excluded_sources: list[str]) -> None:
    """Installs the upgrades, except from `excluded_sources`. Removes old kernels first to make room for a new one."""
    plan = _plan(manager, args.security, excluded_sources)
    note = _remove_old_kernels(manager, args.keep) if plan.brings_kernel else None
    store(args.plan, replace(plan, note=note))
    if plan.has_work:
        manager.upgrade(plan, args.security, download_only=False)


def _plan(manager: Manager, security: bool, excluded_sources: list[str]) -> Plan:
    if excluded_sources:
        manager.leave_out(excluded_sources)
    plan = replace(manager.plan(security), without=excluded_sources)
    if plan.removed:
        raise ManagerFailed(
            f"the upgrade would remove {some_names(plan.removed)}; remove it manually, or hold the package that replaces it"
        )
    return plan


def _remove_old_kernels(manager: Manager, keep: list[str]) -> str | None:
    """Removes old kernels except the releases in `keep`, and returns a summary. Skipped for dnf, which does this itself."""
    if not isinstance(manager, Apt):
        return None
    try:
        old = manager.old_kernels([os.uname().release, *keep])
    except ManagerFailed as error:
        return f"old kernels were not removed: {error}"
    removed: list[str] = []
    problems = []
    # One release at a time, so that a release that must stay doesn't keep the others in /boot.
    for packages in group_by_release(old):
        try:
            manager.remove(packages)
        except ManagerFailed as error:
            problems.append(f"old kernels were not removed: {error}")
        else:
            removed += packages
    summary = f"removed: {some_names(removed, 6)}" if removed else None
    return join_messages(summary, *problems)


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("step", choices=("refresh", "prepare", "upgrade", "clean"))
    parser.add_argument("--node", required=True)
    parser.add_argument("--state", type=Path, required=True, help="folder of the readings")
    parser.add_argument("--plan", type=Path, help="file for the result")
    parser.add_argument("--security", action="store_true")
    parser.add_argument("--keep", action="append", default=[], help="release of a kernel that has to stay")
    args = parser.parse_args()
    try:
        _run_step(args)
    except (ManagerFailed, OSError) as error:
        print(error, file=sys.stderr)
        if args.plan is not None:
            plan = Plan(cause="unsupported") if isinstance(error, Unsupported) else load(args.plan, Plan)
            with contextlib.suppress(OSError):
                store(args.plan, replace(plan or Plan(), error=str(error)))
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
