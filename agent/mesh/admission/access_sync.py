"""Keeps the access sets of a mesh's nodes equal.

A node that gets new records from outside sends them to the other members at once. Members also compare a digest in each
push/pull, and exchange their records if the digests differ.
"""

import asyncio
import logging
import random
import time
from collections.abc import Collection
from dataclasses import dataclass
from functools import partial

from agent.chain.admin.access_record import AccessRecord
from agent.chain.admin.access_set import AccessSet, Merge, Offer
from agent.chain.replication.feed_reader import StoredRecord
from agent.mesh.admission.access_exchange import Exchange, exchange_access, first_page, to_wire_records
from agent.mesh.admission.catch_up import CatchUp
from agent.mesh.admission.node_access import NodeAccess
from agent.mesh.inventory.inventory import Inventory
from agent.protocol.api.access import (
    ACCESS,
    SPREAD_ACCESS,
    AccessRequest,
    AccessResponse,
    LaggingHost,
    SpreadRequest,
    SpreadResponse,
)
from agent.protocol.ops.message import VERBS
from agent.protocol.rights import ADMIN, KNOCK, OP
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from discovery import versions
from discovery.bounded_dict import BoundedDict
from discovery.errors import QuarterdeckError
from discovery.identity import id_text, node_id
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Call
from discovery.swim import Swim
from discovery.text import clean
from discovery.wording import some_names

logger = logging.getLogger(__name__)

CALL_TIMEOUT_S = 5.0
FANOUT = 32
"""Number of members to which a node sends new records. In a larger mesh, each of them passes the records on."""
RELAY_FANOUT = 4
PARALLEL_CALLS = 32
ASK_SPACING_S = 1.0
SPLIT_ADVICE = "compare `qd operators --via HOST`, and run `qd deploy` for the hosts that are wrong"


