"""Reads and installs upgrades with dnf, versions 4 and 5."""

from __future__ import annotations

import contextlib
import functools
import os
import platform
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from agent.core.lists.patches import Package
from agent.patches.kernels import is_kernel
from agent.patches.manager import Fetched, Finished, ManagerFailed, by_weight, checked, error_line, run
from agent.patches.package_state import Plan, dnf_lists

PROGRAM = "dnf"
ERRORS = ("Error:", "Failed to", "Cache-only", "Problem")
SKIPPED = (*ERRORS, "Ignoring repositories", ">>> Librepo error", ">>> Usable URL not found")
"""Lines by which a fetch has failed, whatever its status is. Other lines with `>>>` may be about one mirror of several."""
FETCH_ERRORS = (*SKIPPED, ">>> ")
STRICT, LENIENT = (f"--setopt=*.skip_if_unavailable={value}" for value in (False, True))
"""With the second, a repository that doesn't answer or has no list counts as one without upgrades."""
RELEASE_FILE = Path("/etc/dnf/vars/releasever")
HAS_UPGRADES = 100
"""Exit status of `check-update`."""
SKIP_BROKEN = "--setopt=best=False"
"""Leaves a package that needs a newer version of a locked or excluded one, and upgrades the others."""
INSTALLED = r"%{NAME}.%{ARCH} %{INSTALLTIME} %|EPOCH?{%{EPOCH}:}|%{VERSION}-%{RELEASE}\n"
_LISTED = re.compile(r"^(\S+\.\w+)\s+(\S+-\S+)\s+(\S+) *$", re.MULTILINE)
_SECTION = re.compile(
    r"^(Installing|Upgrading|Downgrading|Removing|Skipping).*:\n((?:[ (].*\n)+)", re.MULTILINE
)
_ROW = re.compile(r"^ (\S+)\s+(\w+)\s+(\S+-\S+)\s", re.MULTILINE)
_REPLACED = re.compile(r"^ +replacing\s+(\S+?)(?:\.\w+|\s+\w+)\s+\S+-\S+", re.MULTILINE)
_SAVED = re.compile(r"(/etc/.+) saved as \1\.rpmsave$", re.MULTILINE)


def read_upgrades(output: str) -> dict[str, str]:
    """Returns the new versions in the output of `check-update`, by `NAME.ARCH`. A long row takes several lines."""
    return {name: version.removeprefix("0:") for name, version, _ in _listed(output)}


def _listed(output: str) -> list[tuple[str, str, str]]:
    """Returns name, version and repository of each row in the output of `check-update`."""
    return _LISTED.findall(re.split(r"^Obsoleting [Pp]ackages", output, flags=re.MULTILINE)[0])


def release_lock() -> str | None:
    """Says so if this is an Amazon Linux whose repositories never change: each of its releases has its own."""
    with contextlib.suppress(OSError, ValueError):
        system = platform.freedesktop_os_release()
        is_amazon = system["ID"] == "amzn" and system.get("VERSION_ID") != "2"
        if is_amazon and not (RELEASE_FILE.exists() and RELEASE_FILE.read_text().strip() == "latest"):
            return f"it is locked to its release of Amazon Linux, which gets no upgrades; write `latest` to {RELEASE_FILE}"
    return None


def read_installed(output: str) -> dict[str, str]:
    """Returns the versions in rpm's output in the format INSTALLED. Of several kernels the latest counts."""
    rows = [row for row in map(str.split, output.splitlines()) if len(row) == 3 and row[1].isdecimal()]
    return {
        name: version.removeprefix("0:") for name, _, version in sorted(rows, key=lambda row: int(row[1]))
    }


def read_transaction(output: str, installed: Mapping[str, str], fixes: Collection[str]) -> Plan:
    """Returns the plan in the table that `dnf upgrade` prints. An old kernel that makes room for a new one is not listed
    as removed."""
    coming, going, skipped = dict[str, str](), set(_REPLACED.findall(output)), set[str]()
    for action, table in _SECTION.findall(output):
        for name, arch, version in _ROW.findall(table):
            if action in ("Removing", "Skipping"):
                (going if action == "Removing" else skipped).add(name)
            else:
                coming[f"{name}.{arch}"] = version.removeprefix("0:")
    packages = by_weight(_packages(coming, installed, fixes))
    names = {key.rpartition(".")[0] for key in coming}
    removed = sorted(name for name in going - names if not name.startswith(("kernel", "kmod-")))
    return Plan(packages=packages, removed=removed, kept_back=sorted(skipped - names))


def _packages(
    new: Mapping[str, str], installed: Mapping[str, str], fixes: Collection[str]
) -> Iterator[Package]:
    """Yields the packages, with the architecture only in names that need it."""
    names = [key.rpartition(".")[0] for key in new]
    for name, (key, version) in zip(names, new.items(), strict=True):
        yield Package(name if names.count(name) == 1 else key, installed.get(key), version, key in fixes)


