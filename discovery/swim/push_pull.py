"""Push/pull (anti-entropy): two members compare their tables, and each gets the records that it lacks.

This repairs what gossip missed.
"""

import logging
from math import inf

from discovery import wire
from discovery.backoff import Backoff
from discovery.errors import RemoteError
from discovery.lifecycle import Evidence, State
from discovery.member import SignedRecord
from discovery.swim import effects as fx
from discovery.swim.delegate import AgingNote
from discovery.swim.join import Joiner
from discovery.swim.member_table import MemberTable
from discovery.swim.precedence import Tombstone, TombstoneAction, tombstone_action
from discovery.swim.refutation import Refuter
from discovery.swim.suspicion import FailureDetector

logger = logging.getLogger(__name__)

_RECENT_TOMBSTONE_S = 600.0
_OLD_TOMBSTONES_SENT = 64
_VIEW_STABLE_S = 0.5
_COMPARE_SPACING_S = 1.0
_RECHECK_SPACING_S = 2.0
_LINK_OPEN_S = 60.0
"""Time after a response over a link for which that link is most likely still open."""
_LINKED_SHARE = 0.9
"""Share of the periodic push/pulls that reuse an open link."""
_IDLE_MULT = 2.0
_QUIET_MULT = 12.0
_PAGE_BYTES = 900_000
EMPTY_RESPONSE = b"\x90"
"""An empty msgpack array."""
_RECORD_OVERHEAD_BYTES = 72
_TOMBSTONE_OVERHEAD_BYTES = 80
_ACCUSATION_BYTES = 160
_ACCUSATIONS_SENT = 3

type _MemberDigest = dict[int, tuple[int, int]]
"""The (incarnation, version) of each member in a peer's view, by node id."""
type _TombstoneDigest = dict[int, tuple[int, bool]]
"""The (incarnation, has left) of each tombstone in a peer's view, by node id."""


