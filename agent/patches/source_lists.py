"""Fetches the package lists, and tracks how current each repository's list is. All calls block."""

import contextlib
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.migrations.package_refresh import upgrade_refresh
from agent.migrations.rewrite import MALFORMED
from agent.patches.manager import FetchResult, Manager
from agent.patches.package_state import ALL_SOURCES, REFRESH_FILE, FailedSource, Refresh, store
from agent.system.runtime.event_log import wall_ms
from discovery.wording import some_names


class SourceLists(NamedTuple):
    """Freshness of the host's package lists, whether this agent or another program fetched them."""

    fetched_ms: dict[str, int]
    """Time at which each list was last known to be current."""
    failed: list[FailedSource]
    """Sources that this agent couldn't fetch, and that nobody has fetched since."""
    unfetched: list[str]
    """Package sources that have no downloaded list and no recorded fetch error."""

    @property
    def gap(self) -> str | None:
        """A message that names the package lists which failed to download or are missing; None if there are none."""
        messages = []
        if self.failed:
            first, *others = self.failed
            if first.name == ALL_SOURCES:
                messages.append(first.error)
            else:
                messages.append(f"{first.name} was not fetched ({first.error})")
            if others:
                messages.append(f"nor {some_names(each.name for each in others)}")
        if self.unfetched:
            messages.append(
                f"no package lists for {some_names(self.unfetched, 2)}; `qd patches --refresh` fetches them"
            )
        return "; ".join(messages) or None


def _load_refresh(folder: Path, sources: Iterable[str]) -> Refresh:
    """Returns the result of the last fetch; an empty one if its file is missing or corrupt."""
    try:
        stored = msgspec.json.decode((folder / REFRESH_FILE).read_bytes())
        upgrade_refresh(stored, sources)
        return msgspec.convert(stored, Refresh)
    except (OSError, msgspec.MsgspecError, *MALFORMED):
        return Refresh(0)


def _has_other_program_fetched_all(manager: Manager, last_refresh: Refresh) -> bool:
    """Returns True if another program has fetched every package list since this agent's fetch failed.

    After a failed fetch, this agent leaves a marker file among the package lists. The package manager deletes that
    file only when an update succeeds for every source.
    """
    return last_refresh.is_marked and not manager.is_marked()


def read_lists(manager: Manager, folder: Path) -> SourceLists:
    """Returns when each repository's package list was last fetched, and which lists failed or are missing.

    A list's time is the latest of three: the time of its file, this agent's last successful fetch (recorded in
    `folder`), and a complete fetch by another program. A repository is called a source here.
    """
    # A source's time is None if its list is missing. Below, a time of 0 means that no fetch is known.
    file_times = manager.lists()
    last_attempt_ms = manager.tried_ms()
    last_refresh = _load_refresh(folder, file_times)
    other_program_fetch_ms = 0
    if _has_other_program_fetched_all(manager, last_refresh):
        other_program_fetch_ms = last_attempt_ms or 0
    latest_times = {
        name: max(at_ms, last_refresh.sources.get(name, 0), other_program_fetch_ms)
        for name, at_ms in file_times.items()
        if at_ms
    }

    # Sources without a list are passed with the time 0, so that they still count as configured.
    failed = _still_failed(last_refresh, dict.fromkeys(file_times, 0) | latest_times)
    failed_names = {each.name for each in failed}
    return SourceLists(
        # On a system copied from an image the files look new, but no list is newer than the last fetch attempt.
        fetched_ms={name: min(at_ms, last_attempt_ms or at_ms) for name, at_ms in latest_times.items()},
        failed=failed,
        unfetched=[name for name in file_times if name not in latest_times and name not in failed_names],
    )


def _still_failed(last_refresh: Refresh, fetched_ms: dict[str, int]) -> list[FailedSource]:
    """Returns the sources that failed in `last_refresh`, are still configured, and haven't been fetched since."""
    latest_ms = {**fetched_ms, ALL_SOURCES: max(fetched_ms.values(), default=0)}
    return [
        each
        for each in last_refresh.failed
        if each.name in latest_ms and latest_ms[each.name] <= last_refresh.at_ms
    ]


def refresh(manager: Manager, folder: Path) -> FetchResult:
    """Fetches the package lists, and stores each source's success or failure in `folder`."""
    failing_since_ms = {each.name: each.since_ms for each in read_lists(manager, folder).failed}
    fetched = manager.refresh()
    # `fetched.failed` has an error per source. `fetched.error` is the error of the fetch as a whole.
    errors = fetched.failed
    if not errors and fetched.error:
        # No single source is to blame, so the error is stored under a placeholder name.
        errors = {ALL_SOURCES: fetched.error}
    # After a failure, leave a marker file that the package manager deletes at its next fully successful update.
    # `read_lists` can then detect such an update by another program.
    is_marked = manager.mark() if errors else False

    sources = manager.lists()
    last_refresh = _load_refresh(folder, sources)
    now_ms = wall_ms()
    # The time of the last successful fetch of each source that is still configured.
    success_ms = {name: at_ms for name, at_ms in last_refresh.sources.items() if name in sources}
    failed = []
    for name, error in errors.items():
        # Distinguishes a source that has stopped working from one that has never worked.
        was_fetched = bool(success_ms) if name == ALL_SOURCES else name in success_ms
        failed.append(FailedSource(name, error, failing_since_ms.get(name, now_ms), was_fetched))
    # If any source responded, each source without an error counts as fetched.
    if fetched.has_any_source:
        success_ms |= {name: now_ms for name in sources if name not in errors}

    with contextlib.suppress(OSError):
        store(folder / REFRESH_FILE, Refresh(now_ms, success_ms, failed, is_marked))
    return fetched
