"""Parses package changes from the logs of dpkg and pacman. Pure.

Both log in local time. dpkg omits the time zone, so the caller's is used.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime, tzinfo

from msgspec.structs import replace

from agent.host.changes.change import Change

_DPKG = re.compile(
    r"(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) (install|upgrade|remove|configure|status [a-z-]+)"
    r" (?P<name>[^ :]+)(:[^ ]+)? ([^ ]+)(?: (?P<new_version>[^ ]+))?\s*"
)
_DPKG_STARTUP = re.compile(r"[\d-]+ [\d:]+ startup .*")
_SAME_RUN_MS = 600_000
"""Identical changes to several architectures of a package within this time are merged."""
_PACMAN = re.compile(
    r"\[([^\]]+)\] \[ALPM\] (installed|upgraded|downgraded|reinstalled|removed) ([^ ]+) \((.+)\)\s*"
)
_NONE = "<none>"

type Parser = Callable[[Iterable[str], tzinfo | None], Iterator[Change]]


@dataclass
class _Step:
    """One dpkg action on a package, such as `upgrade`, with the last status that dpkg logged during the action."""

    at_ms: int
    action: str
    name: str
    architecture: str | None
    old: str
    new: str
    status: str = ""
    version: str = ""
    ends_run: bool = True
    """True if this was the last action of a dpkg run."""

    def change(self) -> Change | None:
        """Converts this dpkg action to a package change, by the last status that dpkg logged for the package.

        Returns None if dpkg rolled the action back, or only configured the package.
        """
        # dpkg also logs an old version for a removed package whose configuration files remained.
        before = None if self.action == "install" or self.old == _NONE else self.old
        # `half-installed` and `half-configured` are normal while dpkg works. As the outcome of dpkg's last
        # action, or of `configure`, they mean that the package was left broken.
        if self.status.startswith("half-") and (self.ends_run or self.action == "configure"):
            return Change(self.at_ms, "package", self.name, before, f"{self.version} ({self.status})")
        if self.action == "configure":
            return None
        if self.action == "remove":
            if self.status == "installed":  # The removal was rolled back.
                return None
            return Change(self.at_ms, "package", self.name, before, None)
        # An install or upgrade was rolled back if it ended with another version, or with none installed.
        is_settled = bool(self.status) and not self.status.startswith("half-")
        if is_settled and (self.version != self.new or self.status in ("not-installed", "config-files")):
            return None
        return Change(self.at_ms, "package", self.name, before, self.new)


def dpkg_changes(lines: Iterable[str], zone: tzinfo | None = None) -> Iterator[Change]:
    """Yields the package changes in lines of dpkg.log. `zone` defaults to the local time zone.

    Rolled-back actions are skipped. A package that was left broken has its status after the version, as in `2.0
    (half-configured)`. A package with several architectures is listed once.
    """
    changes: list[Change] = []
    latest: dict[str, tuple[int, _Step]] = {}  # (index in `changes`, step), by package name
    for step in _dpkg_steps(lines, zone):
        change = step.change()
        if change is None:
            continue

        index, previous_step = latest.get(step.name, (0, None))
        if previous_step is not None and step.at_ms - previous_step.at_ms <= _SAME_RUN_MS:
            previous = changes[index]
            if step.action == "configure" and previous.after in (step.old, change.after):
                # A failed configuration amends the installation that it belongs to.
                changes[index] = replace(previous, after=change.after)
                continue
            is_other_architecture = previous_step.architecture != step.architecture
            if is_other_architecture and replace(previous, at_ms=step.at_ms) == change:
                continue
        latest[step.name] = len(changes), step
        changes.append(change)
    yield from changes


def _dpkg_steps(lines: Iterable[str], zone: tzinfo | None) -> Iterator[_Step]:
    """Groups the lines of dpkg.log into steps: an action line, and the status lines that follow it."""
    step = None
    for line in lines:
        match = _DPKG.fullmatch(line)
        if match is None:
            if step is not None and _DPKG_STARTUP.fullmatch(line):
                yield step
                step = None
            continue

        timestamp, action, name, architecture, version, new_version = match.groups()
        if action.startswith("status "):
            if step is not None and (step.name, step.architecture) == (name, architecture):
                step.status = action.removeprefix("status ")
                step.version = version
            continue

        at_ms = _time_ms(timestamp, zone) if new_version else None
        if at_ms is None:
            continue
        if step is not None:
            step.ends_run = False
            yield step
        step = _Step(at_ms, action, name, architecture, version, new_version)
    if step is not None:
        yield step


def without_last_package(lines: Iterable[str], held: list[str]) -> Iterator[str]:
    """Yields the lines of dpkg.log, except those about the last package, which are put in `held` instead.

    While dpkg is running, the outcome for that package isn't known yet.
    """
    name = None
    for line in lines:
        match = _DPKG.fullmatch(line)
        if match is not None and match["new_version"] and match["name"] != name:
            name = match["name"]
            yield from held
            held.clear()
        held.append(line)


def pacman_changes(lines: Iterable[str], zone: tzinfo | None = None) -> Iterator[Change]:
    """Yields the changes in lines of pacman.log. Versions before 5.2 wrote no time zone."""
    for line in lines:
        match = _PACMAN.fullmatch(line)
        if match is None:
            continue
        timestamp, action, name, versions = match.groups()
        at_ms = _time_ms(timestamp, zone)
        if at_ms is None:
            continue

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
    except ValueError, OverflowError, OSError:
        return None
