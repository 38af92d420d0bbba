"""TCP ports on which the processes of services listen, read from /proc. Everything here blocks.

An agent that isn't root sees only the sockets of its own user's processes.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import struct
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

LISTEN = "0A"
"""TCP_LISTEN, as the column `st` of /proc/net/tcp has it."""
FIRST_RANDOM_PORT = 32768
"""The kernel's default."""
BINDS_WITHIN_S, CALM_EVERY_S = 25.0, 180.0
PROXIES = ("docker-proxy", "rootlesskit", "rootlessport", "conmon")
"""Programs that listen for a container, within the unit of its engine. The container itself is judged."""


class Ports(NamedTuple):
    own: frozenset[int]
    """Ports of the service's processes, below the kernel's range for random ports."""
    open: frozenset[int]
    """Ports of all processes in the network namespaces of the service."""


class Bound(NamedTuple):
    """A listening socket."""

    link: str
    """The name that a link to it has."""
    address: str
    port: int


class ListeningPorts:
    """The listening sockets at one moment. Each network namespace is read once."""

    def __init__(self, proc: Path = Path("/proc")) -> None:
        self._proc = proc
        self._sockets: dict[str, dict[str, Bound]] = {}
        words = _read(proc / "sys/net/ipv4/ip_local_port_range").split()
        self.first_random = int(words[0]) if words else FIRST_RANDOM_PORT

    def of_service(self, main: int, pids: Iterable[int]) -> Ports:
        """Returns the ports of a service with these processes. Those of logins and cron jobs that it started don't count:
        they have another audit session than its main process."""
        own: set[int] = set()
        visible: set[int] = set()
        for pid in pids:
            visible.update(each.port for each in self.seen_by(pid))
            ports = {each.port for each in self.held_by(pid)}
            if ports and self.has_session_of(pid, main) and self.program(pid) not in PROXIES:
                own |= ports
        return Ports(frozenset(port for port in own if port < self.first_random), frozenset(visible))

    def seen_by(self, pid: int) -> list[Bound]:
        """Returns the sockets in the network namespace of a process."""
        return list(self._listening(self._proc / str(pid)).values())

    def held_by(self, pid: int) -> list[Bound]:
        sockets = self._listening(self._proc / str(pid))
        return [sockets[link] for link in _links(self._proc / f"{pid}/fd") if link in sockets]

    def program(self, pid: int) -> str:
        return _read(self._proc / f"{pid}/comm")

    def has_session_of(self, pid: int, main: int) -> bool:
        return _read(self._proc / f"{pid}/sessionid") == _read(self._proc / f"{main}/sessionid")

    def _listening(self, process: Path) -> dict[str, Bound]:
        """Returns the sockets in the network namespace of a process, by the name that a link to them has."""
        namespace = _link(process / "ns/net")
        if not namespace:
            return {}
        if namespace not in self._sockets:
            self._sockets[namespace] = _read_table(process / "net/tcp") | _read_table(process / "net/tcp6")
        return self._sockets[namespace]


class PortOwners:
    """Remembers the services that listen on the `wanted` ports of this host, also after they have ended."""

    def __init__(self, proc: Path = Path("/proc")) -> None:
        self._proc = proc
        self.wanted: Collection[int] = ()
        self._sockets: dict[str, int] = {}
        self._owners: dict[int, set[str]] = {}
        self._stamp: object = None
        self._changed_s = self._read_s = 0.0

    def of(self, service: str) -> list[int]:
        return sorted(port for port, names in self._owners.items() if service in names)

    def is_due(self, starts: object, now_s: float) -> bool:
        """Returns True if it is time for `has_news`, which has the kernel walk through its whole table of connections: for a
        while after `wanted` or `starts`, a stamp of the last start of a service, has changed, and else seldom."""
        if (stamp := (starts, set(self.wanted))) != self._stamp:
            self._stamp, self._changed_s = stamp, now_s
        is_due = bool(self.wanted) and (
            now_s < self._changed_s + BINDS_WITHIN_S or now_s >= self._read_s + CALM_EVERY_S
        )
        self._read_s = now_s if is_due else self._read_s
        return is_due

    def has_news(self) -> bool:
        """Returns True if a socket listens on one of the ports that didn't at the last call."""
        before, every = (
            self._sockets,
            _read_table(self._proc / "net/tcp") | _read_table(self._proc / "net/tcp6"),
        )
        self._sockets = {link: each.port for link, each in every.items() if each.port in self.wanted}
        return not self._sockets.keys() <= before.keys()

    def learn(self, services: Mapping[int, str | None]) -> None:
        """Finds the owners of these sockets. `services`: the service of each process."""
        found: dict[int, set[str]] = {}
        for pid, name in services.items():
            for link in self._sockets.keys() & _links(self._proc / f"{pid}/fd") if name else ():
                if _read(self._proc / f"{pid}/comm") not in PROXIES:
                    found.setdefault(self._sockets[link], set()).add(name or "")
        self._owners = self._owners | found


def _read_table(path: Path) -> dict[str, Bound]:
    """Returns the listening sockets of a table. The kernel lists them first, before a busy host's many connections."""
    found = {}
    with contextlib.suppress(OSError, IndexError, ValueError), path.open() as lines:
        next(lines, None)
        for words in map(str.split, lines):
            if words[3] != LISTEN:
                break
            link, (address, port) = f"socket:[{words[9]}]", words[1].split(":")
            found[link] = Bound(link, _address(address), int(port, 16))
    return found


def _address(digits: str) -> str:
    """Returns an address of a table, which prints it as words of 32 bits in the byte order of the host."""
    words = (struct.pack("=I", int(digits[at : at + 8], 16)) for at in range(0, len(digits), 8))
    address = ipaddress.ip_address(b"".join(words))
    return str(getattr(address, "ipv4_mapped", None) or address)


def _links(folder: Path) -> list[str]:
    try:
        return [_link(path) for path in folder.iterdir()]
    except OSError:
        return []


def _link(path: Path) -> str:
    try:
        return os.fspath(path.readlink())
    except OSError:
        return ""


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
