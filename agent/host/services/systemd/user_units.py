"""Adds the units of lingering users to the system's units. Ann's `sync.service` is listed as `ann+sync.service`."""

import asyncio
import logging
import os
import pwd
from collections.abc import Awaitable, Callable, Iterable

import msgspec

from agent.host.services.expectations import Expectations
from agent.host.services.service import USER_SEPARATOR, Service
from agent.host.services.systemd.run_history import RunHistory
from agent.host.services.systemd.systemd_dbus import LINGER, Bus, find_buses, user_bus
from agent.host.services.systemd.systemd_services import SystemdServices
from agent.protocol.lists.listing import Report, UnreadSource
from agent.protocol.reading import Reading
from agent.system.files.path_calls import call_on_path
from agent.system.processes.machine import machine
from discovery.text import os_text
lazy from agent.host.services.systemd.user_manager import UserManager

logger = logging.getLogger(__name__)

USER_SOURCE = "systemd of "
"""Prefix of the name of a user's systemd instance, as shown by `qd unwatched` and used as a storage key."""


class UserUnits:
    """Lists the units of all lingering users, whose services run without a login.

    Each query takes `system`, the pending result for the system's units, and appends the users' units to it.
    """

    def __init__(self, expectations: Expectations, runs: RunHistory | None = None) -> None:
        self._runs = runs
        self._expectations = expectations
        self._managers: dict[str, UserManager] = {}
        self._discovery = Reading[None]("lingering users", None)

    async def rows(self, system: Awaitable[Report[Service]], every: bool) -> Report[Service]:
        return await self._extend(system, lambda manager: manager.rows(every))

    async def named(self, system: Awaitable[Report[Service]], names: Iterable[str]) -> Report[Service]:
        def read(manager: UserManager) -> Awaitable[Report[Service]]:
            prefix = manager.prefix
            return manager.named([name.removeprefix(prefix) for name in names if name.startswith(prefix)])

        return await self._extend(system, read)

    async def states(self, system: Awaitable[Report[Service]]) -> Report[Service]:
        return await self._extend(system, SystemdServices.states)

    async def failed(self, system: Awaitable[list[Service]], *, is_unchanged: bool) -> list[Service]:
        async def as_report(rows: Awaitable[list[Service]]) -> Report[Service]:
            return Report(await rows)

        report = await self._extend(
            as_report(system), lambda manager: as_report(manager.failed(is_unchanged=is_unchanged))
        )
        return list(report.rows)

    def unread(self, request: str | None) -> list[UnreadSource]:
        return self._discovery.unread() + [
            gap for each in self._managers.values() for gap in each.unread(request)
        ]

    def sources(self) -> list[str]:
        return [source for each in self._managers.values() for source in each.sources()]

    @property
    def is_due(self) -> bool:
        return any(each.is_due for each in self._managers.values())

    def buses(self) -> list[Bus]:
        return [each.bus for each in self._managers.values()]

    def manager_of(self, name: str) -> UserManager | None:
        """Returns the reader of the user's systemd instance for a name of the form `USER+UNIT`; None for any other name."""
        return self._managers.get(name.rpartition(USER_SEPARATOR)[0])

    async def _extend(
        self, system: Awaitable[Report[Service]], read: Callable[[UserManager], Awaitable[Report[Service]]]
    ) -> Report[Service]:
        report, users = await asyncio.gather(system, self._read_all(read))
        return report._replace(rows=[*report.rows, *users.rows], unread=[*report.unread, *users.unread])

    async def _read_all(self, read: Callable[[UserManager], Awaitable[Report[Service]]]) -> Report[Service]:
        with self._discovery.attempt():
            self._set_users(await find_user_buses())
            self._discovery.succeed(None)
        managers = list(self._managers.values())
        rows: list[Service] = []
        unread = self._discovery.unread()
        reports = await asyncio.gather(*map(read, managers))
        for manager, report in zip(managers, reports, strict=True):
            for row in report.rows:
                aliases = tuple(manager.prefix + alias for alias in row.aliases)
                name = manager.prefix + row.name
                # The agent can't start the units of other users.
                rows.append(msgspec.structs.replace(row, name=name, aliases=aliases, restorable=False))
            unread += report.unread
        return Report(rows, unread=unread)

    def _set_users(self, buses: dict[str, Bus]) -> None:
        """Creates a manager for each new lingering user, and drops the state of users who no longer linger."""
        self._managers = {user: each for user, each in self._managers.items() if buses.get(user) == each.bus}
        for user in buses.keys() - self._managers.keys():
            logger.debug("watching the units of the lingering user %s", user)
            self._managers[user] = UserManager(
                user, buses[user], USER_SOURCE + user, self._expectations, self._runs
            )
        for source in self._expectations.sources():
            if source.startswith(USER_SOURCE) and source.removeprefix(USER_SOURCE) not in buses:
                self._expectations.forget(source)


async def find_user_buses() -> dict[str, Bus]:
    """Returns the systemd address of each user with lingering enabled, by name. Raises OSError if the lookup hangs."""
    # With another system bus, the users of this file system don't belong to the watched systemd.
    if os.geteuid() != 0 or machine().is_isolated or os.environ.get("DBUS_SYSTEM_BUS_ADDRESS"):
        return {}
    return await call_on_path(LINGER, lingering_users)


async def find_named_buses() -> list[tuple[str, Bus]]:
    """Returns (unit name prefix, bus) for each systemd instance. The prefix is `USER+` for a lingering user, else
    empty.
    """
    buses = [("", bus) for bus in await find_buses()]
    try:
        return buses + [(user + USER_SEPARATOR, bus) for user, bus in (await find_user_buses()).items()]
    except OSError as error:
        logger.debug("can't list the lingering users: %s", error)
        return buses


def lingering_users() -> dict[str, Bus]:
    """Returns the systemd address of each user with lingering enabled, by user name. Does blocking I/O."""
    if not LINGER.is_dir():
        return {}
    buses = {}
    for file in LINGER.iterdir():
        try:
            uid = pwd.getpwnam(file.name).pw_uid
        except KeyError:
            continue  # userdel leaves the file behind
        buses[os_text(file.name)] = user_bus(uid)
    return buses
