"""Replicates the inventory (each node's host facts and departure) between the members of a mesh.

When a member joins, it exchanges host facts with other members. Members also compare a checksum of the inventory in
their periodic state exchange (push/pull). If the checksums differ, the two members exchange the entries that each
lacks.
"""

import asyncio
import logging
import random
import time
from bisect import bisect_left, bisect_right

from agent.mesh.inventory.api import (
    AGES,
    ENTRIES_PER_CALL,
    INVENTORY,
    MACHINE,
    Greeting,
    InventoryMessage,
    InventoryResponse,
    StateAges,
)
from agent.mesh.inventory.inventory import Inventory
from agent.mesh.inventory.inventory_entry import Entry
from agent.system.clocks.steady_clock import steady_ms
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, RemoteError
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Call, Empty
from discovery.swim import Swim

logger = logging.getLogger(__name__)


CALL_TIMEOUT_S = 5.0
GREETING_DELAY_S = 0.2
"""Maximum random delay before exchanging host facts, so that members that join together aren't all called at once."""
RETRY_PAUSES_S = (1.0, 4.0, 15.0)
"""Delays between attempts to exchange host facts. After the last attempt, a later push/pull delivers the facts."""
SMALL_MESH = 16
"""Maximum mesh size at which every pair of members exchanges host facts directly."""
DIRECT_EXCHANGES = 3
"""Number of members, next in the order of ids, with which a node in a large mesh exchanges host facts directly.

The node has links to these members anyway, whereas connecting to all would dominate a simultaneous start of all nodes.
Push/pull delivers the facts of the other members.
"""
ROUNDS_MAX = 16
AGES_FROM_MEMBERS = 3


