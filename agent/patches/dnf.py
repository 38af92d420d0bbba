"""Reads and installs upgrades with dnf, versions 4 and 5."""

import contextlib
import functools
import os
import platform
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from agent.patches.kernels import is_kernel
from agent.patches.manager import (
    FetchResult,
    ManagerFailed,
    ProgramResult,
    check_output,
    error_line,
    run,
    sort_by_priority,
)
from agent.patches.package_state import Plan, dnf_lists
from agent.protocol.lists.patches import Package

PROGRAM = "dnf"
ERRORS = ("Error:", "Failed to", "Cache-only", "Problem")
SKIPPED = (*ERRORS, "Ignoring repositories", ">>> Librepo error", ">>> Usable URL not found")
"""Prefixes of dnf output lines that show a failed fetch, even with exit status 0. Other `>>>` lines may concern
only one of several mirrors."""
FETCH_ERRORS = (*SKIPPED, ">>> ")
STRICT = "--setopt=*.skip_if_unavailable=False"
LENIENT = "--setopt=*.skip_if_unavailable=True"
"""dnf option that treats an unreachable or uncached repository as having no upgrades."""
RELEASE_FILE = Path("/etc/dnf/vars/releasever")
HAS_UPGRADES = 100
"""Exit status of `dnf check-update` when upgrades are available."""
SKIP_BROKEN = "--setopt=best=False"
"""dnf option that skips a package whose dependency is locked or excluded, and upgrades the rest."""
INSTALLED = r"%{NAME}.%{ARCH} %{INSTALLTIME} %|EPOCH?{%{EPOCH}:}|%{VERSION}-%{RELEASE}\n"
_LISTED = re.compile(r"^(\S+\.\w+)\s+(\S+-\S+)\s+(\S+) *$", re.MULTILINE)
_SECTION = re.compile(
    r"^(Installing|Upgrading|Downgrading|Removing|Skipping).*:\n((?:[ (].*\n)+)", re.MULTILINE
)
_ROW = re.compile(r"^ (\S+)\s+(\w+)\s+(\S+-\S+)\s", re.MULTILINE)
_REPLACED = re.compile(r"^ +replacing\s+(\S+?)(?:\.\w+|\s+\w+)\s+\S+-\S+", re.MULTILINE)
_SAVED = re.compile(r"(/etc/.+) saved as \1\.rpmsave$", re.MULTILINE)


def read_upgrades(output: str) -> dict[str, str]:
    """Parses `dnf check-update` into the new versions, by `NAME.ARCH`. Handles rows that wrap over several lines."""
    return {name: version.removeprefix("0:") for name, version, _ in _parse_upgrade_rows(output)}


def _parse_upgrade_rows(output: str) -> list[tuple[str, str, str]]:
    """Returns name, version and repository of each row in the output of `check-update`."""
    return _LISTED.findall(re.split(r"^Obsoleting [Pp]ackages", output, flags=re.MULTILINE)[0])


def release_lock() -> str | None:
    """Returns a warning if the host runs Amazon Linux pinned to one release, whose repositories never get upgrades."""
    with contextlib.suppress(OSError, ValueError):
        system = platform.freedesktop_os_release()
        is_amazon = system["ID"] == "amzn" and system.get("VERSION_ID") != "2"
        if is_amazon and not (RELEASE_FILE.exists() and RELEASE_FILE.read_text().strip() == "latest"):
            return f"it is locked to its release of Amazon Linux, which gets no upgrades; write `latest` to {RELEASE_FILE}"
    return None


def read_installed(output: str) -> dict[str, str]:
    """Parses `rpm -qa` into versions by `NAME.ARCH`. If several versions are installed, the last installed wins."""
    rows = [row for row in map(str.split, output.splitlines()) if len(row) == 3 and row[1].isdecimal()]
    return {
        name: version.removeprefix("0:") for name, _, version in sorted(rows, key=lambda row: int(row[1]))
    }


