"""TCP ports on which the processes of services listen, read from /proc. Everything here blocks.

An agent that isn't root sees only the sockets of its own user's processes.
"""

from __future__ import annotations

import contextlib
import os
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


class ListeningPorts:
    """The listening sockets at one moment. Each network namespace is read once."""

    def __init__(self, proc: Path = Path("/proc")) -> None:
        self._proc = proc
        self._sockets: dict[str, dict[str, int]] = {}
        words = _read(proc / "sys/net/ipv4/ip_local_port_range").split()
        self._first_random = int(words[0]) if words else FIRST_RANDOM_PORT

    def of_service(self, main: int, pids: Iterable[int]) -> Ports:
        """Returns the ports of a service with these processes. Those of logins and cron jobs that it started don't count:
        they have another audit session than its main process."""
        own: set[int] = set()
        visible: set[int] = set()
        session = _read(self._proc / f"{main}/sessionid")
        for folder in (self._proc / str(pid) for pid in pids):
            sockets = self._listening(folder)
            visible.update(sockets.values())
            ports = {sockets[link] for link in _links(folder / "fd") if link in sockets}
            if ports and _read(folder / "sessionid") == session and _read(folder / "comm") not in PROXIES:
                own |= ports
        return Ports(frozenset(port for port in own if port < self._first_random), frozenset(visible))

    def _listening(self, process: Path) -> dict[str, int]:
        """Returns the ports in the network namespace of a process, by the name that a link to their socket has."""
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
        self._sockets = {link: port for link, port in every.items() if port in self.wanted}
        return not self._sockets.keys() <= before.keys()

    def learn(self, services: Mapping[int, str | None]) -> None:
        """Finds the owners of these sockets. `services`: the service of each process."""
        found: dict[int, set[str]] = {}
        for pid, name in services.items():
            for link in self._sockets.keys() & _links(self._proc / f"{pid}/fd") if name else ():
                if _read(self._proc / f"{pid}/comm") not in PROXIES:
                    found.setdefault(self._sockets[link], set()).add(name or "")
        self._owners = self._owners | found


def _read_table(path: Path) -> dict[str, int]:
    """Returns the listening sockets of a table. The kernel lists them first, before a busy host's many connections."""
    found = {}
    with contextlib.suppress(OSError, IndexError, ValueError), path.open() as lines:
        next(lines, None)
        for words in map(str.split, lines):
            if words[3] != LISTEN:
                break
            found[f"socket:[{words[9]}]"] = int(words[1].rpartition(":")[2], 16)
    return found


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
