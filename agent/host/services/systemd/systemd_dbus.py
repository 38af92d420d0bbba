"""Connection to systemd's manager over D-Bus.

The D-Bus library is loaded on the first request on a host with a bus. Each request opens its own connection, so none
stays open.
"""

import asyncio
import contextlib
import logging
import os
import re
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import cache
from itertools import batched
from pathlib import Path
from typing import Any, Literal, NamedTuple
from urllib.parse import quote, unquote

lazy from dbus_fast import Message, MessageType
lazy from dbus_fast.aio import MessageBus

from agent.spec.unit_names import SUFFIX
from agent.system.files.path_calls import call_on_path
from agent.system.processes.machine import machine
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable
lazy from agent.host.services.systemd.user_connection import connect_to_user

logger = logging.getLogger(__name__)

LINGER = Path("/var/lib/systemd/linger")
"""Folder with a file for each user whose services run without a login."""
USER_FOLDERS = Path("/run/user")
"""Parent of each user's runtime directory, which holds the user's sockets."""
NAME = "org.freedesktop.systemd1"
ROOT = "/org/freedesktop/systemd1"
MANAGER = f"{NAME}.Manager"
UNIT = f"{NAME}.Unit"
LOGIND = "org.freedesktop.login1"
DBUS = "org.freedesktop.DBus"
DBUS_ROOT = "/org/freedesktop/DBus"
PROPERTIES = f"{DBUS}.Properties"
SOCKETS = "a folder of D-Bus"
"""Name of the D-Bus socket directories for `call_on_path`, which reports it if a file system hangs."""
SYSTEMD_UNRESPONSIVE = "systemd doesn't answer over D-Bus"
CONNECT_TIMEOUT_S = 3.0
CONCURRENT_CALLS_MAX = 64
"""Limit of concurrent calls per D-Bus connection. More can fill the socket, which dbus-fast treats as a disconnect."""
CALL_TIMEOUT_S = 10.0
PATTERNS_PER_CALL = 1000
"""The time that systemd needs to read a list of patterns grows quadratically."""
PODMAN_CHECK = re.compile(r"[0-9a-f]{64}(-startup)?(-[0-9a-f]+)?\.service")
"""Names of the units that run the health checks of Podman's containers."""
REFUSAL_CODES = {
    f"{NAME}.NoSuchUnit": "unknown",
    f"{NAME}.LoadFailed": "unknown",
    f"{DBUS}.Error.AccessDenied": "not_permitted",
    f"{DBUS}.Error.InteractiveAuthorizationRequired": "not_permitted",
    f"{DBUS}.Error.AuthFailed": "not_permitted",
}
"""The code of `Refused` for each D-Bus error. Other errors have the code `failed`."""
type SignalHandler = Callable[[str, str, str, list[Any]], None]
"""Called for each signal with its path, interface, member and body."""


class Bus(NamedTuple):
    """Address of a service manager on D-Bus: the system's manager, or this user's own."""

    address: str
    own: bool
    """True for a user's manager, False for the system's."""
    uid: int | None = None
    """Uid of another user whose systemd a root agent reads through its private socket; None for a message bus."""

    @property
    def path(self) -> Path | None:
        """Socket path in the address; None if the address has none."""
        for part in self.address.partition(":")[2].split(","):
            key, _, value = part.partition("=")
            if key == "path":
                return Path(unquote(value))
        return None


def user_bus(uid: int) -> Bus:
    """Returns the address at which a root agent reads another user's systemd."""
    return Bus(f"unix:path={USER_FOLDERS}/{uid}/systemd/private", own=True, uid=uid)


async def find_buses() -> list[Bus]:
    """Returns the buses that exist on this host: the user's bus for a non-root agent, and then the system bus."""
    with log_and_ignore(logger, "finding the D-Bus sockets", OSError):
        return await call_on_path(SOCKETS, _existing_buses)
    return []


async def find_bus(*, own: bool) -> Bus | None:
    """Returns the user's (`own`) or the system's bus; None if it doesn't exist. Raises OSError if the check fails."""
    return next((bus for bus in await call_on_path(SOCKETS, _existing_buses) if bus.own == own), None)


