"""Safe removal of a replica: a node drops its copy only after enough other holders have promised to keep theirs.

A confirmation is a promise: the node that gives one keeps its own copy for `PIN_S`. If two nodes drop the same item at
the same time, the node with the lower id goes first. So two holders can't rely on each other and both delete their
copy. A draining holder confirms nothing.

A postponed drop is not an error. A leader's eviction request is discarded, and the leader repeats it if there is still
a surplus copy. A drop for a drain or an operator is retried (`due_drops`). The reason for the delay is reported only
for an operator's drop, and only once.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from agent.programs.reconciler.actions import DispatchError
from agent.programs.reconciler.inputs import LocalReplicaIntent
from agent.protocol.api.copies import CONFIRM, ConfirmRequest, ConfirmResponse
from agent.storage.data_context import DataContext
from agent.storage.holdings import Key, Kind
from discovery.errors import QuarterdeckError, Refused
from discovery.links import Link

logger = logging.getLogger(__name__)

CONFIRM_TIMEOUT_S = 5.0
PIN_S = 30.0
PINS_MAX = 4096
RETRY_S = 2.0
"""Delay before a postponed drop is retried. Confirmations are requested only once there are enough other holders."""


class ReplicaStore(Protocol):
    """Storage for one kind of item on this node. It reports all its changes to `OwnHoldings`."""

    def head(self, name: str) -> str | None:
        """Returns the stored version (an artifact's hash or a chain's head), or None if there is no complete copy."""

    def covers(self, name: str, head: str) -> bool:
        """Returns True if the local copy is at version `head`, or is a chain with all records up to that version."""

    async def fetch(self, name: str, sources: Sequence[int], progress: Callable[[int, int], None]) -> None:
        """Downloads a complete copy, trying the nodes in `sources` in order. `progress(done, total)` counts bytes.

        Raises an error on failure, and keeps the received data for the next attempt.
        """

    async def drop(self, name: str) -> None:
        """Deletes this node's copy of the named chain or artifact."""


class ReplicaDrop:
    """Deletes this node's replicas once enough other nodes promise to keep theirs, and makes the same promise to them."""

    def __init__(
        self, context: DataContext, stores: Mapping[Kind, ReplicaStore], counters: Counter[str]
    ) -> None:
        self._context = context
        self._stores = stores
        self._counters = counters
        self.evicted: set[str] = set()
        """Names of the items that this node drops at their leader's request."""
        self.released: set[str] = set()
        """Names of the items that this node drops because it is draining."""
        self._dropping: dict[Key, bool] = {}
        """Drops in progress. The value is False while confirmations are collected, and True once deletion has begun."""
        self._pins: dict[Key, float] = {}
        """Time until which this node has promised another holder to keep each item."""
        self._waiting: dict[Key, float] = {}
        """Drops that wait for other holders, and the time of the next check."""
        self._last_reasons: dict[str, str] = {}
        """Reasons last reported to an operator for a waiting drop."""

    def other_holders(self, key: Key) -> list[int]:
        """Returns the other live nodes that hold the latest version and aren't draining."""
        members = self._context.members()
        holders = []
        for node in self._context.holdings.live_holders(key):
            member = None if node == self._context.node_id else members.get(node)
            if member is not None and not member.draining:
                holders.append(node)
        return holders

    async def drop(self, key: Key) -> None:
        """Deletes this node's copy, once enough other holders have promised to keep theirs."""
        kind, name = key
        store = self._stores[kind]
        head = store.head(name)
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
                confirmations = await asyncio.gather(
                    *(self._request_confirmation(node, key, head) for node in other_holders)
                )
                confirmed = sum(confirmations)
            reason = self._postpone_reason(key, head, confirmed, len(other_holders), required)
            if reason:
                logger.debug("drop of %s postponed: %s of %s confirmations", name, confirmed, required)
                self._postpone(key, reason)
                return
            self._dropping[key] = True
            await store.drop(name)
            self._counters["dropped"] += 1
            self.evicted.discard(name)
            self.released.discard(name)
            self.cancel(key)
            self._context.send_event(LocalReplicaIntent(name, "none"))
            self._context.report_placement(
                "placement.dropped", name, "local copy removed: enough other nodes have one"
            )
        finally:
            del self._dropping[key]

    def _postpone_reason(self, key: Key, head: str, confirmed: int, holder_count: int, required: int) -> str:
        """Returns why the deletion of the local replica must wait, or "" if it may proceed."""
        if self._is_pinned(key):
            return "another node is dropping its copy and relies on this one"
        if holder_count < required:
            return f"other nodes with a usable copy: {holder_count}, {required} are needed"
        if confirmed < required:
            return f"{confirmed} of {holder_count} other nodes confirmed their copy, {required} are needed"
        kind, name = key
        if self._stores[kind].head(name) != head:
            return "records were added since the other nodes were asked"
        return ""

    def _postpone(self, key: Key, reason: str) -> None:
        self._counters["drop_refused"] += 1
        _, name = key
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
        """Returns the chains and artifacts whose local deletion was postponed and is now due for a retry."""
        now = self._context.clock()
        return [
            key for key, retry_at in self._waiting.items() if retry_at <= now and not self._is_pinned(key)
        ]

    def cancel(self, key: Key) -> None:
        """Cancels the retries of a postponed replica deletion, because it is done or no longer wanted."""
        self._waiting.pop(key, None)
        self._last_reasons.pop(key[1], None)

    async def _request_confirmation(self, node: int, key: Key, head: str) -> bool:
        kind, name = key
        request = ConfirmRequest(kind=kind, name=name, head=head)
        try:
            response = await self._context.call(node, CONFIRM, request, CONFIRM_TIMEOUT_S)
        except QuarterdeckError as error:
            logger.debug("no confirmation for %s from %016x: %s", name, node, type(error).__name__)
            return False
        return response.get("holds") is True

    def _is_pinned(self, key: Key) -> bool:
        until = self._pins.get(key)
        if until is not None and until <= self._context.clock():
            del self._pins[key]
            until = None
        return until is not None

    async def serve_confirm(self, link: Link, request: ConfirmRequest) -> ConfirmResponse:
        """Handles another node's request to confirm that this node keeps its copy, before that node deletes its own.

        In the response, `holds` is True if this node has the same version and promises to keep it for PIN_S.
        """
        caller = link.login.node
        if link.login.kind != "member" or caller is None:
            raise Refused("login", "only members may place copies")
        key = (request["kind"], request["name"])
        head = request.get("head")
        kind, name = key
        store = self._stores.get(kind)
        if store is None or head is None or store.head(name) is None:
            return {"holds": False, "why": "this node has no copy"}
        if not store.covers(name, head):
            return {"holds": False, "why": "this node has another version"}
        if self._context.is_draining():
            return {"holds": False, "why": "this node is being drained"}

        is_deleting = self._dropping.get(key)
        # If both nodes are still collecting confirmations, the node with the lower id gets to drop.
        if is_deleting or (is_deleting is False and caller > self._context.node_id):
            return {"holds": False, "why": "this node is dropping its copy"}
        if len(self._pins) >= PINS_MAX:
            now = self._context.clock()
            self._pins = {pinned: until for pinned, until in self._pins.items() if until > now}
        self._pins[key] = self._context.clock() + PIN_S
        return {"holds": True, "why": ""}