class Dnf:
    """The `Manager` of Fedora, RHEL and their relatives. dnf waits for its locks by itself."""

    name, program = "dnf", PROGRAM

    def __init__(self) -> None:
        self._options = [LENIENT]

    @functools.cached_property
    def _enabled(self) -> list[str]:
        """The ids of the repositories. dnf 5 has them in several folders, and switches them off in another."""
        output = run([PROGRAM, "--quiet", "--cacheonly", "repolist"]).output
        return re.findall(r"^([\w.:-]+) ", output.partition("repo id")[2].partition("\n")[2], re.MULTILINE)

    def has_sources(self) -> bool:
        return any(Path("/etc/yum.repos.d").glob("*.repo"))

    def _files(self) -> dict[str, Path | None]:
        """Returns the newest list of each repository. Its folder is named `ID-HASH`."""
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
        plan = Plan(packages=by_weight(_packages(new, _installed(), fixes)))
        if new and os.geteuid() == 0:
            with contextlib.suppress(ManagerFailed):
                plan = msgspec.structs.replace(
                    plan, removed=self._transaction(["--cacheonly"], fixes).removed
                )
        return self._with_gaps(plan, listed, fixes)

    def _with_gaps(self, plan: Plan, listed: str, fixes: Collection[str]) -> Plan:
        """Adds what the repositories don't tell. Only one with `updateinfo` marks security fixes."""
        indexes = {name: path.with_name("repomd.xml") for name, path in self._files().items() if path}
        marking = {
            name for name, path in indexes.items() if path.exists() and b'"updateinfo' in path.read_bytes()
        }
        unjudged = [
            key.rpartition(".")[0]
            for key, _, source in _listed(listed)
            if is_kernel(key) and source not in marking and key not in fixes
        ]
        return msgspec.structs.replace(
            plan, marks_security=bool(marking or fixes), unjudged=unjudged, note=release_lock()
        )

    def refresh(self) -> Fetched:
        """dnf stops at the first repository that fails, and dnf 5 doesn't name one that it may skip. So after an error
        each is fetched by itself."""
        if (error := _fetch()) is None:
            return Fetched(None, some=True)
        names = self._enabled
        errors = {name: _fetch(f"--repo={name}") if len(names) > 1 else error for name in names}
        failed = {name: why for name, why in errors.items() if why}
        return Fetched(
            f"{PROGRAM}: {error}" if failed or not names else None, len(failed) < len(names), failed
        )

    def leave_out(self, sources: Collection[str]) -> None:
        self._options = [LENIENT, *(f"--disablerepo={name}" for name in sources if name in self._enabled)]

    def plan(self, security: bool) -> Plan:
        fixes = read_upgrades(_check_update(*self._options, "--security"))
        plan = self._transaction(["--security"] * security, fixes)
        return self._with_gaps(plan, _check_update(*self._options) if security else "", fixes)

    def _transaction(self, options: Sequence[str], fixes: Collection[str]) -> Plan:
        """Asks first what the newest versions would cost: otherwise dnf skips a package that needs another one removed."""
        for more in (("--best", "--allowerasing"), (SKIP_BROKEN,)):
            done = run([PROGRAM, "--assumeno", "upgrade", *self._options, *options, *more])
            if not done.status or "Transaction Summary" in done.output:
                return read_transaction(done.output, _installed(), fixes)
        raise ManagerFailed(f"{PROGRAM}: {error_line(done.output, ERRORS)}")

    def upgrade(self, plan: Plan, security: bool, *, download_only: bool) -> None:
        options = [
            *self._options,
            *["--security"] * security,
            SKIP_BROKEN,
            *["--downloadonly"] * download_only,
        ]
        done = run([PROGRAM, "-y", "upgrade", *options], show=True)
        _put_back_settings(done)
        checked(PROGRAM, done, ERRORS)


def _fetch(*options: str) -> str | None:
    """Fetches lists, and returns the error if that fails."""
    done = run([PROGRAM, "-y", "--refresh", STRICT, *options, "makecache"], show=True)
    if not done.status and not any(line.startswith(SKIPPED) for line in done.output.splitlines()):
        return None
    return error_line(done.output, FETCH_ERRORS) or f"exit {done.status}"


def _check_update(*options: str) -> str:
    done = run([PROGRAM, "--quiet", "--cacheonly", "check-update", *options])
    return checked(PROGRAM, done, ERRORS, (0, HAS_UPGRADES))


def _installed() -> dict[str, str]:
    return read_installed(checked("rpm", run(["rpm", "-qa", "--queryformat", INSTALLED]), ("error:",)))


def _put_back_settings(done: Finished) -> None:
    """Restores the edited files that rpm has replaced, as it does unless their package says `noreplace`."""
    for name in _SAVED.findall(done.output):
        with contextlib.suppress(OSError):  # the new version has no such file
            Path(name).rename(f"{name}.rpmnew")
            Path(f"{name}.rpmsave").rename(name)
            print(f"{name} is as it was edited; the package's version is {name}.rpmnew", flush=True)
