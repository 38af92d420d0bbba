"""Keeps an op for the whole mesh from being called done while only a workstation or a console has it.

Such a node commits the op as any member does, but its machine may be cut off, or be shut a moment later.
"""

from __future__ import annotations

from typing import NamedTuple

from agent.core.ops.message import VERBS
from discovery.errors import Unreachable
from discovery.wording import some_names
from tui.client.all_nodes import list_all_nodes
from tui.client.client import Client
from tui.client.mesh_agent import any_node_responds
from tui.ops.op_result import OpResult

ANSWER_S = 8.0


class OwnMachine(NamedTuple):
    """The workstation or console that commits an op."""

    name: str
    has_hosts: bool
    """False if no host is expected to get the op."""


async def check_hosts(client: object, verb: str, target: str) -> OwnMachine | None:
    """Returns the target if it commits this op for the whole mesh, and is no host. Raises Unreachable if it can't pass the
    op on to a host. Only `forget` is sent then, because the last host can be forgotten, too."""
    if not isinstance(client, Client) or not VERBS[verb].mesh_wide or target != client.id:
        return None
    if client.read_only_reason and verb != "forget":
        raise Unreachable(f"nothing was sent: {client.read_only_reason}")
    rows = await list_all_nodes(client, client.mesh)
    hosts = [row for row in rows if row.is_host]
    if all(row.id != target or row.is_host for row in rows):
        return None
    running = [row.id for row in hosts if row.is_up]
    if not hosts or (verb == "forget" and not running):
        return OwnMachine(client.name, has_hosts=False)
    if not await any_node_responds(client, running, ANSWER_S):
        names = some_names(sorted(row.name for row in hosts))
        raise Unreachable(
            f"nothing was sent: {client.name} is not a host, and can't reach {names}; `qd doctor` says why"
        )
    return OwnMachine(client.name, has_hosts=True)


def only_here(result: OpResult, node: OwnMachine) -> OpResult:
    """Returns the result, corrected if no other node has confirmed the op's record."""
    if result["result"] != "done" or result["recorded"] != "local":
        return result
    if not node.has_hosts:
        return {
            **result,
            "result": "accepted",
            "reason": f"only {node.name} has the change, because no host of the mesh is running",
        }
    reason = f"so far only {node.name} has the change; leave it running until it reaches a host"
    return {**result, "result": "unknown", "reason": reason}
