"""Reads and installs upgrades with apt-get. On some systems `apt` is a wrapper, and its output isn't meant for programs."""

import contextlib
import errno
import functools
import glob
import os
import re
import tempfile
import time
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

import msgspec

from agent.patches.kernels import is_kernel, old_kernel_packages
from agent.patches.manager import (
    FetchResult,
    ManagerFailed,
    ProgramResult,
    check_output,
    error_line,
    run,
    sort_by_priority,
    without_secrets,
)
from agent.patches.package_state import Plan
from agent.protocol.lists.patches import Package
from discovery.time_units import HOUR_S
from discovery.wording import some_names

PROGRAM = "apt-get"
ERRORS = ("E:", "dpkg: error")
FETCH_ERRORS = ("E:", "W: Failed to fetch")
KEEP_EDITS = ("--force-confdef", "--force-confold")
NON_INTERACTIVE = ("-y", "-oDpkg::Use-Pty=0", *(f"-oDpkg::Options::={each}" for each in KEEP_EDITS))
UPGRADE = (*NON_INTERACTIVE, "--no-remove")
INTERRUPTED = "E: dpkg was interrupted"
PINS = Path("/etc/apt/preferences"), Path("/etc/apt/preferences.d")
WITHOUT_PINS = ("-oDir::Etc::Preferences=/dev/null", "-oDir::Etc::PreferencesParts=/dev/null")
TARGET_FORMAT = "$(SITE) $(RELEASE) $(METAKEY) $(FILENAME)"
MARK_FILE = "quarterdeck-fetch-failed"
"""Marker file in apt's lists folder. apt deletes unknown files there only after an update without errors, so a
missing marker shows that somebody's update succeeded."""
LOCK_WAIT_S = HOUR_S
LOCK_RETRY_S = 1.0
_LOCKED = re.compile(r"^E: Could not get lock (/\S*[^\s.])", re.MULTILINE)
_INSTALL = re.compile(r"^Inst (\S+) (?:\[(\S+)\] )?\((\S+) ([^)]*)\)", re.MULTILINE)
_KEPT_BACK = re.compile(r"^The following .*(?:kept back|due to phasing):\n((?: .*\n)+)", re.MULTILINE)
_SECURITY = re.compile(r"\bsecurity\b", re.IGNORECASE)


def read_simulation(output: str) -> Plan:
    """Parses the output of `apt-get --simulate`. A package counts as a security fix if its origin says `security`."""
    packages = [
        Package(name, before or None, after, bool(_SECURITY.search(origins)))
        for name, before, after, origins in _INSTALL.findall(output)
    ]
    configured = set(re.findall(r"^Conf (\S+)", output, re.MULTILINE))
    return Plan(
        packages=packages,
        removed=re.findall(r"^(?:Remv|Purg) (\S+)", output, re.MULTILINE),
        unfinished=sorted(configured - {each.name for each in packages}),
        kept_back=" ".join(_KEPT_BACK.findall(output)).split(),
    )


def read_targets(output: str) -> dict[str, Path]:
    """Parses `apt-get indextargets` in TARGET_FORMAT. Returns the path prefix of each source's list files."""
    prefixes = {}
    for site, suite, key, file in re.findall(r"^(\S+) (\S*) (\S*Packages) (/.+)$", output, re.MULTILINE):
        prefixes[f"{site} {suite}".strip()] = Path(file.rsplit("_", key.count("/") + 1)[0] + "_")
    return prefixes


def failed_sources(output: str, sources: Iterable[str]) -> dict[str, str]:
    """Finds the failed `sources` in the output of `apt-get update`. Returns the error message of each, by source."""
    errors = [line for line in output.splitlines() if line.startswith(FETCH_ERRORS)]
    errors_by_source = {}
    for source in sources:
        site, suite = map(re.escape, source.partition(" ")[::2])
        source_pattern = re.compile(
            rf"{site}(?: {suite} |/dists/{suite}/|/{suite}(?:InRelease|Release|Packages))"
        )
        for line in errors:
            without_login = re.sub(r"://[^/\s]*@", "://", line)
            if source_pattern.search(without_login):
                errors_by_source[without_secrets(source)] = error_line(line, FETCH_ERRORS)
                break
    return errors_by_source


def with_security_fix(policy: str) -> set[str]:
    """Parses `apt-cache policy`, and returns the packages that have a newer version in a security suite.

    A package's newest version may come from another suite, but then contains the fix too.
    """
    packages = set()
    name = ""
    is_newer = False
    # Each package starts with an unindented line. Its versions follow newest first, and `***` marks the installed one.
    for line in policy.splitlines():
        fields = line.split()
        if line[:1].strip():
            name = line.removesuffix(":")
            is_newer = True
        elif fields[:1] == ["***"]:
            is_newer = False
        elif is_newer and len(fields) > 3 and _SECURITY.search(fields[2]):
            packages.add(name)
    return packages


