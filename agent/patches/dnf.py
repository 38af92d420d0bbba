"""Reads and installs upgrades with dnf, versions 4 and 5."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from agent.core.lists.patches import Package
from agent.patches.manager import Fetched, Finished, ManagerFailed, by_weight, checked, error_line, run
from agent.patches.package_state import Plan, dnf_lists

PROGRAM = "dnf"
ERRORS = ("Error:", "Failed to", "Cache-only", "Problem")
HAS_UPGRADES = 100
"""Exit status of `check-update`."""
SKIP_BROKEN = "--setopt=best=False"
"""Leaves a package that needs a newer version of a locked or excluded one, and upgrades the others."""
INSTALLED = r"%{NAME}.%{ARCH} %{INSTALLTIME} %|EPOCH?{%{EPOCH}:}|%{VERSION}-%{RELEASE}\n"
_LISTED = re.compile(r"^(\S+\.\w+)\s+(\S+-\S+)\s+\S+ *$", re.MULTILINE)
_SECTION = re.compile(
    r"^(Installing|Upgrading|Downgrading|Removing|Skipping).*:\n((?:[ (].*\n)+)", re.MULTILINE
)
_ROW = re.compile(r"^ (\S+)\s+(\w+)\s+(\S+-\S+)\s", re.MULTILINE)
_REPLACED = re.compile(r"^ +replacing\s+(\S+?)(?:\.\w+|\s+\w+)\s+\S+-\S+", re.MULTILINE)
_SAVED = re.compile(r"(/etc/.+) saved as \1\.rpmsave$", re.MULTILINE)


def read_upgrades(output: str) -> dict[str, str]:
    """Returns the new versions in the output of `check-update`, by `NAME.ARCH`. A long row takes several lines."""
    listed = re.split(r"^Obsoleting [Pp]ackages", output, flags=re.MULTILINE)[0]
    return {name: version.removeprefix("0:") for name, version in _LISTED.findall(listed)}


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

    def has_sources(self) -> bool:
        return any(Path("/etc/yum.repos.d").glob("*.repo"))

    def unfetched(self) -> list[str]:
        return []

    def fetched_ms(self) -> int | None:
        return max((path.stat().st_mtime_ns // 1_000_000 for path in dnf_lists()), default=None)

    def tried_ms(self) -> int | None:
        return None

    def pending(self) -> Plan:
        # Without this option a repository whose list is missing counts as one without upgrades.
        new = _check_update("--setopt=*.skip_if_unavailable=False")
        fixes = _check_update("--security") if new else {}
        return Plan(packages=by_weight(_packages(new, _installed(), fixes)))

    def refresh(self) -> Fetched:
        """dnf may end with status 0 when a server doesn't answer."""
        began_ms = int(time.time()) * 1000
        done = run(
            [PROGRAM, "-y", "--refresh", "--setopt=*.skip_if_unavailable=True", "makecache"], show=True
        )
        marks = (*ERRORS, "Ignoring repositories", ">>> Librepo error")
        if not done.status and not any(line.startswith(marks) for line in done.output.splitlines()):
            return Fetched(None, some=True)
        return Fetched(f"{PROGRAM}: {error_line(done.output, marks)}", (self.fetched_ms() or 0) >= began_ms)

    def plan(self, security: bool) -> Plan:
        """Asks first what the newest versions would cost: otherwise dnf skips a package that needs another one removed."""
        installed, fixes = _installed(), _check_update("--security")
        for options in (("--best", "--allowerasing"), (SKIP_BROKEN,)):
            done = run([PROGRAM, "--assumeno", "upgrade", *_options(security), *options])
            if not done.status or "Transaction Summary" in done.output:
                return read_transaction(done.output, installed, fixes)
        raise ManagerFailed(f"{PROGRAM}: {error_line(done.output, ERRORS)}")

    def upgrade(self, plan: Plan, security: bool, *, download_only: bool) -> None:
        words = [
            PROGRAM,
            "-y",
            "upgrade",
            *_options(security),
            SKIP_BROKEN,
            *["--downloadonly"] * download_only,
        ]
        done = run(words, show=True)
        _put_back_settings(done)
        checked(PROGRAM, done, ERRORS)


def _options(security: bool) -> list[str]:
    return ["--setopt=*.skip_if_unavailable=True", *["--security"] * security]


def _check_update(option: str) -> dict[str, str]:
    done = run([PROGRAM, "--quiet", "--cacheonly", "check-update", option])
    return read_upgrades(checked(PROGRAM, done, ERRORS, (0, HAS_UPGRADES)))


def _installed() -> dict[str, str]:
    return read_installed(checked("rpm", run(["rpm", "-qa", "--queryformat", INSTALLED]), ("error:",)))


def _put_back_settings(done: Finished) -> None:
    """Restores the edited files that rpm has replaced, as it does unless their package says `noreplace`."""
    for name in _SAVED.findall(done.output):
        with contextlib.suppress(OSError):  # the new version has no such file
            Path(name).rename(f"{name}.rpmnew")
            Path(f"{name}.rpmsave").rename(name)
            print(f"{name} is as it was edited; the package's version is {name}.rpmnew", flush=True)
