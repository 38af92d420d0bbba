"""Chooses each host's Python interpreter, uploaded or the system's, and builds the matching package archives."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable
from pathlib import Path
from typing import Any

from agent.system.home import Home
from discovery.errors import LocalError
from tui.deploy.bundle.packages import bundle_for
from tui.deploy.bundle.python_archive import (
    HostPython,
    PythonArchive,
    PythonTooOld,
    bundled_python,
    python_from,
)
from tui.deploy.bundle.python_builds import choose_build, list_builds
from tui.deploy.hosts.inspected_host import InspectedHost
from tui.deploy.hosts.preflight import libc_problem, processor_problem
from tui.deploy.installer.host_facts import AGENT_PYTHON
from tui.deploy.plan.node_settings import NamedHost
from tui.deploy.plan.planned_host import PlannedHost
from tui.deploy.ssh.ssh_login import HostError

logger = logging.getLogger(__name__)

BUNDLED = "bundled"
SYSTEM = "system"
NEEDED = f"the agent needs Python 3.{AGENT_PYTHON[1]}"


class Planner:
    """Chooses the Python and the packages for each host. Hosts with the same platform share downloads and archives."""

    def __init__(
        self,
        requested: str | None,
        wheels: Path | None,
        home: Home,
        say: Callable[[str], None],
        default_command: str = "qd deploy",
    ) -> None:
        """`requested` is the value of `--python`: `bundled`, `system`, a path, or None. `default_command` is the
        operator's command without that option."""
        self._requested = requested
        self._path = None if requested in (None, BUNDLED, SYSTEM) else Path(requested).expanduser().absolute()
        self._wheels = wheels
        self._home = home
        self._say = say
        self._default_command = default_command
        self._tasks: dict[tuple[object, ...], asyncio.Task[Any]] = {}
        self._started: list[asyncio.Task[Any]] = []

    def begin(self, hosts: Iterable[InspectedHost]) -> None:
        """Starts to fetch and pack what these hosts probably need, while the caller does other work.

        `plan` picks up the results, and reports any errors.
        """
        for host in hosts:
            if self._may_get_python(host):
                self._start(bundle_for, host.platform(AGENT_PYTHON), self._home, self._wheels)
                self._track(self._archive(host))

    def _may_get_python(self, host: InspectedHost) -> bool:
        is_supported = not processor_problem(host.facts) and not libc_problem(host.facts)
        return is_supported and self._requested != SYSTEM and not host.runs_on_system_python

    async def plan(self, named: NamedHost) -> PlannedHost:
        """Returns a host's deployment plan. Raises HostError, before any upload, if the host can't install the plan."""
        host = named.host
        host.task.step = "pack"
        python = await self.choose(host)
        platform = host.platform(python.version)
        logger.debug("%s: uses %s, with packages for %s", host.name, python.path, platform.slug)
        try:
            bundle = await self._once(bundle_for, platform, self._home, self._wheels)
        except LocalError as error:
            # An unsupported platform works with its own Python if wheels exist, so it is refused only now.
            problem = processor_problem(host.facts) or libc_problem(host.facts)
            if not problem:
                raise
            logger.debug("%s: no packages for an unsupported platform", host.name)
            raise HostError(problem if self._wheels is None else f"{problem} ({error})") from error
        plan = PlannedHost(
            host,
            named.settings,
            named.tags,
            named.former,
            python,
            bundle.on_python(python.name),
            new_name=named.new_name,
        )
        if problem := plan.copy_problem():
            host.task.step = "copy"
            raise HostError(problem)
        return plan

    async def _once[T](self, make: Callable[..., T], *arguments: object) -> T:
        return await asyncio.shield(self._start(make, *arguments))

    def _start[T](self, make: Callable[..., T], *arguments: object) -> asyncio.Task[T]:
        """Runs a blocking function in a thread, once per set of arguments. All callers share the task."""
        key = (make, *arguments)
        if key not in self._tasks:
            self._tasks[key] = self._track(asyncio.to_thread(make, *arguments))
        return self._tasks[key]

    def _track[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Starts a task that may never be awaited, so asyncio mustn't log its error."""
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        self._started.append(task)
        return task

    async def choose(self, host: InspectedHost) -> HostPython:
        """Returns the Python for a host's agent. Raises HostError if none is available."""
        found = host.facts["python"]
        system = _if_usable(HostPython(found["number"], found["path"], bundled=False) if found else None)
        unsupported = processor_problem(host.facts)
        if unsupported:
            # No portable build exists for this processor, so only the system's Python can work.
            if system is None or self._path is not None:
                raise HostError(unsupported)
            if self._requested == BUNDLED:
                self._say(f"{host.name}: uses its system's Python, as there is no build for its processor")
            return system
        libc, _ = host.facts["libc"]
        if not libc:  # Packages for a guessed C library would be copied, and then fail to load.
            raise HostError(libc_problem(host.facts))
        # Without --python, an agent that already uses the system's Python stays on it.
        keeps_system = self._requested is None and system is not None and host.runs_on_system_python
        if self._requested == SYSTEM or keeps_system:
            if system is None:
                raise self._too_old(
                    f"its system has Python {found['number']}" if found else "its system has no usable Python"
                )
            return system
        return await self._upload_or_fallback(host, system)

    def _too_old(self, problem: str) -> HostError:
        return HostError(f"{problem}, and {NEEDED}; to bring that, run `{self._default_command}`")

    async def _upload_or_fallback(self, host: InspectedHost, system: HostPython | None) -> HostPython:
        """Returns the Python to upload. If the download fails, falls back to a usable one that the host has."""
        try:
            archive = await self._archive(host)
        except PythonTooOld as error:
            raise self._too_old(str(error)) from error
        except LocalError as error:
            fallback = _if_usable(host.installed_bundled_python()) or system
            if self._path is not None or fallback is None:
                raise
            label = "its current Python" if fallback.bundled else "its system's Python"
            self._say(
                f"{host.name}: uses {label}, {fallback.number}, because no other could be fetched: {error}"
            )
            return fallback
        path = f"{host.place.code}/python/{archive.name}/bin/python3"
        return HostPython(archive.number, path, bundled=True, archive=archive)

    async def _archive(self, host: InspectedHost) -> PythonArchive:
        if problem := libc_problem(host.facts):
            raise HostError(problem)
        arch = host.facts["machine"]
        libc, _ = host.facts["libc"]
        if self._path is None:
            return await self._bundled(arch, libc)
        archive = await self._once(python_from, self._path, self._home)
        if (archive.arch, archive.libc) != (arch, libc):
            raise HostError(
                f"{self._path}: has Python for {archive.arch} with {archive.libc}, and the host is {arch} with {libc}; "
                "specify a matching one, or omit --python"
            )
        return archive

    async def _bundled(self, arch: str, libc: str) -> PythonArchive:
        build = choose_build(await self._once(list_builds), arch, libc)
        if build is None:
            raise LocalError(
                f"there is no build of Python for {arch} with {libc}; specify one with --python PATH"
            )
        return await self._once(bundled_python, build, self._home, self._say)


def _if_usable(python: HostPython | None) -> HostPython | None:
    return python if python is not None and python.version >= AGENT_PYTHON else None
