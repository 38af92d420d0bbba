"""Package state that child processes pass to the agent, and the fingerprint that shows when the state is outdated."""

import contextlib
import os
from pathlib import Path
from typing import Literal

import msgspec

from agent.patches.kernels import is_kernel
from agent.protocol.lists.patches import Package
from agent.system.files.small_files import write_file
from agent.system.platform.privileges import is_confined
from agent.text.masking import Source, mask
from discovery.time_units import WEEK_MS
from discovery.wording import some_names, span_text

STATE_FILE = "patches.json"
REFRESH_FILE = "refresh.json"
PLAN_FILE = "plan.json"
LISTS_MAX_AGE_MS = WEEK_MS
"""Age of the package lists beyond which pending upgrades count as unknown."""
WATCHED = (
    *("/var/lib/dpkg/status", "/var/lib/apt/lists", "/var/lib/apt/lists/partial"),
    *("/var/lib/rpm/rpmdb.sqlite", "/var/lib/rpm/Packages", "/usr/lib/sysimage/rpm/rpmdb.sqlite"),
    *("/run/reboot-required", "/run/reboot-required.pkgs", "/boot", "/usr/lib/modules"),
)
SETTINGS = (
    *("/etc/apt", "/etc/apt/sources.list.d", "/etc/apt/preferences.d"),
    *("/etc/dnf", "/etc/dnf/plugins", "/etc/dnf/vars", "/etc/dnf/repos.override.d", "/etc/yum.repos.d"),
)
"""Configuration folders of apt and dnf, with package sources, pins and version locks."""
DNF_CACHES = ("/var/cache/dnf", "/var/cache/libdnf5")
ALL_SOURCES = "package sources"
"""Placeholder source name for a fetch error that can't be attributed to one package source."""
RELOAD_FAILED = "last reload failed"


class FailedSource(msgspec.Struct, frozen=True):
    """A package source whose list could not be fetched."""

    name: str
    error: str
    since_ms: int
    """Time of the first of the source's consecutive failures."""
    was_fetched: bool
    """True if this agent has fetched the source successfully before."""


class Refresh(msgspec.Struct, frozen=True):
    """Result of this agent's last attempt to fetch the package lists."""

    at_ms: int
    sources: dict[str, int] = {}
    """Time of this agent's last successful fetch of each package source."""
    failed: list[FailedSource] = []
    is_marked: bool = False
    """True if a failed fetch left a marker file, which the next successful update by anyone removes."""


class StaleUnits(msgspec.Struct, frozen=True):
    """The systemd units that still run a program or library which has been replaced on disk."""

    pids: dict[str, int] | None = None
    """The pid of one process with outdated code in each unit; None if the agent may not read other processes."""
    restartable: list[str] = []
    error: str | None = None
    """Error that prevented finding the outdated units, or deciding which of them may be restarted."""
    reload_failed: list[str] = []
    """Units that aren't restartable because their last reload failed."""

    @property
    def warning(self) -> str | None:
        """A warning about the units that weren't restarted because their last reload failed, or None."""
        if not self.reload_failed:
            return None
        return f"{RELOAD_FAILED}, so not restarted: {some_names(self.reload_failed)} (fix the configuration, then reload)"


class ForecastRequest(msgspec.Struct, frozen=True):
    """Input for predicting which units the pending upgrades will restart."""

    manager: str
    packages: list[Package]
    """Pending upgrades."""
    never: list[str]
    """Patterns of further units that must not be restarted."""


