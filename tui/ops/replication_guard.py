"""Prevents a mesh-wide operation from being reported as done before it has been replicated to a host.

A workstation or console commits an operation like any other member, but may be disconnected or shut down a moment
later.
"""

import logging
from typing import NamedTuple

from agent.protocol.ops.message import VERBS
from discovery.errors import Unreachable
from discovery.wording import some_names
from tui.client.all_nodes import list_all_nodes
from tui.client.client import Client
from tui.client.meshes.mesh_agent import any_node_responds
from tui.ops.op_result import OpResult

logger = logging.getLogger(__name__)

RESPONSE_TIMEOUT_S = 8.0


class CommittingNode(NamedTuple):
    """The workstation or console that first stores a mesh-wide operation, before it is replicated to a host."""

    name: str
    has_hosts: bool
    """False if no host is expected to get the op."""


async def check_can_replicate(client: object, verb: str, target: str) -> CommittingNode | None:
    """Checks that a mesh-wide operation that is sent to a workstation or console can be replicated to a host.

    Returns that workstation or console, or None if the target is a host or the check doesn't apply. Raises Unreachable
    if no host responds. The operation `forget` needs no running host, so that a mesh's last host can be removed too.
    """
    if not isinstance(client, Client) or not VERBS[verb].mesh_wide or target != client.id:
        return None
    if client.read_only_reason and verb != "forget":
        raise Unreachable(f"nothing was sent: {client.read_only_reason}")
    rows = await list_all_nodes(client, client.mesh)
    is_own_machine = any(row.id == target and not row.is_host for row in rows)
    if not is_own_machine:
        return None

    hosts = [row for row in rows if row.is_host]
    running = [row.id for row in hosts if row.is_up]
    if not hosts or (verb == "forget" and not running):
        logger.debug("sending %s although no host is running", verb)
        return CommittingNode(client.name, has_hosts=False)
    if not await any_node_responds(client, running, RESPONSE_TIMEOUT_S):
        names = some_names(sorted(row.name for row in hosts))
        raise Unreachable(
            f"nothing was sent: {client.name} is not a host, and can't reach {names}; `qd doctor` says why"
        )
    return CommittingNode(client.name, has_hosts=True)


def downgrade_if_unreplicated(result: OpResult, node: CommittingNode) -> OpResult:
    """Changes a `done` result to `accepted` or `unknown` if only the workstation or console `node` has stored the op."""
    if result["result"] != "done" or result["recorded"] != "local":
        return result
    if not node.has_hosts:
        reason = f"only {node.name} has the change, because no host of the mesh is running"
        return {**result, "result": "accepted", "reason": reason}
    reason = f"so far only {node.name} has the change; leave it running until it reaches a host"
    return {**result, "result": "unknown", "reason": reason}