def read_transaction(output: str, installed: Mapping[str, str], fixes: Collection[str]) -> Plan:
    """Parses the transaction table of `dnf upgrade`. An old kernel that makes room for a new one doesn't count as
    removed.
    """
    installing: dict[str, str] = {}
    removing = set(_REPLACED.findall(output))
    skipped = set()
    for action, table in _SECTION.findall(output):
        for name, arch, version in _ROW.findall(table):
            if action == "Removing":
                removing.add(name)
            elif action == "Skipping":
                skipped.add(name)
            else:
                installing[f"{name}.{arch}"] = version.removeprefix("0:")
    packages = sort_by_priority(_packages(installing, installed, fixes))
    names = {key.rpartition(".")[0] for key in installing}
    removed = sorted(name for name in removing - names if not name.startswith(("kernel", "kmod-")))
    return Plan(packages=packages, removed=removed, kept_back=sorted(skipped - names))


def _packages(
    new: Mapping[str, str], installed: Mapping[str, str], fixes: Collection[str]
) -> Iterator[Package]:
    """Yields a Package for each entry of `new`. A name keeps its `.ARCH` suffix only if it would otherwise be ambiguous."""
    names = [key.rpartition(".")[0] for key in new]
    for name, (key, version) in zip(names, new.items(), strict=True):
        yield Package(name if names.count(name) == 1 else key, installed.get(key), version, key in fixes)


class Dnf:
    """Package manager backend for Fedora, RHEL and their derivatives. dnf waits for its locks by itself."""

    name = "dnf"
    program = PROGRAM

    def __init__(self) -> None:
        self._options = [LENIENT]

    @functools.cached_property
    def _enabled(self) -> list[str]:
        """The ids of the enabled repositories. Uses `dnf repolist`, because dnf 5 configures them in several folders."""
        output = run([PROGRAM, "--quiet", "--cacheonly", "repolist"]).output
        return re.findall(r"^([\w.:-]+) ", output.partition("repo id")[2].partition("\n")[2], re.MULTILINE)

    def has_sources(self) -> bool:
        return any(Path("/etc/yum.repos.d").glob("*.repo"))

    def _files(self) -> dict[str, Path | None]:
        """Returns the newest cached package list of each repository, or None. Cache folders are named `ID-HASH`."""
        by_age = sorted(dnf_lists(), key=lambda path: path.stat().st_mtime_ns)
        cached = {path.parents[1].name.rpartition("-")[0]: path for path in by_age}
        return {name: cached.get(name) for name in self._enabled or cached}

    def lists(self) -> dict[str, int | None]:
        return {
            name: path.stat().st_mtime_ns // 1_000_000 if path else None
            for name, path in self._files().items()
        }

    def mark(self) -> bool:
        return False

    def is_marked(self) -> bool:
        return False

    def tried_ms(self) -> int | None:
        return None

    def pending(self) -> Plan:
        listed = _check_update(LENIENT if None in self.lists().values() else STRICT)
        new = read_upgrades(listed)
        fixes = read_upgrades(_check_update(LENIENT, "--security")) if new else {}
        plan = Plan(packages=sort_by_priority(_packages(new, _installed(), fixes)))
        if new and os.geteuid() == 0:
            with contextlib.suppress(ManagerFailed):
                removed = self._transaction(["--cacheonly"], fixes).removed
                plan = msgspec.structs.replace(plan, removed=removed)
        return self._with_caveats(plan, listed, fixes)

    def _with_caveats(self, plan: Plan, listed: str, fixes: Collection[str]) -> Plan:
        """Returns the plan with caveats about security fixes that may go unrecognized, and about a pinned release.

        Only repositories with `updateinfo` metadata identify security fixes. `listed` is the output of `dnf
        check-update`, and `fixes` names the packages that are known to be security fixes.
        """
        indexes = {name: path.with_name("repomd.xml") for name, path in self._files().items() if path}
        sources_with_updateinfo = {
            name for name, path in indexes.items() if path.exists() and b'"updateinfo' in path.read_bytes()
        }
        unjudged = [
            key.rpartition(".")[0]
            for key, _, source in _parse_upgrade_rows(listed)
            if is_kernel(key) and source not in sources_with_updateinfo and key not in fixes
        ]
        return msgspec.structs.replace(
            plan,
            marks_security=bool(sources_with_updateinfo or fixes),
            unjudged=unjudged,
            note=release_lock(),
        )

    def refresh(self) -> FetchResult:
        """Fetches the package lists, and after an error retries each repository separately.

        dnf stops at the first failure, and dnf 5 doesn't name a repository that it skips.
        """
        error = _fetch()
        if error is None:
            return FetchResult(None, has_any_source=True)
        names = self._enabled
        errors = {name: _fetch(f"--repo={name}") if len(names) > 1 else error for name in names}
        failed = {name: message for name, message in errors.items() if message}
        has_recovered = bool(names) and not failed
        summary = None if has_recovered else f"{PROGRAM}: {error}"
        return FetchResult(summary, has_any_source=len(failed) < len(names), failed=failed)

    def leave_out(self, sources: Collection[str]) -> None:
        self._options = [LENIENT, *(f"--disablerepo={name}" for name in sources if name in self._enabled)]

    def plan(self, security: bool) -> Plan:
        fixes = read_upgrades(_check_update(*self._options, "--security"))
        plan = self._transaction(["--security"] if security else [], fixes)
        return self._with_caveats(plan, _check_update(*self._options) if security else "", fixes)

    def _transaction(self, options: Sequence[str], fixes: Collection[str]) -> Plan:
        """Simulates `dnf upgrade`, and returns the plan.

        Tries `--best --allowerasing` first, to reveal upgrades that require a removal. dnf would otherwise skip them.
        """
        for solver_options in (("--best", "--allowerasing"), (SKIP_BROKEN,)):
            result = run([PROGRAM, "--assumeno", "upgrade", *self._options, *options, *solver_options])
            if not result.status or "Transaction Summary" in result.output:
                return read_transaction(result.output, _installed(), fixes)
        raise ManagerFailed(f"{PROGRAM}: {error_line(result.output, ERRORS)}")

    def upgrade(self, plan: Plan, security: bool, *, download_only: bool) -> None:
        options = list(self._options)
        if security:
            options.append("--security")
        options.append(SKIP_BROKEN)
        if download_only:
            options.append("--downloadonly")
        result = run([PROGRAM, "-y", "upgrade", *options], show=True)
        _restore_edited_configs(result)
        check_output(PROGRAM, result, ERRORS)


