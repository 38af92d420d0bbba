"""Agents of other homes on this host: those of other users and of root, and those started with `--home`.

They are only named, for a user who has no agent. The process table shows who runs one. Its run file shows how to reach it,
if this user may read that file; otherwise the kernel's list of sockets does.
"""

from __future__ import annotations

import os
import pwd
import shlex
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

import msgspec
import psutil

from agent.process.home import Home
from agent.process.host_text import host_text
from discovery.member import addr_text

DEFAULT_PORT = 7420
PROGRAMS = frozenset({"qd", "quarterdeck"})
FIRST_FREE_PORT = 1024
OPERATOR_KEY = "quarterdeck/operator_ed25519"
MAX_START_S = 30.0
"""Age up to which an agent without a run file counts as starting; an older one has lost its run file."""
_LISTENS, _BOUND = "0A", "07"
"""States of a listening TCP socket and of a bound UDP socket in /proc/net."""


class AgentSocket(NamedTuple):
    """A socket that accepts connections or datagrams from anybody."""

    protocol: str
    host: str
    port: int
    uid: int


class OtherAgent(msgspec.Struct, frozen=True):
    """An agent of another home, with the options for a command to reach it."""

    pid: int
    user: str
    mesh: str | None
    options: str
    """Empty if nothing that this user may read has its port."""

    def __str__(self) -> str:
        mesh = f" of mesh {self.mesh}" if self.mesh else ""
        return f"{self.user} runs one{mesh} (process {self.pid})"


def other_agents(home: Home) -> list[OtherAgent]:
    """Returns the running agents of other homes: reachable ones first, and among these the ones of other users."""
    found = []
    for process, words in _unregistered_agents(home):
        try:
            if not _is_starting(process, words, home):
                found.append((process.uids().real == os.getuid(), _describe(process, words)))
        except (psutil.Error, OSError):
            continue
    return [other for _, other in sorted(found, key=lambda pair: (not pair[1].options, pair[0], pair[1].pid))]


def starting_agent(home: Home) -> int | None:
    """Returns the pid of an agent of `home` that is starting and has no run file yet, or None."""
    return next(
        (process.pid for process, words in _unregistered_agents(home) if _is_starting(process, words, home)),
        None,
    )


def _unregistered_agents(home: Home) -> Iterator[tuple[psutil.Process, list[str]]]:
    """Yields the agents of this host without a run file in `home`, with their command lines."""
    mine = {entry.pid for entry in home.running()}
    for process in psutil.process_iter():
        try:
            words = process.cmdline()
            if process.pid not in mine and is_agent(words) and not _is_elsewhere(process.pid):
                yield process, words
        except (psutil.Error, OSError):
            continue


def _is_starting(process: psutil.Process, words: Sequence[str], home: Home) -> bool:
    try:
        if time.time() - process.create_time() > MAX_START_S:
            return False
        env = process.environ()
        if root := option(words, "home") or env.get("QD_HOME"):
            return Path(process.cwd(), root, "config") == home.config
        config = env.get("XDG_CONFIG_HOME") or Path(env.get("HOME", "/"), ".config")
        return Path(config, "quarterdeck") == home.config
    except (psutil.Error, OSError):
        return False


def _is_elsewhere(pid: int) -> bool:
    """Returns True if a process has another network, as in a container: its ports are not those of this host."""
    try:
        return os.readlink(f"/proc/{pid}/ns/net") != os.readlink("/proc/self/ns/net")  # noqa: PTH115
    except OSError:
        return False


def is_agent(words: Sequence[str]) -> bool:
    """Returns True if a command line is that of an agent in the foreground."""
    for at, word in enumerate(words[:8]):
        following = words[at + 1 : at + 2]
        program = word.rpartition("/")[2]
        if program == "qd-agent" or (word == "-m" and following == ["agent.cli"]):
            return True
        if program in PROGRAMS or (word == "-m" and following == ["tui.cli"]):
            return "agent" in words[at + 1 : at + 3]
    return False


