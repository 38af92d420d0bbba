"""Finds out which nodes have the current mesh key, before `qd deploy` changes a host.

A mesh may have split into partitions (groups of nodes that only see each other), so one node of each is queried.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

from agent.core.api.admission import KEYS
from agent.core.lists.listing import Query
from agent.core.lists.nodes import ListedNode
from agent.core.lists.operators import OPERATORS
from discovery.errors import QuarterdeckError, Refused
from discovery.rpc import Empty
from discovery.versions import is_too_old
from tui.client.all_nodes import list_all_nodes
from tui.client.client import Client
from tui.deploy.inspected_host import InspectedHost
from tui.deploy.partitions import Partition, current_partition
from tui.keys.known_hosts import KnownHost, update_from_row
from tui.ops.op_result import SUCCESS_RESULTS

logger = logging.getLogger(__name__)

ROTATING_VERBS = ("rotate_key", "finish_lock_out")
Attach = Callable[[Sequence[KnownHost]], Awaitable[Client]]


@dataclass(frozen=True)
class MeshSurvey:
    """Which nodes of a mesh have the current key, and which are outdated. All fields are empty if none responds."""

    current: Partition | None = None
    """The nodes with the current mesh key."""
    outdated: frozenset[str] = frozenset()
    """Ids of the nodes in partitions with an outdated key, and of the stolen nodes."""
    hosts: Sequence[KnownHost] = ()
    """The hosts that this machine or a responding node knows."""
    was_refused: bool = False
    """True if a host outside the partitions refused the operator's key."""

    @property
    def current_hosts(self) -> list[KnownHost]:
        """Returns the running hosts with the current mesh key."""
        members = self.current.members if self.current else ()
        return [host for host in self.hosts if host.id in members]

    def is_stolen(self, host: InspectedHost) -> bool:
        """Returns True if the mesh has locked out the host's node as stolen.

        Checks both the running node and the node recorded at the host's last deployment.
        """
        if self.current is None:
            return False
        running_row = host.installed["row"]
        recorded_row = (host.record or {}).get("row")
        if running_row and running_row["id"] in self.current.stolen:
            return True
        if running_row and running_row["id"] in self.current.members:
            return False  # The record of a clone still has the id of the original node.
        return recorded_row is not None and recorded_row["id"] in self.current.stolen

    def key_source(self, host: InspectedHost) -> str:
        """Returns the name of a node with the current mesh key if the host's key is outdated; else an empty string."""
        current = self.current
        if current is None or host.is_new or host.node is None or host.node in current.members:
            return ""
        if host.node in self.outdated:
            logger.debug("%s: its partition has an outdated key", host.name)
            return current.name
        generation = host.installed["key_generation"]
        if generation is not None and generation < current.generation:
            logger.debug("%s: has key generation %d of %d", host.name, generation, current.generation)
            return current.name
        # A host that missed a lock-out also missed the grant of the key that replaced the stolen one.
        has_refused = self.was_refused and host.installed["row"] is not None
        if has_refused and current.generation > 0:
            logger.debug("%s: refuses a key that the mesh accepts", host.name)
            return current.name
        logger.debug("%s: not seen by the mesh, but nothing shows that its key is outdated", host.name)
        return ""


async def survey_mesh(first: Client, known: Sequence[KnownHost], attach: Attach) -> MeshSurvey:
    """Finds out which nodes have the current mesh key, even if the mesh has split.

    A partition is a group of nodes that see each other. Reads the partition of the agent `first`, then uses `attach` to
    connect to a host outside all partitions found so far, and repeats until no such host responds. The candidates are
    the `known` hosts and all hosts that a queried agent lists.

    Raises Refused `other_key` if the current key can't be determined.
    """
    hosts = {host.id: host for host in known}
    partitions: list[Partition] = []
    clients: list[Client] = []
    was_refused = False
    async with AsyncExitStack() as stack:
        client = first
        while True:
            rows = await list_all_nodes(client, client.mesh)
            for row in rows:
                if not row.is_host:
                    continue
                listed = KnownHost(mesh=client.mesh, name=row.name, id="")
                hosts.setdefault(row.id, update_from_row(listed, row))

            partitions.append(await _read_partition(client, rows))
            clients.append(client)

            unseen = _unseen_hosts(hosts, partitions)
            if not unseen:
                break
            try:
                client = await stack.enter_async_context(await attach(unseen))
            except QuarterdeckError as error:
                logger.debug("no further partition responds: %s", error)
                # A host that refuses the operator's key may have missed a key change. See `MeshSurvey.key_source`.
                was_refused = isinstance(error, Refused)
                break

        # Key rotations come from the audit log, which can be long. They are needed only to compare partitions.
        if len(partitions) > 1:
            partitions = [
                replace(partition, rotations=await _read_rotations(client))
                for partition, client in zip(partitions, clients, strict=True)
            ]
    current = current_partition(partitions)
    return MeshSurvey(current, _outdated_nodes(partitions, current), list(hosts.values()), was_refused)


def _unseen_hosts(hosts: dict[str, KnownHost], partitions: Sequence[Partition]) -> list[KnownHost]:
    """Returns the hosts that are a member of none of the partitions."""
    seen = {node for partition in partitions for node in partition.members}
    return [host for host in hosts.values() if host.id not in seen]


def _outdated_nodes(partitions: Sequence[Partition], current: Partition) -> frozenset[str]:
    """Returns the ids of the nodes that were locked out as stolen, or that have only an outdated mesh key."""
    behind = {node for partition in partitions if partition.is_behind(current) for node in partition.members}
    outdated = behind.difference(current.members).union(current.stolen)
    return frozenset(outdated)


async def _read_partition(client: Client, rows: Sequence[ListedNode]) -> Partition:
    listing = await client.fetch(OPERATORS, Query(mesh=client.mesh, all=True))
    keys = await client.ask(KEYS, Empty())
    return Partition(
        name=client.name,
        id=client.id,
        members={client.id, *(row.id for row in rows if row.is_up)},
        generation=keys["generation"],
        keys=listing.typed_rows(),
        own_keys=listing.more.get("own_keys", {}),
        stolen=listing.more.get("stolen", ()),
        too_old={row.id for row in rows if row.is_host and row.is_up and is_too_old(row.data)},
    )


async def _read_rotations(client: Client) -> dict[str, str | None]:
    rows = (await client.audit(client.mesh))["rows"]
    rotations = [row for row in rows if row["op"] in ROTATING_VERBS and row["result"] in SUCCESS_RESULTS]
    return {str(row["op_id"]): row.get("fingerprint") for row in rotations}
