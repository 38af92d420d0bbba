"""Decides whether to trust an agent that the user didn't choose, such as one that mDNS announces.

Any machine can claim a mesh's name and accept an operator's login. A command would then send that machine its secrets.
"""

from __future__ import annotations

import logging

from agent.mesh.admission.keyring import KeyFile
from agent.mesh.network.ssh_join import dial_with_mesh_keys
from agent.process.event_log import wall_ms
from agent.process.home import Home
from discovery.errors import QuarterdeckError
from discovery.member import Addr
from tui.client.connect import LOCAL_TIMEOUT_S, reaches_node
from tui.keys.known_hosts import KnownHosts

logger = logging.getLogger(__name__)


async def belongs_to_mesh(home: Home, mesh: str, node: str, addr: Addr) -> bool:
    """Returns True if the node with this id is a known host of the mesh, or proves the mesh key at `addr`.

    The caller must check that its own connection reaches the node with this id.
    """
    known_host = KnownHosts(home).with_id(node)
    if known_host is not None:
        return known_host.listed and known_host.mesh == mesh

    try:
        mesh_keys = KeyFile(home.mesh_key_file(mesh), mesh).read(wall_ms()).ring.secrets()
        link = await dial_with_mesh_keys(addr, mesh, mesh_keys, LOCAL_TIMEOUT_S)
    except QuarterdeckError as error:
        logger.debug("agent %s: can't be verified: %s", node, error)
        return False
    await link.close()
    return link.login.proves_mesh_key and reaches_node(link, node)