def option(words: Sequence[str], name: str) -> str | None:
    """Returns the value of `--name` in a command line, or None."""
    for at, word in enumerate(words):
        if word == f"--{name}":
            return next(iter(words[at + 1 : at + 2]), None)
        if word.startswith(f"--{name}="):
            return word.partition("=")[2]
    return None


def _describe(process: psutil.Process, words: Sequence[str]) -> OtherAgent:
    uid = process.uids().real
    try:
        user = host_text(pwd.getpwuid(uid).pw_name)
    except KeyError:
        user = f"user {uid}"
    try:
        env = process.environ()
    except (psutil.Error, OSError):
        env = {}
    mesh = option(words, "mesh") or env.get("QD_MESH")
    options = _by_home(process, option(words, "home") or env.get("QD_HOME")) or _by_port(
        uid, option(words, "port") or env.get("QD_PORT"), env
    )
    return OtherAgent(process.pid, user, mesh, options)


def _by_home(process: psutil.Process, root: str | None) -> str:
    """Returns `--home DIR` if the run files there are readable and name this process; "" otherwise."""
    if root is None:
        return ""
    try:
        place = Path(process.cwd(), root) if not Path(root).is_absolute() else Path(root)
        home = Home.open(place)
        return f"--home {shlex.quote(str(place))}" if _is_of(home, process.pid) else ""
    except (psutil.Error, OSError):
        return ""


def _is_of(home: Home, pid: int) -> bool:
    return os.access(home.client_key_file, os.R_OK) and any(entry.pid == pid for entry in home.running())


def _by_port(uid: int, configured_port: str | None, env: dict[str, str]) -> str:
    """Returns `--via HOST:PORT`, and the operator key of the agent's home if this user may read it."""
    found = agent_sockets(uid, _sockets())
    wanted = (
        int(configured_port)
        if configured_port and configured_port.isdigit() and int(configured_port)
        else DEFAULT_PORT
    )
    if len(found) > 1 or wanted in found:
        found = {port: host for port, host in found.items() if port == wanted}
    if not found:
        return ""
    port, host = found.popitem()
    key = Path(env.get("XDG_CONFIG_HOME") or Path(env.get("HOME", "/"), ".config"), OPERATOR_KEY)
    with_key = f" --operator-key {shlex.quote(str(key))}" if os.access(key, os.R_OK) else ""
    return f"--via {addr_text((host, port))}{with_key}"


def agent_sockets(uid: int, sockets: Iterable[AgentSocket]) -> dict[int, str]:
    """Returns port → address of a user's sockets that are open for both TCP (SSH) and UDP (gossip), as an agent's are."""
    mine = [sock for sock in sockets if sock.uid == uid and sock.port >= FIRST_FREE_PORT]
    hears = {sock.port for sock in mine if sock.protocol == "udp"}
    return {sock.port: sock.host for sock in mine if sock.protocol == "tcp" and sock.port in hears}


def _sockets() -> Iterator[AgentSocket]:
    """Yields the sockets in this network namespace that are bound and not connected."""
    for protocol, state in (("tcp", _LISTENS), ("udp", _BOUND)):
        for table in (protocol, f"{protocol}6"):
            try:
                lines = Path("/proc/net", table).read_text().splitlines()[1:]
            except OSError:
                continue
            for fields in map(str.split, lines):
                if fields[3] == state:
                    host, _, port = fields[1].partition(":")
                    yield AgentSocket(protocol, _local_address(host), int(port, 16), int(fields[7]))


def _local_address(packed: str) -> str:
    """Returns the address at which a client on this host reaches a socket. `packed`: its address in /proc/net."""
    words = [int(packed[at : at + 8], 16).to_bytes(4, sys.byteorder) for at in range(0, len(packed), 8)]
    address = ip_address(b"".join(words))
    if address.is_unspecified:
        return "127.0.0.1"
    return str(address)