class Apt:
    """Package manager backend for Debian and its derivatives."""

    name = "apt"
    program = PROGRAM

    def __init__(self) -> None:
        self._options: list[str] = []

    @functools.cached_property
    def _targets(self) -> dict[str, Path]:
        argv = ["indextargets", "--no-release-info", "--format", TARGET_FORMAT, "Created-By: Packages"]
        return read_targets(check_output(PROGRAM, run([PROGRAM, *argv]), ERRORS))

    def _files(self) -> dict[str, list[Path]]:
        """Returns the downloaded index files of each package source."""
        return {
            without_secrets(source): list(prefix.parent.glob(f"{glob.escape(prefix.name)}*"))
            for source, prefix in self._targets.items()
        }

    def _path_in_lists_folder(self, name: str) -> Path:
        return next(iter(self._targets.values()), Path("/var/lib/apt/lists/_")).with_name(name)

    def has_sources(self) -> bool:
        return bool(self._targets)

    def lists(self) -> dict[str, int | None]:
        """Returns when each source's package list was downloaded, or None if the list is missing.

        Uses ctime, because apt sets mtime to the server's date. An update that finds no change leaves no trace.
        """
        return {
            source: max((path.lstat().st_ctime_ns // 1_000_000 for path in files), default=None)
            for source, files in self._files().items()
        }

    def mark(self) -> bool:
        with contextlib.suppress(OSError):
            self._path_in_lists_folder(MARK_FILE).touch()
        return self.is_marked()

    def is_marked(self) -> bool:
        return self._path_in_lists_folder(MARK_FILE).exists()

    def tried_ms(self) -> int | None:
        with contextlib.suppress(OSError):
            return self._path_in_lists_folder("partial").stat().st_mtime_ns // 1_000_000
        return None

    def pending(self) -> Plan:
        plan = self._simulate(["dist-upgrade"])
        unjudged = [each.name for each in plan.packages if is_kernel(each.name) and not each.security]
        marks_security = any(each.security for each in plan.packages) or self._has_security_source()
        kept_fixes = self._kept_fixes(plan)
        return msgspec.structs.replace(
            plan, marks_security=marks_security, unjudged=unjudged, kept_fixes=kept_fixes
        )

    def _kept_fixes(self, plan: Plan) -> list[str]:
        """Returns the packages with a security fix that the plan doesn't install, such as held or pinned packages."""
        skipped = set(plan.kept_back)
        pin_file, pin_folder = PINS
        if pin_file.exists() or any(pin_folder.glob("*")):
            # apt doesn't report pinned packages as kept back, so simulate again without pins.
            with contextlib.suppress(ManagerFailed):
                unpinned = read_simulation(self._run_simulation([*WITHOUT_PINS, "dist-upgrade"]))
                skipped |= {each.name for each in unpinned.packages if each.before}
        return sorted(self._filter_security_fixes(skipped - {each.name for each in plan.packages}))

    def _filter_security_fixes(self, names: Collection[str]) -> set[str]:
        if not names:
            return set()
        return with_security_fix(run(["apt-cache", *self._options, "policy", *names]).output)

    def _has_security_source(self) -> bool:
        """Returns True if any package source has `security` in its suite or in the label of its Release file."""
        names = [source.partition(" ")[2] for source in self._targets]
        for files in self._files().values():
            for path in files:
                if path.name.endswith("Release"):
                    names += re.findall(
                        r"^(?:Label|Suite): (.*)", path.read_text(errors="replace"), re.MULTILINE
                    )
        return any(map(_SECURITY.search, names))

    def _run_simulation(self, action: Sequence[str]) -> str:
        result = run([PROGRAM, "--simulate", "-oDebug::NoLocking=1", "-oquiet=0", *self._options, *action])
        return check_output(PROGRAM, result, ERRORS)

    def _simulate(self, action: Sequence[str]) -> Plan:
        plan = read_simulation(self._run_simulation(action))
        fixed = self._filter_security_fixes(
            [each.name for each in plan.packages if each.before and not each.security]
        )
        packages = (
            msgspec.structs.replace(package, security=package.security or package.name in fixed)
            for package in plan.packages
        )
        return msgspec.structs.replace(plan, packages=sort_by_priority(packages))

    def refresh(self) -> FetchResult:
        """Runs `apt-get update`. Parses the output for errors, because an unreachable server still gives status 0."""
        result = _run_when_unlocked(
            ["update", "--allow-releaseinfo-change-suite", "--allow-releaseinfo-change-version"]
        )
        lines = result.output.splitlines()
        if not result.status and not any(line.startswith(FETCH_ERRORS) for line in lines):
            return FetchResult(None, has_any_source=True)
        failed = failed_sources(result.output, self._targets)
        has_response = bool(_sources(lines, "Hit:", "Get:") - _sources(lines, "Err:"))
        has_any_source = has_response and len(failed) < len(self._targets)
        return FetchResult(
            f"{PROGRAM} update: {error_line(result.output, FETCH_ERRORS)}", has_any_source, failed
        )

    def leave_out(self, sources: Collection[str]) -> None:
        """Excludes `sources` from later plans and upgrades.

        apt has no option for that, so it gets a temporary lists folder with links to the other sources' lists.
        """
        self._others = tempfile.TemporaryDirectory(prefix="quarterdeck-lists-")
        included = set[Path]()
        for name, files in self._files().items():
            if name not in sources:
                included.update(files)
        for path in included:
            Path(self._others.name, path.name).symlink_to(path)
        self._options = [
            f"-oDir::State::Lists={self._others.name}",
            "-oDir::Cache::pkgcache=",
            "-oDir::Cache::srcpkgcache=",
        ]

    def plan(self, security: bool) -> Plan:
        plan = self.pending()
        if not security:
            return plan
        fixes = self._simulate(_upgrade_arguments(plan, security))
        unjudged = [name for name in plan.unjudged if name not in {each.name for each in fixes.packages}]
        return msgspec.structs.replace(
            fixes, marks_security=plan.marks_security, unjudged=unjudged, kept_fixes=plan.kept_fixes
        )

    def upgrade(self, plan: Plan, security: bool, *, download_only: bool) -> None:
        """Downloads or installs the planned upgrades. Repairs an interrupted dpkg run before installing."""
        argv = [*UPGRADE, *self._options]
        if download_only:
            argv.append("--download-only")
        argv += _upgrade_arguments(plan, security)
        result = _run_when_unlocked(argv)
        if result.status and INTERRUPTED in result.output:
            if download_only:
                # apt-get won't even download now. The repair runs package scripts, so it must wait for the drain.
                return
            # The status is ignored: apt-get repairs or reports whatever is left.
            run(["dpkg", *KEEP_EDITS, "--configure", "--pending"], show=True)
            result = _run_when_unlocked(argv)
        check_output(PROGRAM, result, ERRORS)

    def old_kernels(self, in_use: Collection[str]) -> list[str]:
        """Returns the packages of old kernels that are safe to remove. The releases in `in_use` are kept."""
        unneeded = set(read_simulation(self._run_simulation(["autoremove"])).removed)
        listed = check_output(
            "dpkg-query", run(["dpkg-query", "-Wf", "${db:Status-Abbrev}${Package}\\n"]), ERRORS
        )
        # The first letter is the selection (h: hold), the second the state (n: not installed; c: only configuration).
        installed = {line[3:]: line[0] for line in listed.splitlines() if line[1:2] not in "nc"}
        return old_kernel_packages(
            installed, {name for name in unneeded if installed.get(name) != "h"}, in_use
        )

    def remove(self, packages: Sequence[str]) -> None:
        """Purges packages. Raises ManagerFailed without changing anything if other packages would be affected."""
        argv = ["--no-auto-remove", "purge", *packages]
        plan = read_simulation(self._run_simulation(argv))
        affected = {*plan.removed, *(each.name for each in plan.packages)}
        others = sorted(affected - set(packages))
        if others:
            raise ManagerFailed(f"{PROGRAM} would also remove or install {some_names(others, 4)}")
        check_output(PROGRAM, _run_when_unlocked([*NON_INTERACTIVE, *argv]), ERRORS)


def _sources(lines: Sequence[str], *prefixes: str) -> set[tuple[str, ...]]:
    """Returns (URL, suite) for each Release line of `apt-get update` output that has a given prefix, such as `Hit:`."""
    rows = (line.split() for line in lines if line.startswith(prefixes))
    return {tuple(row[1:3]) for row in rows if {"Release", "InRelease"} & set(row[3:4])}


def _upgrade_arguments(plan: Plan, security: bool) -> list[str]:
    """Returns the apt-get arguments that upgrade everything, or only the plan's security fixes and their dependencies.

    `--mark-auto` keeps apt from marking the named packages as manually installed.
    """
    fixes = [each.name for each in plan.packages if each.security and each.before]
    return ["install", "--only-upgrade", "--mark-auto", *fixes] if security else ["dist-upgrade"]


def _run_when_unlocked(argv: Sequence[str]) -> ProgramResult:
    """Runs apt-get, and retries while another program holds a lock. apt's own timeout covers only one of three locks."""
    deadline = time.monotonic() + LOCK_WAIT_S
    while True:
        result = run([PROGRAM, "-q", *argv], show=True)
        lock = _LOCKED.search(result.output) if result.status else None
        if lock is None or time.monotonic() > deadline:
            return result
        print(f"waiting for {lock[1]}", flush=True)
        time.sleep(LOCK_RETRY_S)
        while _is_locked(lock[1]) and time.monotonic() < deadline:
            time.sleep(LOCK_RETRY_S)


def _is_locked(path: str) -> bool:
    try:
        with Path(path).open("rb") as file:
            os.lockf(file.fileno(), os.F_TEST, 0)
    except OSError as error:
        return error.errno in (errno.EACCES, errno.EAGAIN)
    return False