def _existing_buses() -> list[Bus]:
    if machine().is_isolated:
        return []
    buses = []
    if os.geteuid() != 0:
        buses.append(Bus(f"unix:path={quote(str(runtime_folder()))}/bus", own=True))
    system = os.environ.get("DBUS_SYSTEM_BUS_ADDRESS") or "unix:path=/run/dbus/system_bus_socket"
    buses.append(Bus(system, own=False))
    # `Path.exists` would raise an error below a private folder, such as /run/user in a sandbox.
    return [bus for bus in buses if bus.path is None or os.access(bus.path, os.F_OK)]


async def is_user_bus_missing() -> bool:
    """Returns True if this user has a service manager that can't be reached, because the user's D-Bus is missing."""

    if machine().is_isolated:
        return False

    def is_missing() -> bool:
        return os.access(runtime_folder() / "systemd", os.F_OK) and not (runtime_folder() / "bus").exists()

    with log_and_ignore(logger, "checking for the user's D-Bus", OSError):
        return os.geteuid() != 0 and await call_on_path(SOCKETS, is_missing)
    return False


def runtime_folder() -> Path:
    """Returns the runtime directory of the agent's user, normally /run/user/UID. Does blocking I/O."""
    # After `su`, the variable still names the previous user's directory.
    from_environment = os.environ.get("XDG_RUNTIME_DIR", "")
    return Path(from_environment if os.access(from_environment, os.X_OK) else f"/run/user/{os.geteuid()}")


class UnitRow(NamedTuple):
    """Loaded systemd unit with its states and D-Bus object path, as in `systemctl list-units`."""

    name: str
    load: str
    active: str
    sub: str
    path: str


def patterns_except(stems: Iterable[str], suffix: str) -> list[str]:
    """Returns glob patterns for all unit names that end in `suffix`, except the `stems`. systemd has no negation.

    For the stem `ab`, they are `[!a]*`, `a`, `a[!b]*` and `ab?*`, each followed by the suffix.
    """
    excluded = set(stems)
    next_letters: dict[str, set[str]] = {"": set()}
    for stem in excluded:
        for length in range(len(stem) + 1):
            next_letters.setdefault(stem[:length], set()).update(stem[length : length + 1])
    patterns = []
    for prefix, letters in next_letters.items():
        if prefix and prefix not in excluded:
            patterns.append(prefix + suffix)
        # A hyphen sorts before all other characters of unit names, so it never forms a range.
        other_letter = f"[!{''.join(sorted(letters))}]" if letters else "?"
        patterns.append(f"{prefix}{other_letter}*{suffix}")
    return patterns


