"""Ports on which the processes of services listen, read from /proc. All reads are blocking I/O.

An agent that isn't root sees only the sockets of its own user's processes.
"""

import contextlib
import ipaddress
import os
import struct
import subprocess
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

LISTENING = {"tcp": "0A", "udp": "07"}
"""Value of the column `st` in /proc/net/PROTOCOL for a listening socket: TCP_LISTEN, or unconnected for UDP."""
FIRST_EPHEMERAL_PORT = 32768
"""Start of the kernel's default range of ephemeral ports."""
BINDS_WITHIN_S = 25.0
"""Time after a service's start within which the service is expected to open its ports."""
IDLE_INTERVAL_S = 180.0
"""Interval of scanning for new listening sockets while no service starts."""
WILDCARDS = {"0.0.0.0": "0.0.0.0", "::": "[::]"}
"""The address that stands for all addresses of each family, and its form before a port."""
SS_TIMEOUT_S = 5.0
PROXIES = ("docker-proxy", "rootlesskit", "rootlessport", "conmon")
"""Programs that listen on behalf of a container. Their ports belong to the container, not to the engine's unit."""


class Ports(NamedTuple):
    """Listening TCP ports of a service, and of the network namespaces in which the service runs."""

    own: frozenset[int]
    """Ports on which the service's own processes listen, except for ephemeral ports."""
    open: frozenset[int]
    """Ports of all processes in the network namespaces of the service."""
    wildcards: frozenset[str] = frozenset()
    """The listeners of `own` that accept connections to any address, as `0.0.0.0:22` or `[::]:22`. A dual-stack
    socket counts as both."""


class ListeningSocket(NamedTuple):
    """A listening socket."""

    link: str
    """Target of the socket's symlink in /proc/PID/fd, such as `socket:[12345]`."""
    address: str
    port: int
    protocol: str


class ListeningPorts:
    """The listening sockets at one moment. Each network namespace is read once."""

    def __init__(self, proc: Path = Path("/proc"), protocols: Collection[str] = ("tcp",)) -> None:
        self._proc = proc
        self.protocols = protocols
        self._sockets: dict[str, dict[str, ListeningSocket]] = {}
        self._ss_words: dict[str, list[str]] = {}
        fields = _read(proc / "sys/net/ipv4/ip_local_port_range").split()
        self.first_ephemeral_port = int(fields[0]) if fields else FIRST_EPHEMERAL_PORT

    def of_service(self, main_pid: int, pids: Iterable[int]) -> Ports:
        """Returns the listening ports of a service, given its main pid and all its pids.

        Logins and cron jobs that the service started don't count. They are recognised by their different audit session.
        """
        own: list[ListeningSocket] = []
        visible: set[int] = set()
        for pid in pids:
            visible.update(each.port for each in self.in_namespace_of(pid))
            held = [each for each in self.held_by(pid) if each.port < self.first_ephemeral_port]
            if held and self.is_same_session(pid, main_pid) and self.program(pid) not in PROXIES:
                own += held
        wildcards = {f"{WILDCARDS[each.address]}:{each.port}" for each in own if each.address in WILDCARDS}
        for port in {each.port for each in own if each.address == "::"}:
            if f"0.0.0.0:{port}" not in wildcards and f"[::]:{port}" not in self._run_ss(main_pid):
                wildcards.add(f"0.0.0.0:{port}")
        return Ports(frozenset(each.port for each in own), frozenset(visible), frozenset(wildcards))

    def _run_ss(self, pid: int) -> list[str]:
        """Returns the output of `ss` for a process's network namespace, as words; empty if `ss` can't run.

        `ss` is needed because /proc doesn't show IPV6_V6ONLY. It prints such a socket as `[::]:22`, and a dual-stack
        socket as `*:22`.
        """
        path = self._proc / f"{pid}/ns/net"
        namespace = _read_link(path)
        if namespace not in self._ss_words:
            is_own = namespace == _read_link(self._proc / "self/ns/net")
            argv = ["ss", "-ltn6"] if is_own else ["nsenter", f"--net={path}", "ss", "-ltn6"]
            self._ss_words[namespace] = []
            with contextlib.suppress(OSError, subprocess.TimeoutExpired):
                done = subprocess.run(argv, capture_output=True, timeout=SS_TIMEOUT_S, check=False)
                self._ss_words[namespace] = done.stdout.decode(errors="replace").split()
        return self._ss_words[namespace]

    def in_namespace_of(self, pid: int) -> list[ListeningSocket]:
        """Returns the sockets in the network namespace of a process."""
        return list(self._namespace_sockets(self._proc / str(pid)).values())

    def held_by(self, pid: int) -> list[ListeningSocket]:
        """Returns the listening sockets that a process has open."""
        links = _socket_links(self._proc, pid)
        # Reading a namespace's tables takes milliseconds, even if they are empty.
        sockets = self._namespace_sockets(self._proc / str(pid)) if links else {}
        return [sockets[link] for link in links if link in sockets]

    def program(self, pid: int) -> str:
        return _read(self._proc / f"{pid}/comm")

    def is_same_session(self, pid: int, main_pid: int) -> bool:
        """Returns True if two processes have the same audit session. Each login and cron job has its own."""
        return _read(self._proc / f"{pid}/sessionid") == _read(self._proc / f"{main_pid}/sessionid")

    def _namespace_sockets(self, process: Path) -> dict[str, ListeningSocket]:
        """Returns the listening sockets in a process's network namespace, keyed by `socket:[INODE]`."""
        namespace = _read_link(process / "ns/net")
        if not namespace:
            return {}
        if namespace not in self._sockets:
            self._sockets[namespace] = _read_tables(process, self.protocols)
        return self._sockets[namespace]


