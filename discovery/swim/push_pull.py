"""Push/pull (anti-entropy): two members compare their tables, and each gets the records that it lacks. This repairs
what gossip missed."""

from __future__ import annotations

from math import inf

from discovery import wire
from discovery.backoff import Backoff
from discovery.errors import RemoteError
from discovery.lifecycle import Evidence, State
from discovery.swim import effects as fx
from discovery.swim.delegate import AgingNote
from discovery.swim.join import Joiner
from discovery.swim.member_table import MemberTable
from discovery.swim.precedence import Tombstone, TombstoneAction, tombstone_action
from discovery.swim.suspicion import FailureDetector

_RECENT_TOMBSTONE_S = 600.0
_OLD_TOMBSTONES_SENT = 64
_VIEW_AT_REST_S = 0.5
_COMPARE_SPACING_S = 1.0
_RECHECK_SPACING_S = 2.0
_LINK_OPEN_S = 60.0
"""Time after an answer over a link for which that link is most likely still open."""
_LINKED_SHARE = 0.9
_CALM_MULT = 2.0
_PAGE_BYTES = 900_000
_EMPTY_ANSWER = b"\x90"


class StateSync:
    """Builds and merges push/pull messages, and decides when to start one."""

    def __init__(self, view: MemberTable, detector: FailureDetector, joiner: Joiner) -> None:
        self.view, self.detector, self.joiner = view, detector, joiner
        self._compared_at = -inf
        self._spacing_s = _COMPARE_SPACING_S

    def push_pull_random(self) -> None:
        """Starts a push/pull with a random member, and sets the timer of the next. Most times it is a member to which a
        link is open, because a new link costs both ends more than the push/pull itself."""
        view = self.view
        interval_s = (
            _CALM_MULT if view.is_calm else view.slowness_factor()
        ) * view.config.push_pull_interval_s
        view.timers.set("push_pull", view.now + interval_s * (0.9 + view.rng.random() / 5))
        linked = [node for node in view.ring if view.contacts[node].link_answer_at > view.now - _LINK_OPEN_S]
        avoids_logins = view.is_calm or view.slow
        if avoids_logins:
            linked = list(view.sentinels)
        nodes = linked if linked and (avoids_logins or view.rng.random() < _LINKED_SHARE) else view.ring
        if nodes:
            view.effects.append(fx.PushPull(view.rng.choice(nodes)))

    def on_view_differs(self, node: int) -> None:
        """Handles a member whose view has another hash, though nothing has changed for a while: one side missed
        something.

        The pause before the next comparison doubles while comparisons change nothing.
        """
        view = self.view
        if view.changed_at > self._compared_at:
            self._spacing_s = max(_COMPARE_SPACING_S, view.n / 50)
        if view.now < max(
            view.changed_at + _VIEW_AT_REST_S, self._compared_at + view.slowness_factor() * self._spacing_s
        ):
            return
        self._compared_at = view.now
        backoff = Backoff(_COMPARE_SPACING_S, view.config.push_pull_interval_s)
        self._spacing_s = backoff.next_delay(self._spacing_s)
        if view.slow and view.sentinels:
            # In an overloaded pool most views differ, because gossip is late. A login would add to the load.
            node = view.rng.choice(view.sentinels)
        view.effects.append(fx.PushPull(node))

    def request(self) -> bytes:
        """Returns the request: (id, incarnation, version) of all members and tombstones; of old tombstones only a
        sample."""
        view = self.view
        members = []
        for node in view.ring:
            record = view.members[node].record
            members.append((node, record.incarnation, record.version))
        recent: list[tuple[int, int, int]] = []
        old: list[tuple[int, int, int]] = []
        for node, tomb in view.tombstones.items():
            entry = (node, tomb.incarnation, int(tomb.has_left))
            (recent if view.now - tomb.at < _RECENT_TOMBSTONE_S else old).append(entry)
        sample = old if len(old) <= _OLD_TOMBSTONES_SENT else view.rng.sample(old, _OLD_TOMBSTONES_SENT)
        body = wire.SyncRequest(
            view.local.signed, members, recent + sample, len(sample) == len(old), self._delegate_notes()
        )
        return wire.encode_sync(body)

    def answer(self, body: bytes, sender: int) -> bytes:
        """Returns the answer to a request: records that the sender lacks, and ids that this node wants. An invalid
        request gets an empty array."""
        view = self.view
        try:
            request = wire.decode_request(body)
        except RemoteError:
            view.count("malformed_sync", sender)
            return _EMPTY_ANSWER
        asker = view.check_record(request.record, sender, None)
        if asker is None or asker.id != sender or sender == view.id:
            view.count("not_its_own", sender)
            return _EMPTY_ANSWER
        view.merge_record(request.record, sender, None)
        theirs = {node: (incarnation, version) for node, incarnation, version in request.members}
        gone = {node: (incarnation, bool(final)) for node, incarnation, final in request.tombs}
        room = _PAGE_BYTES
        tombs, more = self._tombstones_for(theirs, gone, request.complete, sender)
        records = []
        for node in view.ring:
            record = view.members[node].record
            mine = (record.incarnation, record.version)
            held = theirs.get(node)
            if node == sender or (held is not None and held >= mine):
                continue
            if node in gone and gone[node][0] >= record.incarnation:
                if not gone[node][1]:
                    self._recheck_member(node)
                continue
            signed = view.members[node].signed
            room -= len(signed.blob) + 72
            if room < 0:
                more = True
                break
            records.append(signed)
        wants = self._missing_here(theirs, gone)
        if len(wants) > wire.WANT_MAX:
            view.effects.append(fx.PushPull(sender))
            wants = wants[: wire.WANT_MAX]
        self._receive_notes(request.notes, sender)
        return wire.encode_sync(
            wire.SyncAnswer(view.local.signed, records, tombs, wants, more, self._delegate_notes())
        )

    def _tombstones_for(
        self,
        theirs: dict[int, tuple[int, int]],
        gone: dict[int, tuple[int, bool]],
        complete: bool,
        sender: int,
    ) -> tuple[list[wire.Tomb], bool]:
        view = self.view
        room = _PAGE_BYTES // 2
        tombs: list[wire.Tomb] = []
        for node, tomb in view.tombstones.items():
            live, dead = theirs.get(node), gone.get(node)
            if dead is not None and (dead[0], dead[1]) >= (tomb.incarnation, tomb.has_left):
                continue
            if live is not None and live[0] > tomb.incarnation:
                continue
            age = view.now - tomb.at
            if (
                live is None
                and dead is None
                and not (complete or age < _RECENT_TOMBSTONE_S)
                and node != sender
            ):
                continue
            entry = wire.Tomb(tomb.signed, tomb.evidence, max(0, int(age)), tomb.accusations[:3])
            room -= len(tomb.signed.blob) + 80 + 160 * len(entry.accusations)
            if room < 0:
                return tombs, True
            tombs.append(entry)
        return tombs, False

    def _missing_here(
        self, theirs: dict[int, tuple[int, int]], gone: dict[int, tuple[int, bool]]
    ) -> list[int]:
        view = self.view
        wants = []
        for node, (incarnation, version) in theirs.items():
            if node == view.id:
                continue
            member, tomb = view.members.get(node), view.tombstones.get(node)
            if tomb is not None and incarnation <= tomb.incarnation:
                continue
            if member is None or (incarnation, version) > (member.record.incarnation, member.record.version):
                wants.append(node)
        for node, (incarnation, final) in gone.items():
            if node == view.id:
                self.detector.on_claim_about_local(incarnation, None, None)
                continue
            member, tomb = view.members.get(node), view.tombstones.get(node)
            if final and not (tomb and tomb.incarnation >= incarnation and tomb.has_left):
                if member is None or member.record.incarnation <= incarnation:
                    wants.append(node)
            elif member is not None and member.present and member.record.incarnation == incarnation:
                self._recheck_member(node)
        return wants

    def _recheck_member(self, node: int) -> None:
        """Rechecks a present member that is dead for another node, and tells the member, so that it refutes."""
        view = self.view
        member = view.members[node]
        if view.timers.at(("doubt", node)) is not None:
            return
        view.timers.set(("doubt", node), view.now + _RECHECK_SPACING_S)
        addr = view.addr_of(member)
        if addr is not None:
            view.send(addr, [wire.encode(wire.DeadNotice(node, member.record.incarnation))])
        self.detector.ensure_probe(node, view.now)

    def merge(self, body: bytes, sender: int) -> None:
        """Merges the answer of a member."""
        view = self.view
        try:
            answer = wire.decode_answer(body)
        except RemoteError:
            view.count("malformed_sync", sender)
            return
        responder = view.check_record(answer.record, sender, None)
        if responder is None or responder.id != sender or sender == view.id:
            view.count("not_its_own", sender)
            return
        before = len(view.members) + len(view.tombstones)
        view.merge_record(answer.record, sender, None)
        for signed in answer.records:
            view.merge_record(signed, sender, None, rebroadcast=view.synced)
        for tomb in answer.tombs:
            self._merge_tombstone(tomb, sender)
        self._receive_notes(answer.notes, sender)
        member = view.members.get(sender)
        addr = view.addr_of(member) if member is not None else None
        if addr is not None:
            view.send_batched(addr, self.newest_records(answer.wants))
        if answer.more and len(view.members) + len(view.tombstones) > before:
            view.effects.append(fx.PushPull(sender))
        else:
            self.joiner.mark_synced()

    def _delegate_notes(self) -> list[wire.Note]:
        delegate = self.view.delegate
        return [] if delegate is None else list(delegate.local_notes(self.view.now))[: wire.NOTES_MAX]

    def _receive_notes(self, notes: list[wire.Note], sender: int) -> None:
        """Merges the notes of a push/pull, and broadcasts new ones as if they had come by gossip."""
        for note in notes:
            self.receive_note(note, sender)

    def receive_note(self, note: wire.Note, sender: int) -> None:
        """Passes one note to the delegate, and broadcasts it with its age if it is new."""
        view = self.view
        if view.delegate is not None and view.delegate.merge_note(note, sender, view.now):
            born = view.now - note.age_ms / 1000
            view.broadcast_note(AgingNote(note.topic, note.subject, note.body, born))

    def newest_records(self, ids: list[int]) -> list[bytes]:
        """Returns encoded updates with the newest record of each id, goodbyes included."""
        view = self.view
        parts = []
        for node in ids:
            member, tomb = view.members.get(node), view.tombstones.get(node)
            if node == view.id:
                parts.append(wire.encode(wire.Update(view.local.signed)))
            elif member is not None and member.state is not State.DEAD:
                parts.append(wire.encode(wire.Update(member.signed)))
            elif tomb is not None and tomb.has_left:
                parts.append(wire.encode(wire.Update(tomb.signed)))
        return parts

    def _merge_tombstone(self, tomb: wire.Tomb, sender: int) -> None:
        view = self.view
        record = view.check_record(tomb.record, sender, None)
        if record is None:
            return
        node = record.id
        if (tomb.evidence is Evidence.LEFT) != (record.state is State.LEAVING):
            view.count("bad_tombstone", sender)
        elif node == view.id:
            self.detector.refute(record.incarnation)
        elif tomb.evidence is Evidence.LEFT:
            view.merge_record(tomb.record, sender, None)
        else:
            self._merge_dead_tombstone(tomb, sender, node, record.incarnation)

    def _merge_dead_tombstone(self, tomb: wire.Tomb, sender: int, node: int, incarnation: int) -> None:
        view = self.view
        held = view.members.get(node)
        action = tombstone_action(incarnation, held.record if held else None, view.tombstones.get(node))
        if action is TombstoneAction.KEEP:
            record = view.verified_record(tomb.record)
            assert record is not None
            at = view.now - min(tomb.age_s, view.config.tombstone_s)
            by = tuple(a.accuser for a in tomb.accusations)
            view.add_tombstone(Tombstone(record, tomb.record, tomb.evidence, at, by, tomb.accusations))
        elif action is TombstoneAction.CHECK:
            for accusation in tomb.accusations:
                self.detector.on_accusation(accusation, sender, None)
            if node in view.members and view.members[node].present:
                self._recheck_member(node)
