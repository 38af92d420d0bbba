"""The socket over which members of the group `quarterdeck` look at the fleet from this host, without a key.

The group of the socket's folder decides who may connect. A login has the role `observe` and can't send signed commands.
"""

from __future__ import annotations

import asyncio
import contextlib
import grp
import os
import pwd
import socket
import struct
from collections.abc import Mapping
from pathlib import Path

from agent.context.node_context import NodeContext
from agent.process.home.host_home import GROUP, SOCKETS
from agent.process.host_text import host_text
from agent.process.systemd_unit import HOME
from agent.process.tasks import Tasks
from discovery.identity import id_text
from discovery.links import Handler, Link, Login, link_over_socket

LINKS_MAX = 32
FOLDER_MODE, SOCKET_MODE = 0o750, 0o660


class GroupSocket:
    """Serves the node's methods on a socket in `folder`."""

    def __init__(self, context: NodeContext, folder: Path = SOCKETS) -> None:
        self._context = context
        self._path = folder / f"{id_text(context.id)}.sock"
        self._links: set[Link] = set()
        self._listening: socket.socket | None = None
        self._tasks = Tasks("group socket")

    def begin(self, methods: Mapping[str, Handler]) -> None:
        """Opens the socket if this is the agent of a host that has the group."""
        if os.geteuid() != 0 or str(self._context.home.root) != HOME:
            return
        try:
            self.open(methods, grp.getgrnam(GROUP).gr_gid)
        except KeyError:
            return  # `qd deploy` makes the group
        except OSError as why:
            self._context.events.emit("login.refused", reason=f"{self._path}: {why.strerror}")

    def open(self, methods: Mapping[str, Handler], group: int) -> None:
        """Listens on the socket, for this user and the group."""
        folder = self._path.parent
        folder.mkdir(exist_ok=True)
        os.chown(folder, -1, group)
        folder.chmod(FOLDER_MODE)
        self._path.unlink(missing_ok=True)
        listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        listening.bind(str(self._path))
        os.chown(self._path, -1, group)
        self._path.chmod(SOCKET_MODE)
        listening.setblocking(False)
        listening.listen()
        self._listening = listening
        self._tasks.keep_running(lambda: self._accept(listening, methods))

    async def _accept(self, listening: socket.socket, methods: Mapping[str, Handler]) -> None:
        while True:
            sock, _ = await asyncio.get_running_loop().sock_accept(listening)
            if len(self._links) >= LINKS_MAX:
                sock.close()
                continue
            login = Login("op", None, None, f"user {_user_of(sock)}", "observe", "")
            link = await link_over_socket(sock, login, ("127.0.0.1", 0), methods=methods, dialled=False)
            self._links.add(link)
            link.on_close(lambda link=link: self._links.discard(link))  # type: ignore[misc]

    async def close(self) -> None:
        if self._listening is not None:
            await self._tasks.close()
            self._listening.close()
            await asyncio.gather(*(link.close() for link in self._links), return_exceptions=True)
            with contextlib.suppress(OSError):
                self._path.unlink()


def _user_of(sock: socket.socket) -> str:
    """Returns the name of the user who has connected."""
    peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    uid = struct.unpack("3i", peer)[1]
    try:
        return host_text(pwd.getpwuid(uid).pw_name)
    except KeyError:
        return str(uid)
