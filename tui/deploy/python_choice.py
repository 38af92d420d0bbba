"""Chooses the Python that the agent of a host runs on: one that is brought, or the host's own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from agent.process.home import Home
from discovery.errors import LocalError
from tui.deploy.python_archive import HostPython, PythonArchive, bundled_python, python_from
from tui.deploy.ssh_login import HostError

if TYPE_CHECKING:
    from tui.deploy.deploy_host import DeployHost
    from tui.deploy.host_scripts import Facts

BUNDLED, SYSTEM = "bundled", "system"
OLDEST_GLIBC = (2, 28)
"""The C library that the packages of an agent need."""


def own_python(facts: Facts) -> HostPython | None:
    """Returns the Python that came with the host's system, if an agent runs on it."""
    found = facts["python"]
    return HostPython(found["number"], found["path"], False) if found else None


class PythonChooser:
    """Chooses the Python of each host of one command. Fetches and packs each archive once."""

    def __init__(self, given: str | None, home: Home, say: Callable[[str], None]) -> None:
        """`given`: BUNDLED, SYSTEM, or the path of a Python."""
        self._given = given
        self._path = None if given in (None, BUNDLED, SYSTEM) else Path(given).expanduser().absolute()
        self._home = home
        self._say = say
        self._archives: dict[tuple[str, str], asyncio.Task[PythonArchive]] = {}

    async def choose(self, host: DeployHost) -> HostPython:
        """Returns the Python for a host. HostError if there is none."""
        own = own_python(host.facts)
        if self._given == SYSTEM or (self._given is None and own is not None and host.runs_on_own_python):
            if own is None:
                raise HostError("its system has no Python 3.11 or newer; leave out `--python system`")
            return own
        try:
            archive = await self._archive(host)
        except LocalError as why:
            kept = host.brought_python() or own
            if self._path is not None or kept is None:
                raise
            what = "the Python that it has" if kept.bundled else "its system's Python"
            self._say(f"{host.name}: uses {what}, {kept.number}, because no other could be fetched: {why}")
            return kept
        return HostPython(
            archive.number, f"{host.place.code}/python/{archive.name}/bin/python3", True, archive
        )

    async def _archive(self, host: DeployHost) -> PythonArchive:
        arch, (libc, version) = host.facts["machine"], host.facts["libc"]
        if libc == "glibc" and tuple(version) < OLDEST_GLIBC:
            found, least = (".".join(map(str, each)) for each in (version, OLDEST_GLIBC))
            raise HostError(f"{host.facts['os']}: has glibc {found}, and {least} or newer is needed")
        key = (arch, libc)
        if key not in self._archives:
            if self._path is not None:
                work = asyncio.to_thread(python_from, self._path, self._home)
            else:
                work = asyncio.to_thread(bundled_python, arch, libc, self._home, self._say)
            self._archives[key] = asyncio.create_task(work)
        archive = await asyncio.shield(self._archives[key])
        if (archive.arch, archive.libc) != key:
            raise HostError(
                f"{self._path}: has Python for {archive.arch} with {archive.libc}, and the host is {arch} with {libc}"
            )
        return archive
