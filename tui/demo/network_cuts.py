"""Simulates network partitions (cuts) between the demo's processes, without root or a firewall.

The demo writes the cuts to a file, which only its agents and its console read. In each of these processes, an audit
hook makes traffic across a cut fail with EHOSTUNREACH.
"""

import errno
import logging
import math
import os
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from agent.system.home import Home, write_private
from discovery.error_log import log_and_ignore
from discovery.member import Addr

logger = logging.getLogger(__name__)

REFRESH_S = 0.5


class Cuts(msgspec.Struct, frozen=True):
    """The ids of the nodes, and the names of the meshes, that are disconnected from the rest of the demo."""

    nodes: frozenset[str] = frozenset()
    meshes: frozenset[str] = frozenset()

    @classmethod
    def read(cls, home: Home) -> Cuts:
        try:
            return msgspec.json.decode(cuts_file(home).read_bytes(), type=cls)
        except OSError, msgspec.MsgspecError:
            return cls()  # the file exists only while there are cuts

    def write(self, home: Home) -> None:
        write_private(cuts_file(home), msgspec.json.encode(self))

    def partition_of(self, mesh: str, node_id: str) -> str:
        """Returns the name of a node's network partition. Only nodes in the same partition can reach each other."""
        if node_id in self.nodes:
            return f"node {node_id}"
        if mesh in self.meshes:
            return f"mesh {mesh}"
        return "connected"


def cuts_file(home: Home) -> Path:
    return home.state / "demo-cuts.json"


class CutFilter:
    """Blocks the traffic from this process, which belongs to `mesh`, to the agents in other partitions."""

    def __init__(self, home: Home, mesh: str) -> None:
        self._home = home
        self._mesh = mesh
        self._blocked: set[Addr] = set()
        self._refreshed_at = -math.inf
        self._connections: WeakKeyDictionary[socket.socket, Addr] = WeakKeyDictionary()

    def install(self) -> None:
        """Filters the sockets of this process until it exits."""
        sys.addaudithook(self._audit)

    def refresh(self) -> None:
        """Reloads the simulated partitions, and closes this process's connections to agents that are now unreachable."""
        self._refreshed_at = time.monotonic()
        self._blocked = self._read_blocked()
        for connection, address in list(self._connections.items()):
            if address in self._blocked:
                logger.debug("breaking the connection to port %d, which is cut off", address[1])
                del self._connections[connection]
                # The socket may be closed already.
                with log_and_ignore(logger, "shutting down a connection", OSError):
                    connection.shutdown(socket.SHUT_RDWR)

    def _read_blocked(self) -> set[Addr]:
        cuts = Cuts.read(self._home)
        if cuts == Cuts():
            return set()
        agents = self._home.running()
        own_id = next((agent.id for agent in agents if agent.pid == os.getpid()), "")
        own_partition = cuts.partition_of(self._mesh, own_id)
        return {
            agent.host_port for agent in agents if cuts.partition_of(agent.mesh, agent.id) != own_partition
        }

    def _audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event not in ("socket.connect", "socket.sendto"):
            return
        sock, address = args
        # All traffic between nodes runs on the event loop, and only its thread may shut their sockets down.
        is_on_loop = threading.current_thread() is threading.main_thread()
        if not is_on_loop or sock.family != socket.AF_INET:
            return
        # An agent sends a probe each second, so no timer is needed.
        if time.monotonic() - self._refreshed_at >= REFRESH_S:
            self.refresh()
        if address in self._blocked:
            raise OSError(errno.EHOSTUNREACH, os.strerror(errno.EHOSTUNREACH))
        if event == "socket.connect":
            self._connections[sock] = address