@dataclass
class AccessSync:
    """Syncs this node's access records (signed grants, admissions and revocations) with its peers and clients."""

    own: NodeAccess
    swim: Swim
    call: Call[Member]
    catch_up: CatchUp

    def __post_init__(self) -> None:
        self._tasks = Tasks("keys", PEER_ERRORS)
        self._slots = asyncio.Semaphore(PARALLEL_CALLS)
        self._asked_at = BoundedDict[int, float]()
        self._differing: set[int] = set()
        """The members with which the last exchange has left any difference."""
        self._refusing: set[int] = set()
        """The members that have refused a revocation or removal of this node. They may have another mesh key."""
        self._confirmed = BoundedDict[int, frozenset[bytes]]()
        """The revocations and removals that each node is known to store."""

    async def close(self) -> None:
        await self._tasks.close()

    async def add(self, records: list[AccessRecord], offer: Offer | None = None) -> Merge:
        """Stores access records from a client or a joining host, and starts passing them on to the members."""
        merge = await self.own.add(records, offer)
        if merge.added:
            self.spread()
        return merge

    def spread(self, count: int = FANOUT) -> list[asyncio.Task[object]]:
        """Starts syncing the access records with up to `count` random members."""
        members = list(self.swim.present.values())
        chosen = random.sample(members, min(count, len(members)))
        return [self._tasks.spawn(self._exchange_with(member)) for member in chosen]

    def ask(self, node: int) -> None:
        """Starts syncing the access records with the member `node`, at most once per ASK_SPACING_S."""
        member = self.swim.present.get(node)
        now = time.monotonic()
        is_due = now - self._asked_at.get(node, -ASK_SPACING_S) >= ASK_SPACING_S
        if member is not None and is_due:
            self._asked_at[node] = now
            self._tasks.spawn(self._exchange_with(member))

    def ask_writer(self, stored: StoredRecord) -> None:
        """Starts syncing with a node of another version that has committed a change of access to the admin chain.

        The previous release sends its new access records only to nodes of its own version.
        """
        writer = self.swim.present.get(node_id(stored.writer))
        if writer is None or versions.runs_this_version(writer.record):
            return
        verb = VERBS.get(str((stored.record.body or {}).get("verb")))
        if verb is not None and verb.changes_access:
            self._tasks.spawn(self._exchange_with(writer))

    def sync_note(self) -> bytes:
        return self.own.access.digest

    def handle_sync_note(self, node: int, note: object, *, act: bool = False) -> None:
        if note == self.own.access.digest:
            self._differing.discard(node)
            self._refusing.discard(node)
            self._confirmed[node] = frozenset(self.own.access.removal_ids)
        elif note is not None:
            self._confirmed.pop(node, None)
            if act:
                self.ask(node)

    def may_get_secrets(self, node: int) -> bool:
        """Returns True if a member may be sent a new mesh key or secret.

        The member must have confirmed all revocations and removals that this node knows, or it might pass the secret on
        to a thief. If it hasn't, this starts a sync, so that a later call can succeed.
        """
        if not self.own.is_member(node):
            return False
        removals = self.own.access.removal_ids
        member = self.swim.present.get(node)
        if member and not versions.may_get_new_secrets(member.record, after_removal=bool(removals)):
            return False
        if self._confirmed.get(node, frozenset()).issuperset(removals):
            return True
        self.ask(node)
        return False

    def problems(self) -> list[str]:
        problems = []
        if self.own.write_problem is not None:
            problems.append(f"changes of access would be lost at a restart: {self.own.write_problem}")
        names = self._names_of((self._differing & self.swim.present.keys()) - self._refusing)
        if names:
            problems.append(
                f"{some_names(names)}: disagrees with this node about operators or members, as after mutual "
                f"revocations; {SPLIT_ADVICE}"
            )
        return problems

    def split_problems(self) -> list[str]:
        if self.own.dispute:
            return [self.own.dispute]
        names = self._names_of(self._refusing)
        if not names:
            return []
        # Both sides report this, and neither can tell which is the thief's.
        return [f"a revoked key may still work here or on {some_names(names)}; {SPLIT_ADVICE}"]

    def _names_of(self, nodes: set[int]) -> list[str]:
        members = self.own.access.state.members
        return sorted(members[node].name for node in map(id_text, nodes) if node in members)

    # --- calling

    async def _exchange_with(self, member: Member) -> Exchange | QuarterdeckError:
        async def call(request: AccessRequest) -> AccessResponse:
            return await self.call(member, ACCESS, request, CALL_TIMEOUT_S)

        try:
            async with self._slots:
                offered = frozenset(self.own.access.removal_ids)
                exchange = await exchange_access(call, _Peer(self, member.id, None))
        except QuarterdeckError as error:
            logger.debug("%s: no exchange of access records: %s", member.record.name, type(error).__name__)
            return error
        self._confirmed[member.id] = offered.difference(exchange.lacking)
        if exchange.refused or (exchange.lacking and exchange.problem):
            self._differing.add(member.id)
        else:
            self._differing.discard(member.id)
        return exchange

    async def exchange_over(self, link: Link) -> None:
        """Syncs the access records over a connection that this node has opened. The peer needn't be a member."""
        node = link.login.node
        assert node is not None
        offered = frozenset(self.own.access.removal_ids)
        exchange = await exchange_access(
            lambda request: link.call(ACCESS, request, CALL_TIMEOUT_S),
            _Peer(self, node, link.addr[0]),
            may_send=lambda: self.own.is_member(node) or self.own.is_removed(node),
        )
        self._confirmed[node] = offered.difference(exchange.lacking)

    async def receive(self, node: int | None, addr: str | None, records: list[AccessRecord]) -> Merge:
        """Stores access records that arrived from `addr`. `node` is the sender's id, or None for a client."""
        if records:
            await self.catch_up.run_if_due()
        if node is None or not self.own.is_member(node):
            names = {member.record.name for member in (self.swim.local, *self.swim.present.values())}
            return await self.add(records, Offer(addr, wall_ms(), names))
        merge = await self.own.add(records)
        if merge.added and node not in self.swim.present:
            self.spread()
        elif merge.added and len(self.swim.present) > FANOUT:
            self.spread(RELAY_FANOUT)
        return merge

    # --- serving

    def methods(self, inventory: Inventory) -> dict[str, Handler]:
        return {
            **ACCESS.serve(self._serve_exchange),
            **SPREAD_ACCESS.serve(partial(self._serve_spread, inventory)),
        }

    async def _serve_exchange(self, link: Link, request: AccessRequest) -> AccessResponse:
        login = link.login
        records = [AccessRecord(*fields) for fields in request.records]
        is_admin_login = login.kind == OP and login.role == ADMIN
        if is_admin_login and self.own.access.is_admin(login.fingerprint, wall_ms()):
            merge = await self.add(records)
        else:
            merge = await self.receive(login.node, link.addr[0], records)
        self.own.reload()
        stored = self.own.stored
        lacking = [each for each in request.known if stored is None or each not in stored.ids]
        problem = next((error.sentence for error in merge.refused), self.own.write_problem)
        if login.kind == KNOCK:  # The mesh key alone reads nothing.
            return AccessResponse([], lacking, problem)
        access = _visible_to(self.own, login.node)
        if login.node is not None and not request.is_preview:
            held = set(request.known).difference(request.refused)
            removals = frozenset(access.removal_ids)
            self._confirmed[login.node] = removals & held
            if removals <= held:
                self._refusing.discard(login.node)
            elif self.own.is_member(login.node) and not removals.isdisjoint(request.refused):
                self._refusing.add(login.node)
        page = first_page(access.records, access.ids.difference(request.known))
        return AccessResponse(to_wire_records(page), lacking, problem, access.genesis)

    async def _serve_spread(self, inventory: Inventory, link: Link, request: SpreadRequest) -> SpreadResponse:
        members = self.swim.present.values()
        results = await asyncio.gather(*(self._confirm(member, request.ids) for member in members))
        lagging = list(filter(None, results))
        for entry in (*inventory.away(), *inventory.not_yet_seen()):
            if self.own.is_member(entry.id):
                lagging.append(LaggingHost(id_text(entry.id), entry.record.name, False, "is away"))
        stored = self.own.stored
        if stored is None or not stored.ids.issuperset(request.ids):
            own = self.swim.local.record
            problem = self.own.write_problem or "refused it"
            lagging.append(LaggingHost(id_text(own.id), own.name, True, problem))
        return SpreadResponse(lagging)

    async def _confirm(self, member: Member, ids: Collection[bytes]) -> LaggingHost | None:
        """Syncs with a member. Returns None if it has then stored the access records `ids`, and otherwise the reason."""
        lagging = partial(LaggingHost, id_text(member.id), member.record.name)
        exchange = await self._exchange_with(member)
        if isinstance(exchange, QuarterdeckError):
            return lagging(False, str(exchange))
        if exchange.lacking.isdisjoint(ids):
            return None
        return lagging(True, clean(exchange.problem or "refused it"))


@dataclass
class _Peer:
    """Stores the access records that arrive during a sync which this node has started with `node`."""

    sync: AccessSync
    node: int
    addr: str | None

    @property
    def access(self) -> AccessSet:
        return _visible_to(self.sync.own, self.node)

    async def receive(self, records: list[AccessRecord]) -> None:
        await self.sync.receive(self.node, self.addr, records)


def _visible_to(own: NodeAccess, node: int | None) -> AccessSet:
    """Returns the access records that may be sent to `node`. An operator (`node` is None) gets all of them."""
    if node is not None and own.is_removed(node):
        return own.access.until_removal_of(id_text(node))
    return own.access
