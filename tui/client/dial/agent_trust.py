"""Decides whether to trust the mesh name of an agent that is only pinned, or that mDNS or another mesh announces.

Any machine can claim a mesh's name and accept an operator's login. A command would then send that machine its secrets.
"""

import logging

from agent.mesh.admission.bootstrap import read_seeds
from agent.mesh.admission.keyring import KeyFile
from agent.mesh.network.ssh_join import dial_with_mesh_keys
from agent.system.home import Home
from agent.system.runtime.event_log import wall_ms
from discovery.errors import QuarterdeckError
from discovery.member import Addr
from tui.client.client import reaches_node
from tui.client.dial.stored_access import stored_summary
from tui.keys.known_hosts import KnownHost, KnownHosts

logger = logging.getLogger(__name__)

PROOF_TIMEOUT_S = 3.0


async def trusts_announced_agent(home: Home, mesh: str, node: str, addr: Addr) -> bool:
    """Returns True if a node that mDNS announces at `addr` can be trusted to belong to `mesh`.

    The caller must check that its own connection reaches the node with the id `node`.
    """
    known_hosts = KnownHosts(home).of(mesh)
    if known_hosts:
        # The list is the better evidence: after a colleague's lock-out, this machine's mesh key is the stolen one.
        return any(host.id == node for host in known_hosts)
    return await _proves_mesh_key(home, mesh, node, addr)


async def trusts_pinned_agent(home: Home, mesh: str, agent: KnownHost) -> bool:
    """Returns True if an agent that the user once connected to can be trusted to belong to `mesh`, as it claims.

    The agent may be a colleague's, so it must prove a claim to any mesh that this machine is configured for.
    """
    is_own_mesh = mesh in home.meshes() or bool(KnownHosts(home).of(mesh))
    if not is_own_mesh or agent.addr in read_seeds(home, mesh):
        return True
    return agent.addr is not None and await _proves_mesh_key(home, mesh, agent.id, agent.addr)


async def _proves_mesh_key(home: Home, mesh: str, node: str, addr: Addr) -> bool:
    if node in stored_summary(home, mesh).removed:
        return False
    try:
        key_ring = KeyFile(home.mesh_key_file(mesh), mesh).read(wall_ms()).ring
        link = await dial_with_mesh_keys(addr, mesh, key_ring.secrets(), PROOF_TIMEOUT_S)
    except QuarterdeckError as error:
        logger.debug("agent %s: can't be verified: %s", node, error)
        return False
    await link.close()
    return link.login.has_proven_mesh_key and reaches_node(link, node)
