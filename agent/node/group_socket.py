"""Serves read-only RPC methods to the host's own users on a Unix socket."""

import asyncio
import grp
import logging
import os
import pwd
import socket
import struct
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from agent.context.node_context import NodeContext
from agent.system.home.host_home import GROUP, SOCKETS, has_shared_folder
from agent.system.install.systemd_unit import HOME
from agent.system.runtime.tasks import Tasks
from discovery.error_log import log_and_ignore, log_gathered_errors
from discovery.identity import id_text
from discovery.links import Handler, Link, Login, link_over_socket
from discovery.text import os_text

logger = logging.getLogger(__name__)

LINKS_MAX = 32
FOLDER_MODE = 0o750
SOCKET_MODE = 0o660


class GroupSocket:
    """Serves the node's methods on a Unix socket in `folder` to the members of a Unix group.

    These users need no key, have the role `observe`, and can't send signed commands.
    """

    def __init__(self, context: NodeContext, folder: Path = SOCKETS) -> None:
        self._context = context
        self._path = folder / f"{id_text(context.id)}.sock"
        self._links: set[Link] = set()
        self._listening: socket.socket | None = None
        self._tasks = Tasks("group socket")

    def begin(self, methods: Mapping[str, Handler]) -> None:
        """Opens the socket if this is the host's system-wide agent and the Unix group exists."""
        if str(self._context.home.root) != HOME or not has_shared_folder(SOCKETS, os.geteuid()):
            return
        try:
            self.open(methods, grp.getgrnam(GROUP).gr_gid)
        except KeyError:
            # `qd deploy` creates the group.
            logger.debug("not opening the group socket: the group %s doesn't exist", GROUP)
        except OSError as error:
            self._context.events.emit("login.refused", reason=f"{self._path}: {error.strerror}")

    def open(self, methods: Mapping[str, Handler], group: int) -> None:
        """Starts listening on the socket, which only the agent's user and the group id `group` can access."""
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
                logger.debug("dropping a local connection: %d are already open", len(self._links))
                sock.close()
                continue
            login = Login("op", None, None, f"user {_peer_user_name(sock)}", "observe", "")
            link = await link_over_socket(sock, login, ("127.0.0.1", 0), methods=methods, dialled=False)
            self._links.add(link)
            link.on_close(partial(self._links.discard, link))

    async def close(self) -> None:
        if self._listening is not None:
            await self._tasks.close()
            self._listening.close()
            results = await asyncio.gather(*(link.close() for link in self._links), return_exceptions=True)
            log_gathered_errors(logger, "closing local links", results)
            with log_and_ignore(logger, "removing the group socket", OSError):
                self._path.unlink()


def _peer_user_name(sock: socket.socket) -> str:
    """Returns the user name of the socket's peer, or the uid if it has no name."""
    peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    _pid, uid, _gid = struct.unpack("3i", peer)
    try:
        return os_text(pwd.getpwuid(uid).pw_name)
    except KeyError:
        return str(uid)