class StateSync:
    """Runs the full state exchanges (push/pull) between members: builds and merges the messages, and schedules them."""

    def __init__(
        self, view: MemberTable, detector: FailureDetector, refuter: Refuter, joiner: Joiner
    ) -> None:
        self.view = view
        self.detector = detector
        self.joiner = joiner
        self.refuter = refuter
        self._compared_at = -inf
        self._spacing_s = _COMPARE_SPACING_S

    def schedule(self) -> None:
        """Schedules the next periodic push/pull, unless one is due earlier."""
        view = self.view
        if view.is_quiet:
            factor = _QUIET_MULT
        elif view.is_idle:
            factor = _IDLE_MULT
        else:
            factor = view.slowness_factor()
        interval_s = factor * view.config.push_pull_interval_s
        view.timers.set_sooner("push_pull", view.now + interval_s * (0.9 + view.rng.random() / 5))

    def push_pull_random(self) -> None:
        """Starts a full state exchange (push/pull) with a random member, and schedules the next one.

        Members with an open link are preferred, because an SSH login costs more than the push/pull itself.
        """
        view = self.view
        self.schedule()
        if view.is_idle or view.slow:
            # Avoid logins: the links to the sentinels are always open.
            nodes = list(view.sentinels) or view.ring
        else:
            linked = [
                node for node in view.ring if view.contacts[node].link_response_at > view.now - _LINK_OPEN_S
            ]
            nodes = linked if linked and view.rng.random() < _LINKED_SHARE else view.ring
        if nodes:
            view.effects.append(fx.PushPull(view.rng.choice(nodes)))

    def on_view_differs(self, node: int) -> None:
        """Starts a state sync (push/pull), because the hash of a peer's member table differs from the local one.

        Does nothing if the local table has just changed, or if the last such sync was too recent. The minimum interval
        doubles for as long as the syncs change nothing.
        """
        view = self.view
        if view.changed_at > self._compared_at:
            self._spacing_s = max(_COMPARE_SPACING_S, view.n / 50)
        stable_at = view.changed_at + _VIEW_STABLE_S
        allowed_at = self._compared_at + view.slowness_factor() * self._spacing_s
        if view.now < max(stable_at, allowed_at):
            return
        self._compared_at = view.now
        backoff = Backoff(_COMPARE_SPACING_S, view.config.push_pull_interval_s)
        self._spacing_s = backoff.next_delay(self._spacing_s)
        if view.slow and view.sentinels:
            # In an overloaded pool most views differ, because gossip is late. A login would add to the load.
            node = view.rng.choice(view.sentinels)
        logger.debug("pool %s: views differ, starting a push/pull with %016x", view.mesh, node)
        view.effects.append(fx.PushPull(node))

    def request(self) -> bytes:
        """Encodes a state sync request: a digest of all members, the recently removed ones, and a sample of older ones."""
        view = self.view
        members = []
        for node in view.ring:
            record = view.members[node].record
            members.append((node, record.incarnation, record.version))
        recent: list[tuple[int, int, int]] = []
        old: list[tuple[int, int, int]] = []
        for node, tombstone in view.tombstones.items():
            entry = (node, tombstone.incarnation, int(tombstone.has_left))
            if view.now - tombstone.at < _RECENT_TOMBSTONE_S:
                recent.append(entry)
            else:
                old.append(entry)
        sample = old if len(old) <= _OLD_TOMBSTONES_SENT else view.rng.sample(old, _OLD_TOMBSTONES_SENT)
        body = wire.SyncRequest(
            view.local.signed, members, recent + sample, len(sample) == len(old), self._delegate_notes()
        )
        return wire.encode_sync(body)

    def respond(self, body: bytes, sender: int) -> bytes:
        """Responds to a state sync request with the records that the sender lacks, and the ids of those this node lacks.

        An invalid request gets an empty array.
        """
        view = self.view
        try:
            request = wire.decode_request(body)
        except RemoteError:
            view.count("malformed_sync", sender)
            return EMPTY_RESPONSE
        requester = view.check_record(request.record, sender, None)
        if requester is None or requester.id != sender or sender == view.id:
            view.count("not_its_own", sender)
            return EMPTY_RESPONSE
        view.merge_record(request.record, sender, None)
        peer_members = {node: (incarnation, version) for node, incarnation, version in request.members}
        peer_tombstones = {
            node: (incarnation, bool(has_left)) for node, incarnation, has_left in request.tombs
        }
        tombstones, has_more_tombstones = self._tombstones_for(
            peer_members, peer_tombstones, request.complete, sender
        )
        records, has_more_records = self._records_for(peer_members, peer_tombstones, sender)
        has_more = has_more_tombstones or has_more_records

        wants = self._outdated_members(peer_members) + self._merge_tombstone_digest(peer_tombstones)
        if len(wants) > wire.WANT_MAX:
            # The ids don't fit into one response, so this node pulls the records itself.
            view.effects.append(fx.PushPull(sender))
            wants = wants[: wire.WANT_MAX]
        self._receive_notes(request.notes, sender)
        return wire.encode_sync(
            wire.SyncResponse(view.local.signed, records, tombstones, wants, has_more, self._delegate_notes())
        )

    def _records_for(
        self, peer_members: _MemberDigest, peer_tombstones: _TombstoneDigest, sender: int
    ) -> tuple[list[SignedRecord], bool]:
        """Returns (records, has_more): one page of the records that the peer lacks, and whether more remain."""
        free_bytes = _PAGE_BYTES
        records: list[SignedRecord] = []
        for node in self.view.ring:
            member = self.view.members[node]
            record = member.record
            is_up_to_date = node in peer_members and peer_members[node] >= (
                record.incarnation,
                record.version,
            )
            if node == sender or is_up_to_date:
                continue
            if node in peer_tombstones:
                incarnation, has_left = peer_tombstones[node]
                if incarnation >= record.incarnation:
                    # The peer's tombstone blocks this record until the member refutes it.
                    if not has_left:
                        self._recheck_member(node)
                    continue

            free_bytes -= len(member.signed.blob) + _RECORD_OVERHEAD_BYTES
            if free_bytes < 0:
                return records, True
            records.append(member.signed)
        return records, False

    def _tombstones_for(
        self,
        peer_members: _MemberDigest,
        peer_tombstones: _TombstoneDigest,
        is_complete: bool,
        sender: int,
    ) -> tuple[list[wire.Tomb], bool]:
        """Returns (tombstones, has_more): a page of the dead or departed members that the peer doesn't know about."""
        view = self.view
        free_bytes = _PAGE_BYTES // 2
        tombstones: list[wire.Tomb] = []
        for node, tombstone in view.tombstones.items():
            if node in peer_tombstones and peer_tombstones[node] >= (
                tombstone.incarnation,
                tombstone.has_left,
            ):
                continue
            if node in peer_members:
                incarnation, _ = peer_members[node]
                if incarnation > tombstone.incarnation:
                    continue
            age_s = view.now - tombstone.at
            is_listed = node in peer_members or node in peer_tombstones or node == sender
            # An incomplete digest has only a sample of the old tombstones, so the peer may have this one.
            if not is_listed and not is_complete and age_s >= _RECENT_TOMBSTONE_S:
                continue

            accusations = tombstone.accusations[:_ACCUSATIONS_SENT]
            entry = wire.Tomb(tombstone.signed, tombstone.evidence, max(0, int(age_s)), accusations)
            free_bytes -= (
                len(tombstone.signed.blob) + _TOMBSTONE_OVERHEAD_BYTES + _ACCUSATION_BYTES * len(accusations)
            )
            if free_bytes < 0:
                return tombstones, True
            tombstones.append(entry)
        return tombstones, False

    def _outdated_members(self, peer_members: _MemberDigest) -> list[int]:
        """Returns the ids of the members for which the peer has a newer record than this node."""
        view = self.view
        wants = []
        for node, (incarnation, version) in peer_members.items():
            if node == view.id:
                continue
            member = view.members.get(node)
            tombstone = view.tombstones.get(node)
            if tombstone is not None and incarnation <= tombstone.incarnation:
                continue
            if member is None or (incarnation, version) > (member.record.incarnation, member.record.version):
                wants.append(node)
        return wants

    def _merge_tombstone_digest(self, peer_tombstones: _TombstoneDigest) -> list[int]:
        """Rechecks the members that the peer considers dead. Returns the ids whose leave message this node lacks."""
        view = self.view
        wants = []
        for node, (incarnation, has_left) in peer_tombstones.items():
            if node == view.id:
                self.refuter.on_claim_about_local(incarnation, None, None)
                continue
            member = view.members.get(node)
            tombstone = view.tombstones.get(node)
            has_goodbye = (
                tombstone is not None and tombstone.incarnation >= incarnation and tombstone.has_left
            )
            if has_left and not has_goodbye:
                if member is None or member.record.incarnation <= incarnation:
                    wants.append(node)
            elif member is not None and member.present and member.record.incarnation == incarnation:
                self._recheck_member(node)
        return wants

    def _recheck_member(self, node: int) -> None:
        """Probes a member that a peer considers dead, and informs the member of that claim so that it can refute it."""
        view = self.view
        member = view.members[node]
        if view.timers.at(("recheck", node)) is not None:
            return
        logger.debug("rechecking %s, which a peer considers dead", member.record.name)
        view.timers.set(("recheck", node), view.now + _RECHECK_SPACING_S)
        addr = view.addr_of(member)
        if addr is not None:
            view.send(addr, [wire.encode(wire.DeadNotice(node, member.record.incarnation))])
        self.detector.ensure_probe(node, view.now)

    def merge(self, body: bytes, sender: int) -> None:
        """Merges a member's push/pull response, and sends back the records that it requests."""
        view = self.view
        try:
            response = wire.decode_response(body)
        except RemoteError:
            view.count("malformed_sync", sender)
            return
        responder = view.check_record(response.record, sender, None)
        if responder is None or responder.id != sender or sender == view.id:
            view.count("not_its_own", sender)
            return
        size_before = len(view.members) + len(view.tombstones)
        view.merge_record(response.record, sender, None)
        for signed in response.records:
            view.merge_record(signed, sender, None, rebroadcast=view.synced)
        for tombstone in response.tombs:
            self._merge_tombstone(tombstone, sender)
        self._receive_notes(response.notes, sender)
        member = view.members.get(sender)
        addr = view.addr_of(member) if member is not None else None
        if addr is not None:
            view.send_batched(addr, self.newest_records(response.wants))
        # Request another page only if this page added something, so that the exchange ends.
        if response.more and len(view.members) + len(view.tombstones) > size_before:
            view.effects.append(fx.PushPull(sender))
        else:
            self.joiner.mark_synced()

    def _delegate_notes(self) -> list[wire.Note]:
        delegate = self.view.delegate
        return [] if delegate is None else list(delegate.local_notes(self.view.now))[: wire.NOTES_MAX]

    def _receive_notes(self, notes: list[wire.Note], sender: int) -> None:
        """Merges the application messages from a state sync, and gossips the new ones to other members."""
        for note in notes:
            self.receive_note(note, sender)

    def receive_note(self, note: wire.Note, sender: int) -> None:
        """Passes a received application message to the `Delegate`, and gossips it onward if it is new."""
        view = self.view
        if view.delegate is not None and view.delegate.merge_note(note, sender, view.now):
            created_at = view.now - note.age_ms / 1000
            view.broadcast_note(AgingNote(note.topic, note.subject, note.body, created_at))

    def newest_records(self, ids: list[int]) -> list[bytes]:
        """Returns an encoded `Update` message with the latest record of each node in `ids`.

        Includes nodes that left gracefully, but skips dead and unknown nodes.
        """
        view = self.view
        parts = []
        for node in ids:
            member = view.members.get(node)
            tombstone = view.tombstones.get(node)
            if node == view.id:
                parts.append(wire.encode(wire.Update(view.local.signed)))
            elif member is not None and member.state is not State.DEAD:
                parts.append(wire.encode(wire.Update(member.signed)))
            elif tombstone is not None and tombstone.has_left:
                parts.append(wire.encode(wire.Update(tombstone.signed)))
        return parts

    def _merge_tombstone(self, tombstone: wire.Tomb, sender: int) -> None:
        view = self.view
        record = view.check_record(tombstone.record, sender, None)
        if record is None:
            return
        node = record.id
        if (tombstone.evidence is Evidence.LEFT) != (record.state is State.LEAVING):
            view.count("bad_tombstone", sender)
        elif node == view.id:
            self.refuter.refute(record.incarnation)
        elif tombstone.evidence is Evidence.LEFT:
            view.merge_record(tombstone.record, sender, None)
        else:
            self._merge_dead_tombstone(tombstone, sender, node, record.incarnation)

    def _merge_dead_tombstone(self, tombstone: wire.Tomb, sender: int, node: int, incarnation: int) -> None:
        view = self.view
        member = view.members.get(node)
        action = tombstone_action(incarnation, member.record if member else None, view.tombstones.get(node))
        if action is TombstoneAction.KEEP:
            record = view.verified_record(tombstone.record)
            assert record is not None
            at = view.now - min(tombstone.age_s, view.config.tombstone_s)
            by = tuple(a.accuser for a in tombstone.accusations)
            view.add_tombstone(
                Tombstone(record, tombstone.record, tombstone.evidence, at, by, tombstone.accusations)
            )
        elif action is TombstoneAction.CHECK:
            for accusation in tombstone.accusations:
                self.detector.on_accusation(accusation, sender, None)
            if node in view.members and view.members[node].present:
                self._recheck_member(node)
