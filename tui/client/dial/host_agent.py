"""Connects members of the group `quarterdeck` to the agent of the host that they are logged in to."""

import asyncio
import logging
import os
import socket
from pathlib import Path

from agent.protocol.api.nodes import HELLO
from agent.system.home.host_home import SOCKETS
from discovery.errors import QuarterdeckError
from discovery.links import Login, link_over_socket
from discovery.rpc import Empty
from tui.client.client import Client

logger = logging.getLogger(__name__)

HELLO_TIMEOUT_S = 5.0


def can_access_host_agent(folder: Path = SOCKETS) -> bool:
    """Returns True if the current user may open the Unix socket of an agent on this host."""
    try:
        return any(os.access(path, os.R_OK | os.W_OK) for path in folder.iterdir())
    except OSError as error:
        logger.debug("the agent sockets can't be listed (%s)", type(error).__name__)
        return False


async def attach_to_host(folder: Path = SOCKETS) -> Client | None:
    """Connects to the first agent on this host whose Unix socket accepts the current user.

    Returns None if none does.
    """
    try:
        paths = sorted(folder.iterdir())
    except OSError as error:
        logger.debug("the agent sockets can't be listed (%s)", type(error).__name__)
        return None
    for path in paths:
        logger.debug("trying the agent socket %s", path)
        try:
            client = await _attach(path)
        except (OSError, QuarterdeckError) as error:
            logger.debug("agent socket %s: skipped: %s", path, error)
        else:
            await client.require_supported()
            return client
    return None


async def _attach(path: Path) -> Client:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.setblocking(False)
        await asyncio.get_running_loop().sock_connect(sock, str(path))
    except BaseException:
        sock.close()
        raise
    agent = Login("member", None, None, "", None, "")
    link = await link_over_socket(sock, agent, ("127.0.0.1", 0), dialled=True)
    try:
        return Client(link, await link.call(HELLO, Empty(), HELLO_TIMEOUT_S))
    except BaseException:
        await link.close()
        raise