class SystemdConnection:
    """Open D-Bus connection to a systemd instance, as created by `connect` or `open_systemd`."""

    def __init__(self, bus: Bus, connection: Any) -> None:
        self.bus = bus
        self._connection = connection
        self._slots = asyncio.Semaphore(CONCURRENT_CALLS_MAX)
        self.signal_handlers: list[SignalHandler] = []

    async def call(
        self, path: str, interface: str, member: str, signature: str = "", *body: Any
    ) -> list[Any]:
        """Calls a D-Bus method of systemd and returns the response body.

        An error response raises Refused `unknown`, `not_permitted` or `failed`, with systemd's message.
        """
        return await self._send(NAME, path, interface, member, signature, *body)

    async def _send(
        self, destination: str, path: str, interface: str, member: str, signature: str = "", *body: Any
    ) -> list[Any]:
        message = Message(
            destination=destination,
            path=path,
            interface=interface,
            member=member,
            signature=signature,
            body=list(body),
        )
        try:
            async with self._slots, asyncio.timeout(CALL_TIMEOUT_S):
                # After a disconnect, dbus-fast would register the closed descriptor with the event loop. By then, the
                # number may belong to another socket or pipe.
                if not self._connection.connected:
                    raise EOFError
                response = await self._connection.call(message)
        except (TimeoutError, EOFError, OSError) as error:
            logger.debug("D-Bus call %s on %s failed: %s", member, path, type(error).__name__)
            raise Unreachable(f"systemd: no answer to {member} over D-Bus", maybe_arrived=True) from error
        if response.message_type == MessageType.ERROR:
            error_text = str(response.body[0]) if response.body else str(response.error_name)
            raise Refused(REFUSAL_CODES.get(response.error_name, "failed"), error_text.splitlines()[0][:300])
        response_body: list[Any] = response.body
        return response_body

    async def services(self, *states: str, suffixes: Sequence[str] = (SUFFIX,)) -> list[UnitRow]:
        """Lists the loaded units whose names end in `suffixes`, optionally only those in the given states or substates.

        Podman's health check units are left out, because their results are shown with the containers.
        """
        patterns = [f"*{suffix}" for suffix in suffixes]
        (listed,) = await self.call(ROOT, MANAGER, "ListUnitsByPatterns", "asas", [*states], patterns)
        return [
            # The columns are: name, description, load state, active state, substate, followed unit, object path.
            UnitRow(row[0], row[2], row[3], row[4], row[6])
            for row in listed
            if row[2] != "not-found" and not PODMAN_CHECK.fullmatch(row[0])
        ]

    async def unit(self, name: str) -> UnitRow:
        """Loads a unit if necessary, and returns its state."""
        path = await self.load_unit(name)
        load, active, sub = await self.get_all(path, "Unit.LoadState", "Unit.ActiveState", "Unit.SubState")
        return UnitRow(name, load, active, sub, path)

    async def unit_files(self, suffix: str = SUFFIX, *, without: Iterable[str]) -> dict[Path, str]:
        """Lists the files of the installed units of one type, with their state: `enabled`, `disabled`, …

        Pass the units whose state isn't needed in `without`. systemd searches all of its folders for each file that it
        lists, which blocks it for seconds on a host with hundreds of units.
        """
        patterns = patterns_except((name.removesuffix(suffix) for name in without), suffix)
        files: dict[Path, str] = {}
        for batch in batched(patterns, PATTERNS_PER_CALL):
            (listed,) = await self.call(ROOT, MANAGER, "ListUnitFilesByPatterns", "asas", [], list(batch))
            files |= {Path(path): state for path, state in listed}
        return files

    async def load_unit(self, name: str) -> str:
        """Loads a unit if necessary, and returns its D-Bus object path. Even a nonexistent unit gets a path."""
        (path,) = await self.call(ROOT, MANAGER, "LoadUnit", "s", name)
        return str(path)

    async def jobs(self) -> dict[str, str]:
        """Lists the units that are being started or stopped, each with `running` or `waiting`."""
        (listed,) = await self.call(ROOT, MANAGER, "ListJobs")
        return {unit: state for _, unit, _, state, *_ in listed}

    async def inhibitors(self) -> list[tuple[str, str, str, str]]:
        """Returns logind's inhibitor locks, each as (inhibited operations, holder, reason, mode)."""
        (listed,) = await self._send(LOGIND, "/org/freedesktop/login1", f"{LOGIND}.Manager", "ListInhibitors")
        return [(what, who, why, mode) for what, who, why, mode, *_ in listed]

    async def sessions(self) -> list[dict[str, Any]]:
        """Returns the properties of each session of logind, such as `Name` and `TTY`."""
        (listed,) = await self._send(LOGIND, "/org/freedesktop/login1", f"{LOGIND}.Manager", "ListSessions")
        sessions = []
        for *_, path in listed:
            with contextlib.suppress(Refused):  # the session has just ended
                (properties,) = await self._send(LOGIND, path, PROPERTIES, "GetAll", "s", f"{LOGIND}.Session")
                sessions.append({name: variant.value for name, variant in properties.items()})
        return sessions

    async def activatable_names(self) -> list[str]:
        """Lists the bus names whose services D-Bus starts on demand."""
        (names,) = await self._send(DBUS, DBUS_ROOT, DBUS, "ListActivatableNames")
        return list(names)

    async def ping(self) -> None:
        """Raises Unreachable if systemd or its bus doesn't respond."""
        with contextlib.suppress(Refused):
            await self.call(ROOT, f"{DBUS}.Peer", "Ping")

    async def keep_loaded(self, name: str) -> None:
        """Keeps a unit loaded while this connection is open. Otherwise systemd forgets how an unused unit exited."""
        with contextlib.suppress(Refused):  # an ordinary user may not do this with the system's units
            await self.call(ROOT, MANAGER, "RefUnit", "s", name)

    async def get(self, path: str, interface: str, name: str) -> Any:
        (value,) = await self.call(path, PROPERTIES, "Get", "ss", interface, name)
        return value.value

    async def get_all(self, path: str, *names: str) -> list[Any]:
        """Reads several properties of a unit concurrently. Each name includes its interface, as in `Unit.ActiveState`."""
        properties = (name.partition(".") for name in names)
        reads = [self.get(path, f"{NAME}.{interface}", name) for interface, _, name in properties]
        if len(reads) == 1:  # saves a task
            return [await reads[0]]
        return list(await asyncio.gather(*reads))

    async def subscribe(self, *rules: str) -> None:
        """Subscribes to the manager's signals that match these rules."""
        await self.call(ROOT, MANAGER, "Subscribe")
        for rule in rules:
            await self.change_match("AddMatch", rule)

    async def change_match(self, member: Literal["AddMatch", "RemoveMatch"], rule: str) -> None:
        await self._send(DBUS, DBUS_ROOT, DBUS, member, "s", f"type='signal',sender='{NAME}',{rule}")

    def handle_message(self, message: Any) -> None:
        """Passes a signal to all signal handlers."""
        if message.message_type == MessageType.SIGNAL:
            for handler in tuple(self.signal_handlers):
                handler(message.path or "", message.interface or "", message.member or "", message.body)

    async def wait_closed(self) -> None:
        """Returns when the connection is lost."""
        try:
            await self._connection.wait_for_disconnect()
        except Exception as error:  # dbus-fast re-raises whichever error closed the connection
            logger.debug("D-Bus connection lost: %s", type(error).__name__)

    def close(self) -> None:
        self._connection.disconnect()


