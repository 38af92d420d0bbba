"""Caches the monitoring gaps that follow from the agent's privileges, or from a missing system bus."""

import os
import time
from collections.abc import Collection
from functools import partial

from agent.host.services.systemd.systemd_dbus import find_bus
from agent.protocol.lists.listing import UnreadSource
from agent.protocol.lists.unwatched import NOT_ROOT
from agent.protocol.reading import Reading
from agent.system.files.path_calls import call_on_path
from agent.system.processes.machine import machine
from agent.system.processes.process_id import name_of
lazy from agent.host.access_probes import PROC, other_users_engines, probe_access

MAX_AGE_S = 30.0
"""Age up to which the polls of alert rules reuse the last result."""
ENGINES_MAX_AGE_S = 600.0
"""The same for the search for container engines, whose cost grows with the number of processes."""
SYSTEMD_MARK = "/run/systemd/system"
"""A folder that exists if systemd has booted the host; see sd_booted(3)."""
NO_SYSTEM_BUS = (
    "the system bus is missing or can't be opened, so no units are shown; "
    "install dbus and run `systemctl start dbus`"
)
NOT_ROOT_REASON = (
    "it doesn't run as root, so it can't tell which services need a restart or listen on a port, "
    "fetch package lists, or measure private folders"
)


class AccessWatch:
    """Probes the agent's access to the host whenever the monitoring gaps are requested."""

    def __init__(self, *, is_read_only: bool) -> None:
        self._is_limited = is_read_only or os.geteuid() != 0
        self._gaps = Reading[list[UnreadSource]]("permissions", [])
        self._engines = Reading[dict[str, str]]("engines of other users", {})
        self.readable: list[str] = []
        """Names of the probed sources that the agent can read."""

    async def refresh(self, known_sources: Collection[str], *, has_ping_checks: bool, force: bool) -> None:
        """Repeats the access tests that are due, or all with `force`. Skips `known_sources`, which are checked elsewhere."""
        if machine().is_isolated:
            return
        now = time.monotonic()
        if force or now - self._gaps.tried_at >= MAX_AGE_S:
            await self._probe(known_sources, has_ping_checks=has_ping_checks)
        if os.geteuid() != 0 and (force or now - self._engines.tried_at >= ENGINES_MAX_AGE_S):
            with self._engines.attempt():
                self._engines.succeed(await call_on_path(PROC, other_users_engines))
        for source in known_sources:
            self._engines.value.pop(source, None)

    async def _probe(self, known_sources: Collection[str], *, has_ping_checks: bool) -> None:
        with self._gaps.attempt():
            gaps = []
            if await find_bus(own=False) is None and await self._expects_system_bus():
                gaps.append(UnreadSource.denied("systemd", NO_SYSTEM_BUS))
            if self._is_limited:
                probe = partial(probe_access, known_sources, has_ping_checks=has_ping_checks)
                access = await call_on_path("a system folder", probe)
                self.readable = access.readable
                gaps += access.denied
            self._gaps.succeed(gaps)

    async def _expects_system_bus(self) -> bool:
        if os.environ.get("DBUS_SYSTEM_BUS_ADDRESS"):
            # A limited agent gets this variable as a grant. For root, an unusable address turns systemd off.
            return self._is_limited
        return await call_on_path(SYSTEMD_MARK, _has_systemd)

    def unread(self) -> list[UnreadSource]:
        # These are never lost, because an engine's own reader reports a revoked grant.
        gaps = [UnreadSource(name, problem, is_absent=True) for name, problem in self._engines.value.items()]
        gaps += [*self._gaps.unread(), *self._gaps.value]
        if os.geteuid() != 0:
            gaps.append(UnreadSource(NOT_ROOT, NOT_ROOT_REASON, is_absent=True))
        return gaps


def _has_systemd() -> bool:
    return os.access(SYSTEMD_MARK, os.F_OK) or name_of(1) == "systemd"
