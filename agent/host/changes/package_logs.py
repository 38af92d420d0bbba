"""Changes of packages as the logs of dpkg and pacman tell them. Pure.

Both write local time. dpkg gives no time zone at all, so the caller's is used.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime, tzinfo

from agent.host.changes.change import Change

_DPKG = re.compile(
    r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) (install|upgrade|remove) ([^ :]+)(?::[^ ]+)? ([^ ]+) ([^ ]+)\s*"
)
_PACMAN = re.compile(
    r"\[([^\]]+)\] \[ALPM\] (installed|upgraded|downgraded|reinstalled|removed) ([^ ]+) \((.+)\)\s*"
)
_NONE = "<none>"

Parser = Callable[[Iterable[str], tzinfo | None], Iterator[Change]]


def dpkg_changes(lines: Iterable[str], zone: tzinfo | None = None) -> Iterator[Change]:
    """Yields the changes in lines of dpkg.log. Without `zone` their times are local ones."""
    for line in lines:
        if (found := _DPKG.fullmatch(line)) is None or (at_ms := _time_ms(found[1], zone)) is None:
            continue
        action, name, old, new = found.groups()[1:]
        if action == "remove":
            yield Change(at_ms, "package", name, old, None)
        else:  # dpkg names the version before also for a package that had only left its settings
            yield Change(at_ms, "package", name, old if action == "upgrade" and old != _NONE else None, new)


def pacman_changes(lines: Iterable[str], zone: tzinfo | None = None) -> Iterator[Change]:
    """Yields the changes in lines of pacman.log. Versions before 5.2 wrote no time zone."""
    for line in lines:
        if (found := _PACMAN.fullmatch(line)) is None or (at_ms := _time_ms(found[1], zone)) is None:
            continue
        action, name, versions = found.groups()[1:]
        old, arrow, new = versions.partition(" -> ")
        if arrow:
            yield Change(at_ms, "package", name, old, new)
        else:
            before = None if action == "installed" else versions
            yield Change(at_ms, "package", name, before, None if action == "removed" else versions)


def _time_ms(text: str, zone: tzinfo | None) -> int | None:
    try:
        at = datetime.fromisoformat(text)
        return round((at if at.tzinfo else at.replace(tzinfo=zone)).timestamp() * 1000)
    except (ValueError, OverflowError, OSError):
        return None
