"""Finds the files and packages on which a systemd unit depends, to tell which changes may have broken the unit."""

import asyncio
import logging
import re
import time
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath
from typing import NamedTuple

from agent.host.services.systemd.systemd_dbus import open_systemd
from agent.host.services.systemd.unit_control import find_unit
from agent.protocol.lists.list_spec import Row
from agent.system.processes.run_program import START_ERRORS, run_program
from discovery.errors import Refused, Unreachable

logger = logging.getLogger(__name__)

UNITS_MAX = 8
"""Number of failed units that are looked up. Each costs two runs of the package manager."""
FRESH_S = 600.0
WAIT_S = 1.5
"""Time that a request waits for lookups. A slower lookup continues, and serves later requests."""
QUERY_TIMEOUT_S = 20.0
SHARED_FOLDER = re.compile(
    r".*\.d|cron\..*|default|sysconfig|systemd|init|security|ssl|pki|network|ppp|logcheck|ufw|udev|dbus-1|apt|xdg|sv"
    r"|runit|resolvconf|kernel|X11"
)
"""Folders in /etc to which unrelated packages add files."""
_PATH = re.compile(r"(?<![\w/.])(?:-\w)?(/[\w.@+-]+(?:/[\w.@+-]+)+)")
"""An absolute path below a top-level folder, also within `--config=PATH`, `-cPATH` or a shell command."""


class UnitSources(NamedTuple):
    """The files and the package on which a unit depends."""

    paths: frozenset[str] = frozenset()
    """Paths on which the unit depends. A directory stands for all files below it."""
    package: str | None = None

    def includes(self, kind: str, subject: str) -> bool:
        """Returns True if a change on the host affects the unit's package or files.

        `subject` is a package name if `kind` is `package`, and a path if `kind` is `file`, `copy` or `disk`.
        """
        if kind == "package":
            return subject.partition(":")[0] == self.package
        if kind in ("file", "copy"):
            return any(PurePosixPath(subject).is_relative_to(path) for path in self.paths)
        return kind == "disk" and any(PurePosixPath(path).is_relative_to(subject) for path in self.paths)


class FailedUnitSources:
    """Finds the recent changes on a host, such as package upgrades, that may have broken its failed units.

    The files and the package of each unit are cached.
    """

    def __init__(self) -> None:
        self._lookups: dict[str, tuple[float, asyncio.Task[UnitSources]]] = {}

    async def annotate(self, changes: list[Row], units: Mapping[str, str]) -> list[Row]:
        """Returns the host's `changes`, with the key `affects` added to those that may have broken a failed unit.

        `units` maps each failed unit to the name that alerts use for it. `affects` is a list of those names.
        """
        now = time.monotonic()
        self._lookups = {
            unit: (started_at, task)
            for unit, (started_at, task) in self._lookups.items()
            if now - started_at < FRESH_S
        }
        tasks = {}
        for unit in list(units)[:UNITS_MAX]:
            if unit not in self._lookups:
                self._lookups[unit] = (now, asyncio.create_task(read_sources(unit)))
            _, task = self._lookups[unit]
            tasks[units[unit]] = task
        await asyncio.wait(tasks.values(), timeout=WAIT_S)
        sources = {name: task.result() for name, task in tasks.items() if task.done()}

        rows = []
        for row in changes:
            affects = [
                name for name, each in sources.items() if each.includes(str(row["kind"]), str(row["subject"]))
            ]
            rows.append({**row, "affects": affects} if affects else row)
        return rows


async def read_sources(unit: str) -> UnitSources:
    """Returns a service's package, and the paths of its commands, environment files and packaged configuration."""
    try:
        location = await find_unit(unit)
        if location is None:
            return UnitSources()
        bus, _ = location
        async with open_systemd(bus) as manager:
            fragment, script, pre_commands, commands, environment = await manager.get_all(
                await manager.load_unit(unit),
                *("Unit.FragmentPath", "Unit.SourcePath"),
                *("Service.ExecStartPre", "Service.ExecStart", "Service.EnvironmentFiles"),
            )
    except (Refused, Unreachable) as error:
        logger.debug("can't read the files of %s: %s", unit, type(error).__name__)
        return UnitSources()

    paths = {path for path, _is_optional in environment}
    for _program, argv, *_ in (*pre_commands, *commands):
        paths.update(_PATH.findall(" ".join(argv)))
    package, files = await _package_of(script or fragment)
    return UnitSources(frozenset(paths | configuration_paths(files)), package)


def configuration_paths(files: Iterable[str]) -> set[str]:
    """Reduces a package's configuration files to their top-level directories in /etc.

    A file in a directory that several packages share, such as /etc/default, is returned as it is.
    """
    paths = set()
    for file in files:
        if file.startswith("/etc/"):
            top = file.split("/")[2]
            paths.add(file if SHARED_FOLDER.fullmatch(top) else f"/etc/{top}")
    return paths


async def _package_of(file: str) -> tuple[str | None, list[str]]:
    """Returns the package that installed a unit file or init script, and the package's configuration files."""
    if not file.startswith(("/lib/", "/usr/lib/", "/etc/init.d/", "/etc/rc.d/")):
        return None, []
    # With a merged /usr, dpkg may know the file under either path.
    for line in await _query("dpkg-query", "--search", f"*{file.removeprefix('/usr')}"):
        owner = re.match(r"([a-z0-9][a-z0-9.+-]+)(:\w+)?: /", line)
        if owner:
            listed = await _query("dpkg-query", "--show", "--showformat=${Conffiles}\n", owner[1])
            return owner[1], [entry.split()[0] for entry in listed if entry.strip()]
    for name in await _query("rpm", "--query", "--file", "--queryformat=%{NAME}\n", file):
        return name, await _query("rpm", "--query", "--configfiles", "--file", file)
    return None, []


async def _query(*argv: str) -> list[str]:
    """Returns the output lines of a package manager; none if the program is missing or fails."""
    try:
        status, output = await run_program(argv, QUERY_TIMEOUT_S)
    except START_ERRORS as error:
        logger.debug("can't run %s: %s", argv[0], type(error).__name__)
        return []
    return output.splitlines() if status == 0 else []
