"""Exchanges status summaries between meshes by gossip. This is the built-in alternative to NATS.

It runs a second gossip pool on the mesh's port, with its own encryption key and with timeouts for a WAN.

`publish` sends a changed summary to a few members directly, and to all others by gossip. `renew` only confirms that the
mesh is still alive. It sends to selected members, because most nodes get that confirmation over SSH.
"""

import asyncio
import logging
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from discovery import wire
from discovery.errors import RemoteError
from discovery.gossip_pool import GossipPool
from discovery.identity import Identity, verify
from discovery.lifecycle import State
from discovery.member import Addr, Member, Record
from discovery.seal import BACKBONE, Keyring, Opener, Sealer
from discovery.shared_key import SharedKeys
from discovery.summary import (
    SUMMARY_TOPIC,
    SignedSummary,
    Summary,
    open_summary,
    pack_summary,
    unpack_summary,
)
from discovery.swim import Changed, Evicted, Joined, LeaveDone, Swim, SwimConfig
from discovery.swim.delegate import AGE_MAX_MS
from discovery.swim.effects import Effect
from discovery.udp_mux import UdpMux

logger = logging.getLogger(__name__)

RENEWAL_TOPIC = 3
"""Topic of notes with a summary that is sent directly and never forwarded."""
DIRECT_RECIPIENTS = 32
"""Number of members that get a published summary from the publisher itself; the others get it by gossip."""
SYNC_SUMMARIES_MAX_BYTES = 90_000
"""Maximum number of bytes of summaries in one push/pull, besides the 900 kB of records that it may have.

If there are more, a random part is sent.
"""
_NOTE_OVERHEAD = 32


class BackboneOwner(Protocol):
    """The callbacks through which the gossip between meshes (backbone) updates the directory of meshes. None may raise."""

    def receive_summary(self, signed: SignedSummary, age_s: float, now: float, addr: Addr | None) -> bool:
        """Merges an unverified mesh summary from the member at `addr`. Returns True if it should be rebroadcast."""

    def live_summaries(self, now: float) -> Iterable[tuple[SignedSummary, float]]:
        """Returns each unexpired mesh summary with its age in seconds, for a full state exchange with a peer."""

    def on_effect(self, effect: Effect) -> None:
        """Callback for the gossip engine's outputs that `GossipPool` doesn't handle itself.

        They report that a member joined, changed or was evicted, or request a full state exchange (`PushPull`).
        """


