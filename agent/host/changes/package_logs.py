"""Changes of packages as the logs of dpkg and pacman tell them. Pure.

Both write local time. dpkg gives no time zone at all, so the caller's is used.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime, tzinfo

from msgspec.structs import replace

from agent.host.changes.change import Change

_DPKG = re.compile(
    r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) (install|upgrade|remove|configure|status [a-z-]+)"
    r" ([^ :]+)(:[^ ]+)? ([^ ]+)(?: ([^ ]+))?\s*"
)
_DPKG_STARTUP = re.compile(r"[\d-]+ [\d:]+ startup .*")
_SAME_RUN_MS = 600_000
"""Time within which the same change of a package is that of another architecture."""
_PACMAN = re.compile(
    r"\[([^\]]+)\] \[ALPM\] (installed|upgraded|downgraded|reinstalled|removed) ([^ ]+) \((.+)\)\s*"
)
_NONE = "<none>"

Parser = Callable[[Iterable[str], tzinfo | None], Iterator[Change]]


@dataclass
class _Step:
    """One action of dpkg on a package, with the last status that the package had in it."""

    at_ms: int
    action: str
    name: str
    architecture: str | None
    old: str
    new: str
    status: str = ""
    version: str = ""
    ends_run: bool = True

    def change(self) -> Change | None:
        """Returns what the step has changed; None if dpkg took it back, or has only configured the package."""
        # dpkg names the version before also for a package that had only left its settings
        before = None if self.action == "install" or self.old == _NONE else self.old
        if self.status.startswith("half-") and (self.ends_run or self.action == "configure"):
            return Change(self.at_ms, "package", self.name, before, f"{self.version} ({self.status})")
        if self.action == "configure":
            return None
        if self.action == "remove":
            return (
                None if self.status == "installed" else Change(self.at_ms, "package", self.name, before, None)
            )
        is_settled = bool(self.status) and not self.status.startswith("half-")
        if is_settled and (self.version != self.new or self.status in ("not-installed", "config-files")):
            return None
        return Change(self.at_ms, "package", self.name, before, self.new)


def dpkg_changes(lines: Iterable[str], zone: tzinfo | None = None) -> Iterator[Change]:
    """Yields the changes in lines of dpkg.log. Without `zone` their times are local ones.

    A step that failed and was taken back is none. A package that was left broken has that behind its version:
    `2.0 (half-configured)`. A package of several architectures is listed once."""
    found: list[Change] = []
    last_of: dict[str, tuple[int, _Step]] = {}
    for step in _dpkg_steps(lines, zone):
        if (change := step.change()) is None:
            continue
        if step.name in last_of and step.at_ms - last_of[step.name][1].at_ms <= _SAME_RUN_MS:
            at, last = last_of[step.name]
            if step.action == "configure" and found[at].after in (step.old, change.after):
                found[at] = replace(found[at], after=change.after)
                continue
            if last.architecture != step.architecture and replace(found[at], at_ms=step.at_ms) == change:
                continue
        last_of[step.name] = len(found), step
        found.append(change)
    yield from found


def _dpkg_steps(lines: Iterable[str], zone: tzinfo | None) -> Iterator[_Step]:
    step = None
    for line in lines:
        if (found := _DPKG.fullmatch(line)) is None:
            if step is not None and _DPKG_STARTUP.fullmatch(line):
                yield step
                step = None
        elif found[2].startswith("status "):
            if step is not None and (step.name, step.architecture) == (found[3], found[4]):
                step.status, step.version = found[2].removeprefix("status "), found[5]
        elif found[6] and (at_ms := _time_ms(found[1], zone)) is not None:
            if step is not None:
                step.ends_run = False
                yield step
            step = _Step(at_ms, found[2], found[3], found[4], found[5], found[6])
    if step is not None:
        yield step


def without_last_package(lines: Iterable[str], held: list[str]) -> Iterator[str]:
    """Yields lines of dpkg.log, and leaves in `held` those from the first step of the last package on. While dpkg runs,
    their outcome is open."""
    name = None
    for line in lines:
        if (found := _DPKG.fullmatch(line)) is not None and found[6] and found[3] != name:
            name = found[3]
            yield from held
            held.clear()
        held.append(line)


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
