"""Finds agents on this host that belong to other users or were started with another `--home`.

The result is only a hint for a user who has no agent. Agents are found in the process table. Their address comes from
the run file if that is readable, and otherwise from the kernel's socket tables.
"""

import contextlib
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

from agent.system.home import Home
from discovery.member import addr_text
from discovery.text import os_text

DEFAULT_PORT = 7420
PROGRAMS = frozenset({"qd", "quarterdeck"})
FIRST_UNPRIVILEGED_PORT = 1024
OPERATOR_KEY = "quarterdeck/operator_ed25519"
MAX_START_S = 30.0
"""Age up to which an agent without a run file counts as starting; an older one has lost its run file."""
_LISTENING_STATES = {"tcp": "0A", "udp": "07"}
"""States of a listening TCP socket and of a bound UDP socket in /proc/net."""


class AgentSocket(NamedTuple):
    """A listening TCP socket, or a UDP socket that is bound but not connected."""

    protocol: str
    host: str
    port: int
    uid: int


class OtherAgent(msgspec.Struct, frozen=True):
    """An agent on this host that uses a different Quarterdeck home."""

    pid: int
    user: str
    mesh: str | None
    options: str
    """The `qd` options that connect to the agent. Empty if this user can't determine the agent's port."""

    def __str__(self) -> str:
        mesh = f" of mesh {self.mesh}" if self.mesh else ""
        return f"{self.user} runs one{mesh} (process {self.pid})"


def other_agents(home: Home) -> list[OtherAgent]:
    """Returns this host's agents that use another Quarterdeck home. Reachable ones sort first, then other users' agents."""
    ranked = {}
    for process, argv in _unregistered_agents(home):
        if _is_starting(process, argv, home):
            continue
        with contextlib.suppress(psutil.Error, OSError):
            is_same_user = process.uids().real == os.getuid()
            agent = _describe(process, argv)
            is_unreachable = not agent.options
            ranked[is_unreachable, is_same_user, agent.pid] = agent
    return [ranked[rank] for rank in sorted(ranked)]


def starting_agent(home: Home) -> int | None:
    """Returns the pid of an agent of `home` that is starting and has no run file yet, or None."""
    for process, argv in _unregistered_agents(home):
        if _is_starting(process, argv, home):
            return int(process.pid)
    return None


def _unregistered_agents(home: Home) -> Iterator[tuple[psutil.Process, list[str]]]:
    """Yields (process, command line) for each agent on this host that has no run file in `home`."""
    registered_pids = {entry.pid for entry in home.running()}
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, OSError):
            argv = process.cmdline()
            if process.pid not in registered_pids and is_agent(argv) and not is_in_other_network(process.pid):
                yield process, argv


def _is_starting(process: psutil.Process, argv: Sequence[str], home: Home) -> bool:
    """Returns True if the agent's process started recently and uses `home`."""
    try:
        if time.time() - process.create_time() > MAX_START_S:
            return False
        env = process.environ()
        root = option_value(argv, "home") or env.get("QD_HOME")
        if root:
            return Path(process.cwd(), root, "config") == home.config
        return _xdg_config_home(env) / "quarterdeck" == home.config
    except psutil.Error, OSError:
        return False


def _xdg_config_home(env: dict[str, str]) -> Path:
    return Path(env.get("XDG_CONFIG_HOME") or Path(env.get("HOME", "/"), ".config"))


def is_in_other_network(pid: int) -> bool:
    """Returns True if a process is in another network namespace, such as that of a container."""
    try:
        # Each namespace has its own inode for this file. Unlike `ns/net`, it is accessible for other users' processes.
        return not Path(f"/proc/{pid}/net/dev").samefile("/proc/self/net/dev")
    except OSError:
        return False


def is_agent(argv: Sequence[str]) -> bool:
    """Returns True if a command line runs an agent in the foreground."""
    for index, argument in enumerate(argv[:8]):
        following = argv[index + 1 : index + 2]
        program = argument.rpartition("/")[2]
        if program == "qd-agent" or (argument == "-m" and following == ["agent.cli"]):
            return True
        if program in PROGRAMS or (argument == "-m" and following == ["tui.cli"]):
            return "agent" in argv[index + 1 : index + 3]
    return False


