"""Fetches the lists of a host's sources, and finds out for each source whether its list is current. All calls block."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import NamedTuple

from agent.patches.manager import Fetched, Manager
from agent.patches.package_state import ALL_SOURCES, REFRESH_FILE, FailedSource, Refresh, load, store
from agent.process.event_log import wall_ms
from discovery.wording import some_names


class SourceLists(NamedTuple):
    """State of the lists, whoever has fetched them."""

    fetched_ms: dict[str, int]
    """Time at which each list was last known to be current."""
    failed: list[FailedSource]
    """Sources that this agent couldn't fetch, and that nobody has fetched since."""
    unfetched: list[str]
    """Further sources without a list."""

    @property
    def gap(self) -> str | None:
        """Says which lists are lacking or out of date; None if none is."""
        errors = (
            each.error if each.name == ALL_SOURCES else f"{each.name} was not fetched ({each.error})"
            for each in self.failed[:1]
        )
        more = [f"nor {some_names(each.name for each in self.failed[1:])}"] * (len(self.failed) > 1)
        lacking = f"it has no list of {some_names(self.unfetched, 2)}; `qd patches --refresh` fetches them"
        return "; ".join([*errors, *more, *[lacking] * bool(self.unfetched)]) or None


def read_lists(manager: Manager, folder: Path) -> SourceLists:
    """Returns the state of the lists. `folder` has the result of this agent's last fetch."""
    arrived, tried_ms = manager.lists(), manager.tried_ms()
    own = load(folder / REFRESH_FILE, Refresh) or Refresh(0, None)
    all_ms = (tried_ms or 0) if own.is_marked and not manager.is_marked() else 0
    by_own = own.sources or dict.fromkeys(arrived, own.fetched_ms or 0)  # 0.4.0 has one time for all
    times = {name: max(at_ms, by_own.get(name, 0), all_ms) for name, at_ms in arrived.items() if at_ms}
    last_ms = {**dict.fromkeys(arrived, 0), **times, ALL_SOURCES: max(times.values(), default=0)}
    errors = own.failed or ([FailedSource(ALL_SOURCES, own.error, own.at_ms, False)] if own.error else [])
    failed = [each for each in errors if each.name in last_ms and last_ms[each.name] <= own.at_ms]
    return SourceLists(
        # The lists of a system that was copied from an image have new inodes.
        {name: min(at_ms, tried_ms or at_ms) for name, at_ms in times.items()},
        failed,
        [name for name in arrived if name not in times and name not in {each.name for each in failed}],
    )


def refresh(manager: Manager, folder: Path) -> Fetched:
    """Fetches the lists, and notes the result for the readings."""
    since_ms = {each.name: each.since_ms for each in read_lists(manager, folder).failed}
    before = load(folder / REFRESH_FILE, Refresh) or Refresh(0, None)
    fetched = manager.refresh()
    errors = fetched.failed or ({ALL_SOURCES: fetched.error} if fetched.error else {})
    is_marked, names, now_ms = bool(errors) and manager.mark(), manager.lists(), wall_ms()
    good = {name: at_ms for name, at_ms in before.sources.items() if name in names}
    failed = [
        FailedSource(
            name, error, since_ms.get(name, now_ms), name in good or (name == ALL_SOURCES and bool(good))
        )
        for name, error in errors.items()
    ]
    good |= {name: now_ms for name in names if fetched.some and name not in errors}
    all_ms = before.fetched_ms if errors else now_ms
    with contextlib.suppress(OSError):
        store(folder / REFRESH_FILE, Refresh(now_ms, all_ms, fetched.error, good, failed, is_marked))
    return fetched