def _fetch(*options: str) -> str | None:
    """Runs `dnf makecache`. Returns an error message, or None on success."""
    result = run([PROGRAM, "-y", "--refresh", STRICT, *options, "makecache"], show=True)
    if not result.status and not any(line.startswith(SKIPPED) for line in result.output.splitlines()):
        return None
    return error_line(result.output, FETCH_ERRORS) or f"exit {result.status}"


def _check_update(*options: str) -> str:
    result = run([PROGRAM, "--quiet", "--cacheonly", "check-update", *options])
    return check_output(PROGRAM, result, ERRORS, (0, HAS_UPGRADES))


def _installed() -> dict[str, str]:
    return read_installed(check_output("rpm", run(["rpm", "-qa", "--queryformat", INSTALLED]), ("error:",)))


def _restore_edited_configs(result: ProgramResult) -> None:
    """Restores the locally edited configuration files that an upgrade has replaced.

    Unless a package marks a file as `noreplace`, rpm moves the edited file to `NAME.rpmsave`. This function moves it
    back, and keeps the package's version as `NAME.rpmnew`.
    """
    for name in _SAVED.findall(result.output):
        with contextlib.suppress(OSError):  # the new version has no such file
            Path(name).rename(f"{name}.rpmnew")
            Path(f"{name}.rpmsave").rename(name)
            print(f"{name} keeps its local changes; the package's version is {name}.rpmnew", flush=True)