class GossipBackbone:
    """This node's membership in the gossip pool between meshes. Use it only on the event loop's thread.

    `about` is this node's record in its own mesh, and supplies the name, kind, host, addresses and build. Its
    incarnation and `start_ms` must be higher than at any earlier start on the backbone, even within this process.
    """

    def __init__(
        self,
        port: UdpMux,
        key: bytes,
        identity: Identity,
        about: Record,
        start_ms: int,
        owner: BackboneOwner,
        *,
        on_persist: Callable[[int], None] = lambda incarnation: None,
    ) -> None:
        self.mesh = about.mesh
        self.left = asyncio.Event()
        """Set when enough members have acknowledged the goodbye, or when the time for that is over."""
        self._owner = owner
        self._leaving = False
        self._rng = random.Random(int.from_bytes(os.urandom(16), "big"))
        self._own_summary: tuple[SignedSummary, float, float] | None = None
        """Newest summary of this node's mesh, with the times of its creation and expiry; sent to new members."""
        self._informed: dict[int, int] = {}
        """Incarnations of members that have got this mesh's summary already."""
        record = Record(
            pub=identity.pub,
            mesh=BACKBONE,
            name=about.name,
            kind=about.kind,
            incarnation=about.incarnation,
            version=1,
            state=State.ALIVE,
            addrs=list(about.addrs),
            build=about.build,
            host=about.host,
            tags={"mesh": about.mesh},
        )
        self.swim = Swim(
            record=record,
            sign=identity.sign,
            verify=verify,
            config=SwimConfig.wan(sentinels=0),
            rng=self._rng,
            now=time.monotonic(),
            shared_key=SharedKeys(identity.key).key_for,
        )
        self.swim.set_delegate(self)
        keyring = Keyring([key])
        self.pool = GossipPool(
            self.swim,
            Sealer(keyring, BACKBONE, identity.id, start_ms, os.urandom(8)),
            Opener(keyring, BACKBONE),
            port,
            on_effect=self._handle_effect,
            on_persist=on_persist,
        )

    # start and stop

    def start(self) -> None:
        """Starts to receive datagrams."""
        self.pool.start()

    def close(self) -> None:
        """Stops at once, and leaves the port open. Call `leave` first, or other members will detect a failure."""
        self.pool.close()

    def leave(self) -> None:
        """Sends a leave message to every member. `left` is set once enough have acknowledged it, or after 0.3 s at most."""
        self._leaving = True
        self.withdraw()
        self.swim.leave(time.monotonic())
        self.pool.flush()

    def encode_goodbye(self) -> bytes:
        """Returns the encoded leave message, for sending over SSH links. Call this after `leave`."""
        return self.swim.encode_goodbye()

    def rotate(self, keys: Sequence[bytes]) -> None:
        """Replaces the encryption keys. The first key encrypts from now on, and any of the keys can decrypt."""
        self.pool.rotate(Keyring(keys))

    # state

    @property
    def members(self) -> Mapping[int, Member]:
        """The other members by id. Dead ones stay until they are evicted."""
        return self.swim.members

    @property
    def counters(self) -> Counter[str]:
        """A copy of the counts of refused or dropped gossip inputs, by reason code, from the pool and the SWIM engine."""
        return self.pool.counters + self.swim.counters

    @staticmethod
    def mesh_of(member: Member) -> str | None:
        """Returns the mesh that a member claims to belong to."""
        return member.record.tags.get("mesh")

    # summaries

    def publish(self, signed: SignedSummary, age_s: float = 0.0) -> None:
        """Sends this mesh's new summary to all members.

        Does nothing once this node has left. Raises RemoteError if `signed` is malformed.
        """
        body = self._store_own_summary(signed, age_s)
        now = time.monotonic()
        recipients = [node for node, member in self.members.items() if member.present]
        if len(recipients) > DIRECT_RECIPIENTS:
            recipients = self._rng.sample(recipients, DIRECT_RECIPIENTS)
        if self._leaving:
            return
        self.swim.send_note(recipients, SUMMARY_TOPIC, self.mesh, body, now, age_s)
        self.swim.broadcast_note(SUMMARY_TOPIC, self.mesh, body, now, age_s)
        self.pool.flush()

    def renew(self, signed: SignedSummary, nodes: Iterable[int], age_s: float = 0.0) -> None:
        """Sends this mesh's renewed summary only to the members in `nodes`. Raises RemoteError if `signed` is malformed."""
        body = self._store_own_summary(signed, age_s)
        if self._leaving:
            return
        self.swim.send_note(nodes, RENEWAL_TOPIC, self.mesh, body, time.monotonic(), age_s)
        self.pool.flush()

    def send_summary(self, node: int, signed: SignedSummary, age_s: float = 0.0) -> None:
        """Sends `node` the newest known summary of the mesh that `node` publishes.

        Use this if the node publishes with an outdated epoch (election number), as after a data loss. The summary shows
        which epoch it must exceed to be accepted again.
        """
        if not self._leaving:
            mesh = _decode_unverified(signed).mesh
            self.swim.send_note([node], RENEWAL_TOPIC, mesh, pack_summary(signed), time.monotonic(), age_s)
            self.pool.flush()

    def withdraw(self) -> None:
        """Stops sending this mesh's summary to new members, because another node is now the publisher."""
        self._own_summary = None

    def _store_own_summary(self, signed: SignedSummary, age_s: float) -> bytes:
        summary = _decode_unverified(signed)
        created_at = time.monotonic() - age_s
        self._own_summary = signed, created_at, created_at + summary.ttl_ms / 1000
        return pack_summary(signed)

    # members

    def join(self, addrs: Iterable[Addr]) -> None:
        """Sends join requests to these addresses, and repeats them until a member responds."""
        self.swim.join(list(addrs), time.monotonic())
        self.pool.flush()

    def send_hello(self, node: int) -> None:
        """Sends a new join request to a member that no longer seems to have this node in its member list."""
        self.swim.send_hello(node, time.monotonic())
        self.pool.flush()

    def receive(self, body: bytes, sender: int, addr: Addr) -> None:
        """Handles a gossip message that arrived over an SSH connection instead of UDP."""
        self.swim.receive(body, sender, addr, time.monotonic())
        self.pool.flush()

    def link_opened(self, node: int, addr: Addr) -> None:
        """Marks a member as alive, because this node has opened an SSH link to it at `addr`."""
        self.swim.link_opened(node, addr, time.monotonic())
        self.pool.flush()

    def link_responded(self, node: int) -> None:
        """Marks a member as alive, because it has responded over an SSH link."""
        self.swim.link_responded(node, time.monotonic())
        self.pool.flush()

    def link_closed(self, node: int) -> None:
        """Checks at once whether a member is still alive, because its SSH connection was closed or broke."""
        self.swim.link_closed(node, time.monotonic())
        self.pool.flush()

    def update_self(self, **changes: Any) -> None:
        """Updates the given fields of this node's gossip `Record`, for example to set its state to Updating."""
        self.swim.update_self(time.monotonic(), **changes)
        self.pool.flush()

    def push_pull_request(self) -> bytes:
        """Returns the request body that starts a full state exchange (push/pull) with another member."""
        return self.swim.push_pull_request(time.monotonic())

    def push_pull_response(self, body: bytes, sender: int) -> bytes:
        """Returns the response to a member's push/pull request. `sender` is the member at the other end of the link."""
        response = self.swim.push_pull_response(body, sender, time.monotonic())
        self.pool.flush()
        return response

    def push_pull_merge(self, body: bytes, sender: int) -> None:
        """Merges the push/pull response of `sender`, and marks `sender` as alive."""
        self.swim.push_pull_merge(body, sender, time.monotonic())
        self.pool.flush()

    # effects of the pool

    def _handle_effect(self, effect: Effect) -> None:
        match effect:
            case LeaveDone():
                self.left.set()
            case Joined(member=member) | Changed(member=member):
                self._inform_newcomer(member)
            case Evicted(id=node):
                self._informed.pop(node, None)
        self._owner.on_effect(effect)

    def _inform_newcomer(self, member: Member) -> None:
        """Sends this mesh's summary to a new or restarted member, so that it needn't wait for a full state exchange."""
        incarnation = member.record.incarnation
        if not member.present or self._informed.get(member.id) == incarnation:
            return
        self._informed[member.id] = incarnation
        if self._own_summary is not None:
            signed, created_at, expires_at = self._own_summary
            now = time.monotonic()
            if now < expires_at:
                body = pack_summary(signed)
                self.swim.send_note([member.id], RENEWAL_TOPIC, self.mesh, body, now, now - created_at)

    # the gossip engine's `Delegate`

    def merge_note(self, note: wire.Note, sender: int, now: float) -> bool:
        """Passes the mesh summary in a gossip message to the directory. Returns True if it should be rebroadcast.

        Nothing is rebroadcast during this node's initial sync, because the other members already have those summaries.
        """
        if note.topic not in (SUMMARY_TOPIC, RENEWAL_TOPIC):
            return False
        try:
            signed = unpack_summary(note.body)
            if _decode_unverified(signed).mesh != note.subject:
                raise RemoteError("summary sent for another mesh")
        except RemoteError:
            logger.debug("dropped an invalid summary from %016x", sender)
            self.pool.counters["bad_summary"] += 1
            return False
        member = self.members.get(sender)
        addr = next(iter(_addrs(member)), None) if member is not None else None
        is_new = self._owner.receive_summary(signed, note.age_ms / 1000, now, addr)
        return is_new and note.topic == SUMMARY_TOPIC and self.swim.synced

    def local_notes(self, now: float) -> list[wire.Note]:
        """Encodes the unexpired mesh summaries for a full state exchange. If not all fit, picks a random subset."""
        notes = []
        free_bytes = SYNC_SUMMARIES_MAX_BYTES
        live = list(self._owner.live_summaries(now))
        self._rng.shuffle(live)
        for signed, age_s in live[: wire.NOTES_MAX]:
            body = pack_summary(signed)
            free_bytes -= len(body) + _NOTE_OVERHEAD
            if free_bytes < 0:
                break
            age_ms = min(AGE_MAX_MS, max(0, round(age_s * 1000)))
            notes.append(wire.Note(SUMMARY_TOPIC, _decode_unverified(signed).mesh, body, age_ms))
        return notes


def _decode_unverified(signed: SignedSummary) -> Summary:
    """Returns the summary without verifying its signature."""
    return open_summary(signed, lambda pub, data, sig: True)


def _addrs(member: Member) -> list[Addr]:
    """Returns a member's addresses, starting with the address of its last response."""
    advertised = [(host, port) for host, port in member.record.addrs]
    return advertised if member.addr is None else [member.addr, *advertised]
