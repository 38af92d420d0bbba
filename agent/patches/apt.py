"""Reads and installs upgrades with apt-get. On some systems `apt` is a wrapper, and its output isn't meant for programs."""

from __future__ import annotations

import contextlib
import errno
import functools
import glob
import os
import re
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from agent.core.lists.patches import Package
from agent.patches.manager import Fetched, Finished, by_weight, checked, error_line, run
from agent.patches.package_state import Plan

PROGRAM = "apt-get"
ERRORS = ("E:", "dpkg: error")
FETCH_ERRORS = ("E:", "W: Failed to fetch")
KEEP_EDITS = ("--force-confdef", "--force-confold")
UPGRADE = ("-y", "--no-remove", "-oDpkg::Use-Pty=0", *(f"-oDpkg::Options::={each}" for each in KEEP_EDITS))
INTERRUPTED = "E: dpkg was interrupted"
TARGET_FORMAT = "$(SITE) $(RELEASE) $(METAKEY) $(FILENAME)"
LOCK_WAIT_S, LOCK_RETRY_S = 3600.0, 1.0
_LOCKED = re.compile(r"^E: Could not get lock (/\S*[^\s.])", re.MULTILINE)
_INSTALL = re.compile(r"^Inst (\S+) (?:\[(\S+)\] )?\((\S+) ([^)]*)\)", re.MULTILINE)
_KEPT_BACK = re.compile(r"^The following .*(?:kept back|due to phasing):\n((?: .*\n)+)", re.MULTILINE)
_SECURITY = re.compile(r"\bsecurity\b", re.IGNORECASE)


def read_simulation(output: str) -> Plan:
    """Returns the plan in the output of `apt-get --simulate`. Only its origin makes a package a security fix."""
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
    """Returns for each source how the names of its lists begin, from `apt-get indextargets` in TARGET_FORMAT."""
    found = {}
    for site, suite, key, file in re.findall(r"^(\S+) (\S+) (\S*Packages) (/.+)$", output, re.MULTILINE):
        found[f"{site} {suite}"] = Path(file.rsplit("_", key.count("/") + 1)[0] + "_")
    return found


def with_security_fix(policy: str) -> set[str]:
    """Returns the packages in the output of `apt-cache policy` that have a newer version in a suite for security. Their
    newest version may come from another suite, and has the fix, too."""
    found, name, is_newer = set(), "", False
    for line in policy.splitlines():
        words = line.split()
        if line[:1].strip():
            name, is_newer = line.removesuffix(":"), True
        elif words[:1] == ["***"]:
            is_newer = False
        elif is_newer and len(words) > 3 and _SECURITY.search(words[2]):
            found.add(name)
    return found


class Apt:
    """The `Manager` of Debian and its relatives."""

    name, program = "apt", PROGRAM

    @functools.cached_property
    def _targets(self) -> dict[str, Path]:
        words = ["indextargets", "--no-release-info", "--format", TARGET_FORMAT, "Created-By: Packages"]
        return read_targets(checked(PROGRAM, run([PROGRAM, *words]), ERRORS))

    def _lists(self, source: str) -> list[Path]:
        start = self._targets[source]
        return list(start.parent.glob(f"{glob.escape(start.name)}*"))

    def has_sources(self) -> bool:
        return bool(self._targets)

    def unfetched(self) -> list[str]:
        return [source for source in self._targets if not self._lists(source)]

    def fetched_ms(self) -> int | None:
        """A list has the server's date, and its inode the time of its arrival. A fetch without news leaves no trace."""
        files = (path for source in self._targets for path in self._lists(source))
        return max((path.lstat().st_ctime_ns // 1_000_000 for path in files), default=None)

    def tried_ms(self) -> int | None:
        for start in self._targets.values():
            with contextlib.suppress(OSError):
                return (start.parent / "partial").stat().st_mtime_ns // 1_000_000
        return None

    def pending(self) -> Plan:
        return self._simulate(["dist-upgrade"])

    def _simulate(self, action: Sequence[str]) -> Plan:
        done = run([PROGRAM, "--simulate", "-oDebug::NoLocking=1", "-oquiet=0", *action])
        plan = read_simulation(checked(PROGRAM, done, ERRORS))
        others = [each.name for each in plan.packages if each.before and not each.security]
        fixed = with_security_fix(run(["apt-cache", "policy", *others]).output) if others else set()
        packages = (msgspec.structs.replace(p, security=p.security or p.name in fixed) for p in plan.packages)
        return msgspec.structs.replace(plan, packages=by_weight(packages))

    def refresh(self) -> Fetched:
        """apt-get ends with status 0 when a server doesn't answer."""
        done = _run_unlocked(
            ["update", "--allow-releaseinfo-change-suite", "--allow-releaseinfo-change-version"]
        )
        lines = done.output.splitlines()
        if not done.status and not any(line.startswith(FETCH_ERRORS) for line in lines):
            return Fetched(None, some=True)
        some = bool(_sources(lines, "Hit:", "Get:") - _sources(lines, "Err:"))
        return Fetched(f"{PROGRAM} update: {error_line(done.output, FETCH_ERRORS)}", some)

    def plan(self, security: bool) -> Plan:
        plan = self.pending()
        return self._simulate(_action(plan, security)) if security else plan

    def upgrade(self, plan: Plan, security: bool, *, download_only: bool) -> None:
        """After a dpkg that was cut off, apt-get doesn't even download. The repair runs the scripts of packages, so it waits
        for the drain."""
        words = [*UPGRADE, *["--download-only"] * download_only, *_action(plan, security)]
        done = _run_unlocked(words)
        if done.status and INTERRUPTED in done.output:
            if download_only:
                return
            run(
                ["dpkg", *KEEP_EDITS, "--configure", "--pending"], show=True
            )  # apt-get repairs or reports the rest
            done = _run_unlocked(words)
        checked(PROGRAM, done, ERRORS)


def _sources(lines: Sequence[str], *marks: str) -> set[tuple[str, ...]]:
    """Returns address and suite of the sources whose own index has one of these marks in the output of an update."""
    rows = (line.split() for line in lines if line.startswith(marks))
    return {tuple(row[1:3]) for row in rows if {"Release", "InRelease"} & set(row[3:4])}


def _action(plan: Plan, security: bool) -> list[str]:
    """Returns the words that upgrade everything, or only the security fixes of a plan with what these need."""
    fixes = [each.name for each in plan.packages if each.security and each.before]
    return ["install", "--only-upgrade", *fixes] if security else ["dist-upgrade"]


def _run_unlocked(words: Sequence[str]) -> Finished:
    """Runs apt-get once no other program holds its locks. Its own option waits for only one of three."""
    until = time.monotonic() + LOCK_WAIT_S
    while True:
        done = run([PROGRAM, "-q", *words], show=True)
        if not done.status or (lock := _LOCKED.search(done.output)) is None or time.monotonic() > until:
            return done
        print(f"waiting for {lock[1]}", flush=True)
        time.sleep(LOCK_RETRY_S)
        while _is_locked(lock[1]) and time.monotonic() < until:
            time.sleep(LOCK_RETRY_S)


def _is_locked(path: str) -> bool:
    try:
        with Path(path).open("rb") as file:
            os.lockf(file.fileno(), os.F_TEST, 0)
    except OSError as why:
        return why.errno in (errno.EACCES, errno.EAGAIN)
    return False
