"""State of a host's packages, as the short-lived processes hand it to the agent, and the files whose change outdates it."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import TypeVar

import msgspec

from agent.core.lists.patches import Package
from agent.process.system.small_files import write_file
from discovery.wording import span_text

S = TypeVar("S", bound=msgspec.Struct)

STATE_FILE, REFRESH_FILE, PLAN_FILE = "patches.json", "refresh.json", "plan.json"
LISTS_GOOD_MS = 7 * 86_400_000
"""Age from which lists say nothing about what is pending."""
WATCHED = (
    *("/var/lib/dpkg/status", "/var/lib/apt/lists", "/var/lib/apt/lists/partial"),
    *("/var/lib/rpm/rpmdb.sqlite", "/var/lib/rpm/Packages", "/usr/lib/sysimage/rpm/rpmdb.sqlite"),
    *("/run/reboot-required", "/run/reboot-required.pkgs", "/boot", "/usr/lib/modules"),
)
SETTINGS = (
    *("/etc/apt", "/etc/apt/sources.list.d", "/etc/apt/preferences.d"),
    *("/etc/dnf", "/etc/dnf/plugins", "/etc/yum.repos.d"),
)
"""Folders with sources, pins and locked versions."""
DNF_CACHES = ("/var/cache/dnf", "/var/cache/libdnf5")


class Refresh(msgspec.Struct, frozen=True):
    """The last attempt of this agent to fetch the lists."""

    at_ms: int
    fetched_ms: int | None
    """Time at which all lists were last known to be current."""
    error: str | None = None


class PackageState(msgspec.Struct, frozen=True, kw_only=True):
    """Result of one reading."""

    stamp: str
    """Result of `stamp_files` before the reading."""
    manager: str | None = None
    packages: list[Package] | None = None
    """Pending upgrades; None if they aren't known."""
    kept_back: list[str] = []
    reason: str | None = None
    fetched_ms: int | None = None
    reboot_needed: bool | None = None
    reboot_reason: str | None = None
    can_refresh: bool = False
    refresh_failure: Refresh | None = None
    """This agent's last attempt to fetch the lists, if it failed and nobody has fetched them since."""

    def as_of(self, now_ms: int) -> PackageState:
        """Returns the state without its packages if the lists are too old by now."""
        if self.packages is None or self.fetched_ms is None or now_ms - self.fetched_ms <= LISTS_GOOD_MS:
            return self
        old = f"its lists are {span_text(now_ms - self.fetched_ms)} old"
        why = f"{old}; {self.reason or '`qd patches --refresh` fetches new ones'}"
        return msgspec.structs.replace(self, packages=None, kept_back=[], reason=why)


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """Changes that an upgrade is about to make, or the reason why it can't."""

    packages: list[Package] = []
    """Security fixes first, then other upgrades, then new packages."""
    removed: list[str] = []
    unfinished: list[str] = []
    """Packages that an earlier run has left half installed."""
    kept_back: list[str] = []
    note: str | None = None
    """Says which lists could not be fetched."""
    error: str | None = None

    @property
    def has_work(self) -> bool:
        return bool(self.packages or self.unfinished)


def dnf_lists() -> list[Path]:
    """Returns the files that dnf touches whenever it finds a repository's list current."""
    return sorted(path for cache in DNF_CACHES for path in Path(cache).glob("*/repodata/*primary*"))


def stamp_files(folder: Path) -> str:
    """Returns a text that changes with the installed packages, the lists, and the programs that would be asked. Blocks."""
    found = [os.environ.get("PATH", ""), str(Path("/proc/sys/kernel/random/boot_id").read_bytes())]
    for path in (*WATCHED, *map(str, (*dnf_lists(), folder / REFRESH_FILE))):
        with contextlib.suppress(OSError):
            found.append(str(os.stat(path).st_ctime_ns))  # noqa: PTH116 - at each look
    for path in SETTINGS:
        with contextlib.suppress(OSError), os.scandir(path) as entries:
            found.append(str(sum(entry.stat(follow_symlinks=False).st_ctime_ns for entry in entries)))
    return " ".join(found)


def load(path: Path, kind: type[S]) -> S | None:
    """Returns what `store` wrote; None if it is missing or damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except (OSError, msgspec.MsgspecError):
        return None


def store(path: Path, value: msgspec.Struct) -> None:
    """Writes a file that other processes may read or write at the same time. Raises OSError."""
    write_file(path, msgspec.json.encode(value), durable=False, shared=True)
