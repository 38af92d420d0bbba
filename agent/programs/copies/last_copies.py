"""Copies that help when a host dies: each node sends its newest state and log lines to two others of its mesh.

Nodes of 0.2.0 and before refuse them, and the next node takes their place. Nothing is sent while nothing changes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from agent.chain.replication import rendezvous
from agent.chain.replication.rendezvous import ReplicaPlacement, node_chain
from agent.core.api.copies import KEEP_COPIES, KEPT_COPY, KeepCopiesRequest, KeptCopyRequest, KeptCopyResponse
from agent.mesh.network.router import Router
from agent.process.system.disk_threads import refuse_if_stalled, write_in_order
from agent.programs.copies.copy_files import CopyFiles
from agent.programs.copies.member_fitness import copy_keepers
from discovery.bounded_dict import BoundedDict
from discovery.errors import QuarterdeckError, Refused, RemoteError
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Empty
from discovery.swim import Swim

KEEPERS = 2
SEND_TIMEOUT_S = 5.0
FIND_TIMEOUT_S = 2.0
ASKED_AT_ONCE, ASKED_MAX = 8, 32


class Part(NamedTuple):
    """One part of a node's copies: its state, or new lines of a log."""

    name: str
    data: bytes
    append: bool = False
    """Add it to the part of that name. Otherwise it replaces that one."""


class Copy(NamedTuple):
    """The newest copy of a part, as another node kept it."""

    data: bytes
    kept_by: str
    """Name of the node that kept it."""
    age_ms: int


class LastCopies:
    """Sends the copies of one node, keeps those of others, and finds those of dead nodes."""

    def __init__(self, folder: Path, node_id: int, swim: Swim, router: Router) -> None:
        self._files = CopyFiles(folder)
        self._node_id = node_id
        self._swim = swim
        self._router = router
        self._placement = ReplicaPlacement()
        self._old_builds = BoundedDict[int, int]()
        """Nodes that don't know these methods, each with its incarnation."""
        self.counters: Counter[str] = Counter()

    def keepers(self) -> list[Member]:
        """Returns the two nodes that keep copies of this one: the holders of its journal, to which links are open. Nodes on
        other hosts come first."""
        able = {
            node: member
            for node, member in copy_keepers(self._swim.members).items()
            if self._old_builds.get(node) != member.record.incarnation
        }
        holders = self._placement.holders(node_chain(self._node_id), {self._node_id, *able})
        own_host = self._swim.local.record.host
        return sorted((able[node] for node in holders), key=lambda member: member.record.host == own_host)[
            :KEEPERS
        ]

    async def put(self, part: str, data: bytes) -> None:
        """Sends a part to the nodes that keep copies of this one, in place of the part that they had. A node that can't be
        reached is left out."""
        await asyncio.gather(*(self.send(keeper, [Part(part, data)]) for keeper in self.keepers()))

    async def send(self, keeper: Member, parts: Sequence[Part]) -> bool:
        """Sends parts to one node. Returns False if they didn't arrive."""
        request = KeepCopiesRequest(parts=[(part.name, part.data, part.append) for part in parts])
        try:
            await self._router.call(keeper, KEEP_COPIES, request, SEND_TIMEOUT_S)
        except QuarterdeckError as error:
            if isinstance(error, Refused) and error.code == "unknown_method":
                self._old_builds[keeper.id] = keeper.record.incarnation
            self.counters["not_sent"] += 1
            return False
        return True

    async def delete_old(self) -> None:
        """Deletes the copies that are too old, also when no node sends any more. OSError."""
        await write_in_order(self._files.delete_old)

    def find_here(self, node: int, part: str) -> Copy | None:
        """Returns the copy of a part that this node keeps, if any."""
        kept = self._files.read(node, part)
        if kept is None:
            return None
        data, age_ms = kept
        return Copy(data, self._swim.local.record.name, age_ms)

    async def find(self, node: int, part: str) -> Copy | None:
        """Returns the newest copy of a part, or None if nobody has one. The nodes that most likely have one are asked first,
        and in a large mesh only those."""
        live = copy_keepers(self._swim.members)
        likely = rendezvous.holders(node_chain(node), live, ASKED_MAX)
        members = [live[other] for other in likely]
        own = self.find_here(node, part)
        found = [] if own is None else [own]
        for at in range(0, len(members), ASKED_AT_ONCE):
            answers = await asyncio.gather(
                *(self._ask(member, node, part) for member in members[at : at + ASKED_AT_ONCE])
            )
            found += [copy for copy in answers if copy is not None]
            if found:
                return min(found, key=lambda copy: copy.age_ms)
        return min(found, key=lambda copy: copy.age_ms, default=None)

    async def _ask(self, member: Member, node: int, part: str) -> Copy | None:
        request = KeptCopyRequest(node=node, part=part)
        try:
            response, _ = await self._router.call(member, KEPT_COPY, request, FIND_TIMEOUT_S)
        except QuarterdeckError:
            return None
        data = response.get("data")
        age_ms = response.get("age_ms")
        if not isinstance(data, bytes) or not isinstance(age_ms, int):
            return None
        return Copy(data, member.record.name, age_ms)

    # -- for other nodes

    async def _keep(self, link: Link, request: KeepCopiesRequest) -> Empty:
        node = link.login.node
        if node is None:
            raise RemoteError("only members may store copies")
        refuse_if_stalled()
        for name, data, append in request["parts"]:
            await write_in_order(self._files.write, node, name, data, append=append)
        return {}

    async def _kept(self, link: Link, request: KeptCopyRequest) -> KeptCopyResponse:
        data, age_ms = self._files.read(request["node"], request["part"]) or (None, None)
        return {"data": data, "age_ms": age_ms}

    def methods(self) -> dict[str, Handler]:
        return {**KEEP_COPIES.serve(self._keep), **KEPT_COPY.serve(self._kept)}
