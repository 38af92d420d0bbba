"""Backs up each node's latest state and log lines on two other nodes, so they can be read after its host dies.

Only changes are sent.
"""

import asyncio
import logging
import shutil
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import batched
from pathlib import Path
from typing import NamedTuple

from agent.chain.replication import rendezvous
from agent.chain.replication.rendezvous import ReplicaPlacement, node_chain
from agent.mesh.network.router import Router
from agent.protocol.api.copies import (
    KEEP_COPIES,
    KEPT_COPY,
    KeepCopiesRequest,
    KeptCopyRequest,
    KeptCopyResponse,
)
from agent.protocol.ops.message import role_suffices
from agent.protocol.rights import OPERATE
from agent.protocol.tickets import requester
from agent.storage.copy_files import CopyFiles
from agent.storage.member_fitness import LacksSecrets, backup_candidates, require_backup_right
from agent.system.files.disk_threads import refuse_if_stalled, write_in_order, write_later
from discovery.errors import QuarterdeckError, RemoteError
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Empty
from discovery.swim import Swim

logger = logging.getLogger(__name__)

BACKUP_NODES = 2
SEND_TIMEOUT_S = 5.0
FIND_TIMEOUT_S = 2.0
FIND_BATCH_SIZE = 8
FIND_NODES_MAX = 32

type Excerpt = Callable[[str, bytes], bytes | None]
"""Takes the name and content of a part. Returns what a member may read of it without an operator's ticket, or None."""


class Part(NamedTuple):
    """An update to one named part of a node's backup: its state, or new lines of a log."""

    name: str
    data: bytes
    append: bool = False
    """True to append `data` to the stored part, False to replace the stored part."""


class Copy(NamedTuple):
    """A backup of a node's state or of one log, as retrieved from the node that stores it."""

    data: bytes
    kept_by: str
    """Name of the node that stores the backup."""
    age_ms: int


@dataclass(eq=False)
class LastCopies:
    """Sends this node's backups, stores the backups of other nodes, and retrieves the backups of dead nodes."""

    folder: Path
    node_id: int
    swim: Swim
    router: Router
    excerpt: Excerpt
    lacks_secrets: LacksSecrets

    def __post_init__(self) -> None:
        self._files = CopyFiles(self.folder)
        self._placement = ReplicaPlacement()
        self.counters: Counter[str] = Counter()

    def backup_nodes(self) -> list[Member]:
        """Returns the two nodes that store this node's backups, preferring nodes on other hosts.

        They are chosen among the nodes that replicate this node's journal, because connections to them are already
        open.
        """
        candidates = backup_candidates(self.swim.members, self.lacks_secrets)
        holders = self._placement.holders(node_chain(self.node_id), {self.node_id, *candidates})
        own_host = self.swim.local.record.host
        members = [candidates[node] for node in holders]
        members.sort(key=lambda member: member.record.host == own_host)
        return members[:BACKUP_NODES]

    async def put(self, part: str, data: bytes) -> None:
        """Replaces one part of this node's backup on each backup node. Unreachable nodes are skipped."""
        await asyncio.gather(
            *(self.send(backup_node, [Part(part, data)]) for backup_node in self.backup_nodes())
        )

    async def send(self, backup_node: Member, parts: Sequence[Part]) -> bool:
        """Sends backup updates to one node. Returns False if the call fails."""
        request = KeepCopiesRequest(parts=[(part.name, part.data, part.append) for part in parts])
        try:
            await self.router.call(backup_node, KEEP_COPIES, request, SEND_TIMEOUT_S)
        except QuarterdeckError as error:
            logger.debug("sending a backup to %016x failed: %s", backup_node.id, type(error).__name__)
            self.counters["not_sent"] += 1
            return False
        return True

    async def delete_old(self) -> None:
        """Deletes expired backups, which would otherwise be cleaned up only when a new one arrives. May raise OSError."""
        await write_in_order(self._files.delete_old)

    def rights_changed(self) -> None:
        """Deletes the backups of other nodes if this node may no longer keep them."""
        if self.lacks_secrets(self.node_id):
            write_later(self.folder, partial(shutil.rmtree, self.folder, ignore_errors=True))

    def find_local(self, node: int, part: str) -> Copy | None:
        """Returns a part of another node's backup from the local disk, or None if it isn't stored here."""
        stored = self._files.read(node, part)
        if stored is None:
            return None
        data, age_ms = stored
        return Copy(data, self.swim.local.record.name, age_ms)

    async def find(self, node: int, part: str) -> Copy | None:
        """Searches the mesh for a part of a node's backup, and returns the newest copy found, or None.

        The likeliest holders are queried first, up to FIND_NODES_MAX nodes.
        """
        live = backup_candidates(self.swim.members, self.lacks_secrets)
        likely = rendezvous.holders(node_chain(node), live, FIND_NODES_MAX)
        members = [live[other] for other in likely]
        local_copy = self.find_local(node, part)
        copies = [] if local_copy is None else [local_copy]
        for batch in batched(members, FIND_BATCH_SIZE):
            responses = await asyncio.gather(*(self._request_copy(member, node, part) for member in batch))
            copies += [copy for copy in responses if copy is not None]
            if copies:
                break
        return min(copies, key=lambda copy: copy.age_ms, default=None)

    async def _request_copy(self, member: Member, node: int, part: str) -> Copy | None:
        request = KeptCopyRequest(node=node, part=part)
        try:
            response, _ = await self.router.call(member, KEPT_COPY, request, FIND_TIMEOUT_S)
        except QuarterdeckError as error:
            logger.debug("requesting a backup from %016x failed: %s", member.id, type(error).__name__)
            return None
        data = response.get("data")
        age_ms = response.get("age_ms")
        if not isinstance(data, bytes) or not isinstance(age_ms, int):
            return None
        return Copy(data, member.record.name, age_ms)

    # --- requests from other nodes

    async def _serve_store(self, link: Link, request: KeepCopiesRequest) -> Empty:
        node = link.login.node
        if node is None:
            raise RemoteError("only members may store copies")
        require_backup_right(self.swim, self.lacks_secrets)
        refuse_if_stalled()
        for name, data, append in request["parts"]:
            await write_in_order(self._files.write, node, name, data, append=append)
        return {}

    async def _serve_read(self, link: Link, request: KeptCopyRequest) -> KeptCopyResponse:
        data, age_ms = self._files.read(request["node"], request["part"]) or (None, None)
        if data is not None and not role_suffices(requester.get().mesh_role, OPERATE):
            data = self.excerpt(request["part"], data)
        return {"data": data, "age_ms": age_ms}

    def methods(self) -> dict[str, Handler]:
        return {**KEEP_COPIES.serve(self._serve_store), **KEPT_COPY.serve(self._serve_read)}