class PackageState(msgspec.Struct, frozen=True, kw_only=True):
    """Snapshot of a host's pending upgrades, package sources and need for a reboot."""

    stamp: str
    """Fingerprint of the package manager's files before this snapshot was read; see `stamp_files`."""
    manager: str | None = None
    packages: list[Package] | None = None
    """Pending upgrades; None if they aren't known."""
    kept_back: list[str] = []
    kept_fixes: list[str] = []
    reason: str | None = None
    fetched_ms: int | None = None
    reboot_needed: bool | None = None
    reboot_reason: str | None = None
    can_refresh: bool = False
    sources: dict[str, int] = {}
    """Time at which the list of each source was last known to be current."""
    failed_sources: list[FailedSource] = []
    is_partial: bool = False
    """True if there may be more upgrades than the lists show."""
    marks_security: bool | None = None
    removed: list[str] = []
    old_kernels: list[str] = []

    @property
    def security(self) -> int | None:
        """The number of pending security fixes; None instead of 0 if incomplete metadata may be hiding some."""
        count = sum(each.security for each in self.packages or ())
        is_incomplete = self.is_partial or self.marks_security is False
        if count == 0 and is_incomplete:
            return None
        return count

    def as_of(self, now_ms: int) -> PackageState:
        """Returns this state, with pending upgrades marked unknown if the package lists are too old at `now_ms`."""
        if self.packages is None or self.fetched_ms is None or now_ms - self.fetched_ms <= LISTS_MAX_AGE_MS:
            return self
        old = f"package lists are {span_text(now_ms - self.fetched_ms)} old"
        reason = f"{old}; {self.reason or '`qd patches --refresh` fetches new ones'}"
        return msgspec.structs.replace(
            self, packages=None, kept_back=[], kept_fixes=[], removed=[], old_kernels=[], reason=reason
        )


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """The package changes that an upgrade will make, or the error that prevents the upgrade."""

    packages: list[Package] = []
    """Security fixes first, then other upgrades, then new packages."""
    removed: list[str] = []
    unfinished: list[str] = []
    """Packages that an earlier run has left half installed."""
    kept_back: list[str] = []
    kept_fixes: list[str] = []
    """Packages whose security fix is blocked by a hold or a pin, or can't be installed."""
    marks_security: bool = True
    """False if no source marks security fixes."""
    unjudged: list[str] = []
    """Pending kernel packages of sources that mark no security fixes."""
    note: str | None = None
    """Message for the operator: why the plan may be incomplete or, after an installation, which kernels were removed."""
    unread: list[str] = []
    """Sources that could not be fetched."""
    without: list[str] = []
    """Sources that the upgrade leaves out."""
    error: str | None = None
    cause: Literal["unsupported", "no_source"] | None = None
    """Set for errors that don't stop a scheduled patch job: an unsupported package manager, or no reachable source."""

    @property
    def has_work(self) -> bool:
        return bool(self.packages or self.unfinished)

    @property
    def brings_kernel(self) -> bool:
        return any(map(is_kernel, (*(each.name for each in self.packages), *self.unfinished)))

    @property
    def security_note(self) -> str | None:
        """A warning that security fixes may go unrecognized because sources don't mark them, or None."""
        if not self.marks_security:
            return "no source marks security fixes"
        names = some_names(self.unjudged, 4)
        return f"not classified, because their source marks no security fixes: {names}" if names else None


def mask_errors(state: PackageState) -> PackageState:
    """Returns a copy of `state` with secrets masked in its error messages.

    The agent has to do the masking, because the child process that produces the state has no list of the secrets.
    """
    failed_sources = [
        msgspec.structs.replace(source, error=mask(Source.PACKAGE_MANAGER, source.error))
        for source in state.failed_sources
    ]
    reason = state.reason and mask(Source.PACKAGE_MANAGER, state.reason)
    return msgspec.structs.replace(state, reason=reason, failed_sources=failed_sources)


def mask_plan_errors(plan: Plan) -> Plan:
    """Returns a plan without secrets in its error and note."""
    error = plan.error and mask(Source.PACKAGE_MANAGER, plan.error)
    note = plan.note and mask(Source.PACKAGE_MANAGER, plan.note)
    return msgspec.structs.replace(plan, error=error, note=note)


def join_messages(*texts: str | None) -> str | None:
    """Joins the distinct non-empty texts with semicolons; None if there are none."""
    return "; ".join(dict.fromkeys(filter(None, texts))) or None


def dnf_lists() -> list[Path]:
    """Returns dnf's cached package lists. dnf updates a list's mtime whenever it confirms that the list is current."""
    caches = filter(os.path.isdir, DNF_CACHES)
    return sorted(path for cache in caches for path in Path(cache).glob("*/repodata/*primary*"))


def stamp_files(folder: Path) -> str:
    """Returns a fingerprint for detecting that the cached package state is outdated. Does blocking I/O.

    It changes with the installed packages, the package lists, the package manager's configuration, PATH, and each boot.
    """
    parts = [os.environ.get("PATH", ""), str(Path("/proc/sys/kernel/random/boot_id").read_bytes())]
    if is_confined():  # A state that was read with other privileges has the wrong `can_refresh`.
        parts.append("confined")
    for path in (*WATCHED, *map(str, (*dnf_lists(), folder / REFRESH_FILE))):
        with contextlib.suppress(OSError):
            parts.append(str(os.stat(path).st_ctime_ns))  # noqa: PTH116 - runs on every poll
    for path in SETTINGS:
        with contextlib.suppress(OSError), os.scandir(path) as entries:
            parts.append(str(sum(entry.stat(follow_symlinks=False).st_ctime_ns for entry in entries)))
    return " ".join(parts)


def load[S: msgspec.Struct](path: Path, kind: type[S]) -> S | None:
    """Decodes a JSON file as `kind`; None if the file is missing or corrupt."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except OSError, msgspec.MsgspecError:
        return None


def store(path: Path, value: msgspec.Struct) -> None:
    """Writes a file that other processes may read or write at the same time.

    Raises OSError if the file can't be written.
    """
    write_file(path, msgspec.json.encode(value), durable=False, shared=True)