class InventorySync:
    """Keeps this node's inventory in sync with the other members. `call` makes an RPC call to a member."""

    def __init__(self, inventory: Inventory, swim: Swim, call: Call[Member]) -> None:
        self._inventory = inventory
        self._swim = swim
        self._call = call
        self._syncing: set[int] = set()
        self._age_requests = 0
        """Number of members queried for how long each node has been in its state, which a new node can't know itself."""
        self._tasks = Tasks("inventory", PEER_ERRORS)

    def methods(self) -> dict[str, Handler]:
        return {**MACHINE.serve(self.machine), **INVENTORY.serve(self.inventory), **AGES.serve(self.ages)}

    def update_members(self) -> None:
        """Updates the inventory after a membership change, and exchanges host facts with new members."""
        for node in self._inventory.update_members():
            if self._should_initiate(node):
                self._tasks.spawn(self._exchange_facts(node))

    def _should_initiate(self, node: int) -> bool:
        """Returns True if this node is responsible for starting the exchange of host facts with `node`.

        In a small mesh, the node with the lower id starts. In a large mesh, each node contacts only the few members
        that follow it in the order of ids.
        """
        own_id = self._swim.local.id
        ring = self._swim.ring
        if len(ring) <= SMALL_MESH:
            return own_id < node
        return (bisect_left(ring, node) - bisect_right(ring, own_id)) % len(ring) < DIRECT_EXCHANGES

    async def _exchange_facts(self, node: int) -> None:
        await asyncio.sleep(random.uniform(0, GREETING_DELAY_S))
        for pause_s in (*RETRY_PAUSES_S, None):
            member = self._swim.members.get(node)
            if member is None or not member.present:
                return
            try:
                response = await self._call(member, MACHINE, self._greeting(), CALL_TIMEOUT_S)
                self._on_greeting(member, response)
                return
            except QuarterdeckError as error:
                logger.debug(
                    "exchanging host facts with %s failed: %s", member.record.name, type(error).__name__
                )
            if pause_s is not None:
                await asyncio.sleep(pause_s * random.uniform(0.75, 1.25))

    def _greeting(self) -> Greeting:
        inventory = self._inventory
        age_ms = inventory.card_age_ms(self._swim.local.id) or 0
        return Greeting(inventory.card, age_ms)

    def _on_greeting(self, member: Member, greeting: Greeting) -> None:
        self._inventory.set_host_card(member, greeting.card, greeting.age_ms)
        if self._age_requests < AGES_FROM_MEMBERS:
            self._age_requests += 1
            self._tasks.spawn(self._fetch_state_ages(member))

    async def _fetch_state_ages(self, source: Member) -> None:
        with log_and_ignore(logger, "fetching the ages of states", QuarterdeckError):
            response = await self._call(source, AGES, Empty(), CALL_TIMEOUT_S)
            now = time.monotonic()
            for node, state, age_ms in response:
                member = self._swim.members.get(node)
                if member is not None and member.state is state:
                    member.since = min(member.since, now - age_ms / 1000)

    async def ages(self, link: Link, request: Empty) -> StateAges:
        swim = self._swim
        now = time.monotonic()
        return [
            (member.id, member.state, max(0, round((now - member.since) * 1000)))
            for member in (swim.local, *swim.members.values())
        ]

    async def machine(self, link: Link, request: Greeting) -> Greeting:
        member = self._swim.members.get(link.login.node or 0)
        if member is not None:
            self._on_greeting(member, request)
        return self._greeting()

    # --- push/pull

    def sync_note(self) -> bytes:
        """Returns a checksum of the inventory, which members compare periodically to detect differences."""
        return self._inventory.checksum()

    def handle_sync_note(self, node: int, note: object, *, act: bool = False) -> None:
        """Compares `note`, a member's inventory checksum, with this node's checksum.

        If they differ and this node started the comparison (`act`), it starts to exchange the differing entries.
        """
        if not act or not isinstance(note, bytes):
            return
        if note != self._inventory.checksum() and node not in self._syncing:
            self._syncing.add(node)
            self._tasks.spawn(self._sync_with(node))

    async def _sync_with(self, node: int) -> None:
        """Fetches the entries that are missing here and sends those that the member lacks."""
        inventory = self._inventory
        try:
            for _ in range(ROUNDS_MAX):
                member = self._swim.members.get(node)
                if member is None:
                    return
                request = InventoryMessage(steady_ms(), [], inventory.entry_versions())
                response = await self._call(member, INVENTORY, request, CALL_TIMEOUT_S)
                if not isinstance(response, InventoryMessage):
                    return
                self._merge(response)
                remote_versions = dict(response.have or ())
                lacking = inventory.entries_lacking_at(remote_versions)[:ENTRIES_PER_CALL]
                if lacking:
                    await self._call(member, INVENTORY, self._message(lacking), CALL_TIMEOUT_S)
                if max(len(lacking), len(response.entries)) < ENTRIES_PER_CALL:
                    return
        except QuarterdeckError as error:
            logger.debug("inventory sync waits for the next push/pull: %s", type(error).__name__)
        finally:
            self._syncing.discard(node)

    async def inventory(self, link: Link, request: InventoryMessage) -> InventoryResponse:
        self._merge(request)
        if request.have is None:
            return {}
        inventory = self._inventory
        response = self._message(inventory.entries_lacking_at(dict(request.have))[:ENTRIES_PER_CALL])
        response.have = inventory.entry_versions()
        return response

    def _message(self, entries: list[Entry]) -> InventoryMessage:
        ages = self._inventory.card_age_ms
        return InventoryMessage(steady_ms(), [(entry.known, ages(entry.id)) for entry in entries])

    def _merge(self, message: InventoryMessage) -> None:
        ahead_ms = message.now_ms - steady_ms()
        for known, card_age_ms in message.entries:
            with log_and_ignore(logger, "merging an inventory entry", RemoteError):
                self._inventory.merge_entry(known, ahead_ms, card_age_ms)
        if message.entries:
            self._inventory.prune()

    async def close(self) -> None:
        await self._tasks.close()