def option_value(argv: Sequence[str], name: str) -> str | None:
    """Returns the value of `--name` in a command line, or None."""
    for index, argument in enumerate(argv):
        if argument == f"--{name}":
            return next(iter(argv[index + 1 : index + 2]), None)
        if argument.startswith(f"--{name}="):
            return argument.partition("=")[2]
    return None


def _describe(process: psutil.Process, argv: Sequence[str]) -> OtherAgent:
    uid = process.uids().real
    try:
        user = os_text(pwd.getpwuid(uid).pw_name)
    except KeyError:
        user = f"user {uid}"
    try:
        env = process.environ()
    except psutil.Error, OSError:
        env = {}
    mesh = option_value(argv, "mesh") or env.get("QD_MESH")
    root = option_value(argv, "home") or env.get("QD_HOME")
    port = option_value(argv, "port") or env.get("QD_PORT")
    options = _home_option(process, root) or _via_options(uid, port, env)
    return OtherAgent(process.pid, user, mesh, options)


def _home_option(process: psutil.Process, root: str | None) -> str:
    """Returns the option `--home DIR` if this user can connect to the agent through its folder `root`, or else ""."""
    if root is None:
        return ""
    with contextlib.suppress(psutil.Error, OSError):
        path = Path(root) if Path(root).is_absolute() else Path(process.cwd(), root)
        home = Home.open(path)
        can_log_in = os.access(home.client_key_file, os.R_OK)
        if can_log_in and any(entry.pid == process.pid for entry in home.running()):
            return f"--home {shlex.quote(str(path))}"
    return ""


def _via_options(uid: int, configured_port: str | None, env: dict[str, str]) -> str:
    """Returns the `qd` options for connecting to an agent that the user `uid` runs on this host.

    The result is `--via HOST:PORT`, plus `--operator-key PATH` if that user's key is readable. It is empty if the
    agent's port isn't found. `env` is the agent's environment.
    """
    hosts_by_port = agent_sockets(uid, _listening_sockets())
    port = DEFAULT_PORT
    if configured_port and configured_port.isdigit():
        port = int(configured_port) or DEFAULT_PORT
    if len(hosts_by_port) == 1:  # the only candidate is used even if another port is configured
        port = next(iter(hosts_by_port))
    if port not in hosts_by_port:
        return ""

    host = hosts_by_port[port]
    key = _xdg_config_home(env) / OPERATOR_KEY
    key_option = f" --operator-key {shlex.quote(str(key))}" if os.access(key, os.R_OK) else ""
    return f"--via {addr_text((host, port))}{key_option}"


def agent_sockets(uid: int, sockets: Iterable[AgentSocket]) -> dict[int, str]:
    """Maps port to address for the ports on which a user listens with both TCP and UDP, as an agent does."""
    user_sockets = [sock for sock in sockets if sock.uid == uid and sock.port >= FIRST_UNPRIVILEGED_PORT]
    udp_ports = {sock.port for sock in user_sockets if sock.protocol == "udp"}
    return {
        sock.port: sock.host for sock in user_sockets if sock.protocol == "tcp" and sock.port in udp_ports
    }


def _listening_sockets() -> Iterator[AgentSocket]:
    """Yields the sockets in this network namespace that are bound and not connected."""
    for protocol, listening_state in _LISTENING_STATES.items():
        for table in (protocol, f"{protocol}6"):
            try:
                lines = Path("/proc/net", table).read_text().splitlines()[1:]
            except OSError:
                continue
            for line in lines:
                _slot, local, _remote, state, _queues, _timer, _retransmits, uid, *_ = line.split()
                if state == listening_state:
                    host, _, port = local.partition(":")
                    yield AgentSocket(protocol, _local_address(host), int(port, 16), int(uid))


def _local_address(packed: str) -> str:
    """Converts a hexadecimal address from /proc/net to an IP address to which a local client can connect."""
    words = (int(packed[index : index + 8], 16) for index in range(0, len(packed), 8))
    address = ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words))
    return "127.0.0.1" if address.is_unspecified else str(address)
