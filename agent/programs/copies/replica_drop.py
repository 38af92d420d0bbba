"""Safe removal of a replica: a node drops its copy only after enough other holders have promised to keep theirs.

A confirmation is a promise: the node that gives one keeps its own copy for `PIN_S`. If two nodes drop the same item at
the same time, the node with the lower id goes first. So two holders can't rely on each other and both delete their
copy. A draining holder confirms nothing.

A drop that has to wait for other holders is no error. If a leader asked for the drop, the request then expires: the
leader asks again if there is still one copy too many. A drop for a drain or an operator is tried again (`due_drops`),
and only an operator gets the reason for the wait, once.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from agent.core.api.copies import CONFIRM, ConfirmRequest, ConfirmResponse
from agent.programs.copies.data_context import DataContext
from agent.programs.copies.holdings import Key, Kind
from agent.programs.reconciler.actions import DispatchError
from agent.programs.reconciler.inputs import LocalReplicaIntent
from discovery.errors import QuarterdeckError, Refused
from discovery.links import Link

CONFIRM_TIMEOUT_S = 5.0
PIN_S = 30.0
PINS_MAX = 4096
RETRY_S = 2.0
"""Delay before a waiting drop is checked again. Other holders are asked only once there are enough of them."""


class ReplicaStore(Protocol):
    """Storage for one kind of item on this node. It reports all its changes to `OwnHoldings`."""

    def head(self, name: str) -> str | None:
        """Stored version: the hash of an artifact or the head of a chain. None if there is no complete copy."""

    def covers(self, name: str, head: str) -> bool:
        """Returns True if the stored copy is the version `head`, or contains it."""

    async def fetch(self, name: str, sources: Sequence[int], progress: Callable[[int, int], None]) -> None:
        """Fetches a complete copy from these holders, in this order. `progress(done, total)` counts bytes.

        Raises an error if that fails; the received data is kept for the next try.
        """

    async def drop(self, name: str) -> None:
        """Deletes the copy."""


class ReplicaDrop:
    """Drops replicas of one node, and answers the confirmation requests of other nodes."""

    def __init__(
        self,
        context: DataContext,
        holders: Mapping[Kind, ReplicaStore],
        counters: Counter[str],
        emit: Callable[[str, str, str], None] = lambda kind, name, reason: None,
    ) -> None:
        self._context = context
        self._emit = emit
        self._holders = holders
        self._counters = counters
        self.evicted: set[str] = set()
        """Names that a leader asked this node to drop."""
        self.released: set[str] = set()
        """Names that this node drops because it is draining."""
        self._dropping: dict[Key, bool] = {}
        """Items that are being dropped. True: the drop is decided, and a confirmation can no longer stop it."""
        self._pins: dict[Key, float] = {}
        self._waiting: dict[Key, float] = {}
        """Drops that wait for other holders, and the time of the next check."""
        self._last_reasons: dict[str, str] = {}
        """Reasons last reported to an operator for a waiting drop."""

    def other_holders(self, key: Key) -> list[int]:
        """Live holders of the latest version that count: without this node and without draining nodes."""
        members = self._context.members()
        return [
            node
            for node in self._context.holdings.live_holders(key)
            if node != self._context.node_id and (seen := members.get(node)) is not None and not seen.draining
        ]

    async def drop(self, key: Key) -> None:
        """Deletes this node's copy, once enough other holders have promised to keep theirs."""
        kind, name = key
        holder = self._holders[kind]
        head = holder.head(name)
        if head is None:
            self._context.own_holdings.remove(kind, name)
            return
        if key in self._dropping:
            return
        self._dropping[key] = False
        try:
            required = self._context.holdings.replica_count(key) or 1
            other_holders = self.other_holders(key)
            confirmed = 0
            if len(other_holders) >= required and not self._is_pinned(key):
                answers = await asyncio.gather(
                    *(self._request_confirmation(node, key, head) for node in other_holders)
                )
                confirmed = sum(answers)
            if why := self._obstacle(key, head, confirmed, len(other_holders), required):
                self._postpone(key, why)
                return
            self._dropping[key] = True
            await holder.drop(name)
            self._counters["dropped"] += 1
            self.evicted.discard(name)
            self.released.discard(name)
            self.cancel(key)
            self._context.send_event(LocalReplicaIntent(name, "none"))
            self._emit("placement.dropped", name, "local copy removed: enough other nodes have one")
        finally:
            del self._dropping[key]

    def _obstacle(self, key: Key, head: str, confirmed: int, holder_count: int, required: int) -> str:
        """Reason why a drop has to wait; empty if it may proceed."""
        if self._is_pinned(key):
            return "another node is dropping its copy and relies on this one"
        if holder_count < required:
            return f"other nodes with a usable copy: {holder_count}, {required} are needed"
        if confirmed < required:
            return f"{confirmed} of {holder_count} other nodes confirmed their copy, {required} are needed"
        return (
            ""
            if self._holders[key[0]].head(key[1]) == head
            else "records were added since the other nodes were asked"
        )

    def _postpone(self, key: Key, reason: str) -> None:
        self._counters["drop_refused"] += 1
        name = key[1]
        if name in self.evicted and name not in self.released:
            # The leader counted a holder that has gone, or one that is draining.
            self.evicted.discard(name)
            self._context.send_event(LocalReplicaIntent(name, "hold"))
            return
        self._waiting[key] = self._context.clock() + RETRY_S
        if name not in self.released and self._last_reasons.get(name) != reason:
            self._last_reasons[name] = reason
            raise DispatchError(f"{name}: {reason}")

    def due_drops(self) -> list[Key]:
        """Waiting drops that may be tried again."""
        now = self._context.clock()
        return [key for key, at in self._waiting.items() if at <= now and not self._is_pinned(key)]

    def cancel(self, key: Key) -> None:
        """Forgets a waiting drop, because it is done or no longer wanted."""
        self._waiting.pop(key, None)
        self._last_reasons.pop(key[1], None)

    async def _request_confirmation(self, node: int, key: Key, head: str) -> bool:
        request = ConfirmRequest(kind=key[0], name=key[1], head=head)
        try:
            response = await self._context.call(node, CONFIRM, request, CONFIRM_TIMEOUT_S)
        except QuarterdeckError:
            return False
        return response.get("holds") is True

    def _is_pinned(self, key: Key) -> bool:
        until = self._pins.get(key)
        if until is not None and until <= self._context.clock():
            del self._pins[key]
            until = None
        return until is not None

    async def serve_confirm(self, link: Link, request: ConfirmRequest) -> ConfirmResponse:
        """Responds to a holder that wants to drop its copy.

        `holds` is True if this node has the same version and keeps it for PIN_S.
        """
        caller = calling_member(link)
        key = (request["kind"], request["name"])
        head = request.get("head")
        holder = self._holders.get(key[0])
        if holder is None or head is None or holder.head(key[1]) is None:
            return {"holds": False, "why": "this node has no copy"}
        if not holder.covers(key[1], head):
            return {"holds": False, "why": "this node has another version"}
        if self._context.is_draining():
            return {"holds": False, "why": "this node is being drained"}
        irrevocable = self._dropping.get(key)
        if irrevocable or (irrevocable is False and caller > self._context.node_id):
            return {"holds": False, "why": "this node is dropping its copy"}
        if len(self._pins) >= PINS_MAX:
            now = self._context.clock()
            self._pins = {k: until for k, until in self._pins.items() if until > now}
        self._pins[key] = self._context.clock() + PIN_S
        return {"holds": True, "why": ""}


def calling_member(link: Link) -> int:
    """Id of the member at the other end. Refused `login` for any other client."""
    if link.login.kind != "member" or link.login.node is None:
        raise Refused("login", "only members may place copies")
    return link.login.node