class PortOwners:
    """Maps TCP ports to the services that listen on them.

    The ports that checks monitor (`wanted`) are followed in the background, and keep their service after it has
    stopped. Other ports are updated when a client lists the services.
    """

    def __init__(self, proc: Path = Path("/proc")) -> None:
        self._proc = proc
        self.wanted: Collection[int] = ()
        self._sockets: dict[str, int] = {}
        self._learned: Collection[str] = ()
        self._owners: dict[int, set[str]] = {}
        self._stamp: object = None
        self._changed_s = 0.0
        self._read_s = 0.0

    def of(self, service: str) -> list[int]:
        """Returns the ports on which a service listens, and the monitored ones on which it last listened."""
        return sorted(port for port, names in self._owners.items() if service in names)

    def is_due(self, starts: object, now_s: float) -> bool:
        """Returns True if the listening sockets should be scanned now. `starts` changes whenever a service starts.

        A scan makes the kernel walk its whole connection table, so scans are frequent only shortly after a change.
        """
        stamp = (starts, set(self.wanted))
        if stamp != self._stamp:
            self._stamp = stamp
            self._changed_s = now_s
        if not self.wanted:
            return False
        has_just_changed = now_s < self._changed_s + BINDS_WITHIN_S
        if has_just_changed or now_s >= self._read_s + IDLE_INTERVAL_S:
            self._read_s = now_s
            return True
        return False

    def has_new_sockets(self, *, on_any_port: bool = False) -> bool:
        """Scans the listening sockets, and returns True if a monitored port has a socket whose service isn't known yet."""
        sockets = {link: each.port for link, each in _read_tables(self._proc, ("tcp",)).items()}
        kept = {*sockets.values(), *self.wanted}
        self._sockets = sockets
        self._owners = {port: names for port, names in self._owners.items() if port in kept}
        new_ports = [port for link, port in sockets.items() if link not in self._learned]
        return any(on_any_port or port in self.wanted for port in new_ports)

    def learn(self, services: Mapping[int, str | None]) -> None:
        """Records which services hold the scanned sockets. `services` maps each pid to its service."""
        sockets = self._sockets  # another thread may scan meanwhile
        owners: dict[int, set[str]] = {}
        for pid, name in services.items():
            if not name:
                continue
            for link in sockets.keys() & _socket_links(self._proc, pid):
                if _read(self._proc / f"{pid}/comm") not in PROXIES:
                    owners.setdefault(sockets[link], set()).add(name)
        self._owners = {port: names for port, names in self._owners.items() if port in self.wanted} | owners
        self._learned = sockets


def _read_tables(process: Path, protocols: Iterable[str]) -> dict[str, ListeningSocket]:
    sockets = {}
    for protocol in protocols:
        for table in (protocol, f"{protocol}6"):
            sockets.update(_read_table(process / "net" / table, protocol))
    return sockets


def _read_table(path: Path, protocol: str) -> dict[str, ListeningSocket]:
    """Parses the listening sockets in a table such as /proc/net/tcp6."""
    sockets = {}
    with contextlib.suppress(OSError, IndexError, ValueError), path.open() as lines:
        next(lines, None)
        for fields in map(str.split, lines):
            # Column 1 is the local address, column 3 the state, and column 9 the inode.
            if fields[3] != LISTENING[protocol]:
                if protocol == "tcp":
                    break  # the kernel lists the listening sockets first
                continue
            link = f"socket:[{fields[9]}]"
            address, port = fields[1].split(":")
            sockets[link] = ListeningSocket(link, _parse_address(address), int(port, 16), protocol)
    return sockets


def _parse_address(digits: str) -> str:
    """Decodes a hexadecimal IP address from /proc/net/tcp, which prints 32-bit groups in the host's byte order."""
    groups = (struct.pack("=I", int(digits[offset : offset + 8], 16)) for offset in range(0, len(digits), 8))
    address = ipaddress.ip_address(b"".join(groups))
    return str(getattr(address, "ipv4_mapped", None) or address)


def _socket_links(proc: Path, pid: int) -> list[str]:
    """Returns `socket:[INODE]` for each socket that a process has open. Avoids `Path`, which would triple the time."""
    try:
        with os.scandir(f"{proc}/{pid}/fd") as entries:
            return [link for link in map(_read_link, entries) if link.startswith("socket:")]
    except OSError:
        return []


def _read_link(path: os.PathLike[str]) -> str:
    try:
        return os.readlink(path)  # noqa: PTH115
    except OSError:
        return ""


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