async def connect(bus: Bus, timeout_s: float | None = None) -> SystemdConnection:
    """Opens a D-Bus connection to systemd, which the caller closes. Raises Unreachable if the bus doesn't respond."""
    try:
        # The first import of the D-Bus library takes about 0.2 s, so it uses a thread.
        is_loaded = _load_message_bus.cache_info().currsize > 0
        message_bus = _load_message_bus() if is_loaded else await asyncio.to_thread(_load_message_bus)
        async with asyncio.timeout(timeout_s or CONNECT_TIMEOUT_S):
            if bus.uid is not None and bus.path is not None:
                return SystemdConnection(bus, await connect_to_user(bus.path, bus.uid))
            connection = await message_bus(bus_address=bus.address).connect()
    except ImportError as error:
        raise Unreachable("systemd: the package dbus-fast is not installed here") from error
    except (TimeoutError, EOFError, OSError, ValueError) as error:
        raise Unreachable(f"systemd: no answer at {bus.address}") from error
    except Exception as error:  # the library's own errors of authentication and of addresses
        logger.debug("can't connect to D-Bus: %s", type(error).__name__)
        raise Unreachable(f"systemd: {bus.address}: {type(error).__name__}: {error}") from error
    manager = SystemdConnection(bus, connection)
    connection.add_message_handler(manager.handle_message)
    return manager


@cache
def _load_message_bus() -> Any:
    return MessageBus


@contextlib.asynccontextmanager
async def open_systemd(bus: Bus, connect_timeout_s: float | None = None) -> AsyncIterator[SystemdConnection]:
    """Opens a D-Bus connection to systemd for the duration of the context."""
    manager = await connect(bus, connect_timeout_s)
    try:
        yield manager
    finally:
        manager.close()


async def is_systemd_silent() -> bool:
    """Returns True if this host has a system bus, but systemd doesn't respond to a ping."""
    try:
        for bus in await find_buses():
            if not bus.own:
                async with open_systemd(bus) as manager:
                    await manager.ping()
    except Unreachable:
        logger.debug("systemd didn't respond to a ping")
        return True
    return False
