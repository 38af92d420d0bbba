"""Joining: hellos to seed addresses until one answers, and now and then to dead members, so that every partition heals."""

from __future__ import annotations

from math import inf

from discovery import wire
from discovery.backoff import Backoff
from discovery.bounded_dict import BoundedDict
from discovery.member import Addr, Record
from discovery.swim import effects as fx
from discovery.swim.member_table import MemberTable
from discovery.swim.precedence import is_dialable, same_host
from discovery.swim.probing import ANSWER_AGE_MAX_S, NONCE_BITS
from discovery.swim.suspicion import FailureDetector
from discovery.token_bucket import TokenBucket

_SEEDS_MAX = 64
_SEEDS_AT_ONCE = 16
_OPEN_MAX = 256
_STRANGERS_MAX = 1_024
_STRANGER_SPACING_S = 5.0
_ANSWERS_PER_S = 100.0
_ANSWERS_BURST = 300.0
_INTRODUCTIONS = 3
"""Most datagrams with members' records after the answer to a hello; the rest comes by push/pull."""
_SYNC_PATIENCE_S = 2.0
_KNOCKS = 3


class Joiner:
    """Sends and answers hellos."""

    def __init__(self, view: MemberTable, detector: FailureDetector) -> None:
        self.view, self.detector = view, detector
        self.seeds = BoundedDict[Addr, int | None](_SEEDS_MAX)
        """Seed addresses, with the id of the member that answered there."""
        self._pending_hellos = BoundedDict[int, tuple[Addr, float]](_OPEN_MAX)
        self._unknown_senders = BoundedDict[Addr, float](_STRANGERS_MAX)
        self._retry_s = view.config.join_retry_min_s
        self._answers = TokenBucket(_ANSWERS_BURST, view.now)
        self._expected_members = inf

    def join(self, addrs: list[Addr]) -> None:
        """Adds seeds and sends them hellos now."""
        view = self.view
        own = {(host, port) for host, port in view.local.record.addrs}
        new = not (view.synced and view.ring)
        for addr in addrs:
            if addr in own or not is_dialable(addr, True):
                continue
            new = new or addr not in self.seeds
            self.seeds.setdefault(addr, None)
        if new:
            self._retry_s = view.config.join_retry_min_s
        if self.seeds:
            view.timers.set("join", view.now)

    def remove_own_seed(self, addr: Addr) -> None:
        """Removes a seed address that proved to be this node's own."""
        self.seeds.pop(addr, None)

    def greet_seeds(self) -> None:
        """Sends hellos to the seeds, and repeats until this node knows a member. Then, for a while, only to seeds
        without an answer, because a seed may belong to another part of a split mesh."""
        view = self.view
        known = view.synced and bool(view.ring)
        seeds = [addr for addr in self.seeds if not (known and self._is_answered_seed(addr))]
        if not seeds or view.leaving:
            return
        chosen = view.rng.sample(seeds, min(len(seeds), _SEEDS_AT_ONCE))
        for addr in chosen:
            self.send_hello(addr)
        if self._retry_s > view.config.join_retry_min_s:  # the first hellos got no answer
            for addr in chosen[: 1 if known else _KNOCKS]:
                self.send_ssh_hello(addr)
        if known and self._retry_s >= view.config.join_retry_max_s:
            return
        view.timers.set("join", view.now + self._retry_s * (0.75 + view.rng.random() / 2))
        backoff = Backoff(view.config.join_retry_min_s, view.config.join_retry_max_s)
        self._retry_s = backoff.next_delay(self._retry_s)

    def restart_join(self) -> None:
        """Starts again with the seeds, because the last member is gone."""
        if self.seeds and not self.view.leaving:
            self._retry_s = self.view.config.join_retry_min_s
            self.view.timers.set_sooner("join", self.view.now + self._retry_s)

    def greet_dead_member(self) -> None:
        """Sends a hello to a dead member, or to a seed without an answer: a partition may be over."""
        view = self.view
        view.timers.set("redial", view.now + view.config.redial_interval_s * (0.9 + view.rng.random() / 5))
        dead: list[int | Addr] = [node for node, tomb in view.tombstones.items() if not tomb.has_left]
        dead += [addr for addr in self.seeds if not self._is_answered_seed(addr)]
        if not dead:
            return
        chosen = view.rng.choice(dead)
        if not isinstance(chosen, int):
            self.send_hello(chosen)
            self.send_ssh_hello(chosen)
            return
        self.greet(view.tombstones[chosen].record, over_ssh=True)

    def greet(self, record: Record, *, over_ssh: bool) -> None:
        """Sends hellos to the addresses of a node that is no member now."""
        addrs = self._dialable_addrs(record)[:_INTRODUCTIONS]
        for addr in addrs:
            self.send_hello(addr)
        if addrs and over_ssh:
            self.send_ssh_hello(addrs[0])

    def _is_answered_seed(self, addr: Addr) -> bool:
        """Returns True if a present member has answered at this seed."""
        node = self.view.by_addr.get(addr)
        member = self.view.members.get(node) if node is not None else None
        return self._is_present(self.seeds[addr]) or (
            member is not None and member.present and member.addr == addr
        )

    def _is_present(self, node: int | None) -> bool:
        member = self.view.members.get(node) if node is not None else None
        return member is not None and member.present

    def _dialable_addrs(self, record: Record) -> list[Addr]:
        near = same_host(record, self.view.local.record)
        return [addr for addr in record.addrs if is_dialable(addr, near)]

    def send_hello(self, addr: Addr) -> None:
        """Sends a hello by datagram. An answer is valid only with the same nonce."""
        view = self.view
        nonce = view.rng.getrandbits(NONCE_BITS)
        self._pending_hellos.drop_oldest_while(lambda old: old[1] < view.now - ANSWER_AGE_MAX_S)
        self._pending_hellos[nonce] = (addr, view.now)
        view.send_batched(addr, [wire.encode(wire.Hello(nonce, view.local.signed))])

    def send_ssh_hello(self, addr: Addr) -> None:
        """Sends a hello over SSH, for networks that drop datagrams."""
        hello = wire.encode(wire.Hello(0, self.view.local.signed))
        self.view.effects.append(fx.SshHello(addr, wire.join([hello])))

    def on_unknown_sender(self, addr: Addr) -> None:
        """Sends a hello to an unknown sender, at a low rate."""
        view = self.view
        last = self._unknown_senders.get(addr, -inf)
        if view.now < last + _STRANGER_SPACING_S or not self._take_token():
            return
        self._unknown_senders[addr] = view.now
        self.send_hello(addr)

    def _take_token(self) -> bool:
        return self._answers.take(_ANSWERS_PER_S, self.view.now)

    def on_hello(self, m: wire.Hello, sender: int, addr: Addr) -> None:
        """Answers a hello with this node's record, and records of some other members."""
        view = self.view
        if not self._take_token():
            view.count("hello_flood", sender, addr)
            return
        record = view.check_record(m.record, sender, addr)
        if record is None:
            return
        if record.id != sender or sender == view.id:
            view.count("not_its_own", sender, addr)
            return
        view.merge_record(m.record, sender, addr)
        if not view.synced and sender in view.members:
            self._on_first_contact(sender)
        statement = wire.hello_statement(view.mesh, m.nonce, sender, view.id)
        others = [node for node in view.ring if node != sender]
        answer = wire.encode(wire.HelloAck(m.nonce, view.local.signed, view.sign(statement), len(others)))
        view.send_batched(addr, [answer, *self.encode_buried(record)])
        if not others:
            return
        room = _INTRODUCTIONS * (view.config.max_body_bytes - wire.HEADER_MAX_BYTES)
        parts = []
        for node in view.random_members(min(len(others), 32), exclude=(sender,)):
            part = wire.encode(wire.Update(view.members[node].signed))
            room -= len(part)
            if room < 0:
                break
            parts.append(part)
        view.send_batched(addr, parts)

    def encode_buried(self, record: Record) -> list[bytes]:
        """Returns a notice for a node whose record a tombstone here blocks, so that the node takes a higher
        incarnation; empty if there is no such tombstone."""
        tomb = self.view.tombstones.get(record.id)
        if tomb is None or record.incarnation > tomb.incarnation:
            return []
        return [wire.encode(wire.DeadNotice(record.id, tomb.incarnation))]

    def on_hello_ack(self, m: wire.HelloAck, sender: int, addr: Addr, reply: list[bytes]) -> None:
        """Handles the answer to a hello: a member lives at that address."""
        view = self.view
        asked = self._pending_hellos.pop(m.nonce, None)
        if asked is None:
            view.counters["unasked_ack"] += 1
            return
        where, asked_at = asked
        record = view.check_record(m.record, sender, addr)
        if record is None or record.id == view.id:
            return
        statement = wire.hello_statement(view.mesh, m.nonce, view.id, record.id)
        if record.id != sender or not view.verify(record.pub, statement, m.sig):
            view.count("forged_ack", sender, addr)
            return
        view.merge_record(m.record, sender, addr)
        if where in self.seeds:
            self.seeds[where] = record.id
        reply += self.encode_buried(record)
        member = view.members.get(record.id)
        if member is None or not member.present:
            return
        current = member.record.incarnation == record.incarnation
        self.detector.mark_alive(record.id, member, asked_at, addr if current and addr == where else None)
        if not view.synced:
            self._expected_members = min(self._expected_members, m.members)
            self._on_first_contact(record.id)
            self.check_synced()

    def _on_first_contact(self, node: int) -> None:
        """Starts the first push/pull. If there are other seeds, this node counts as synced after a limited time, even
        without an answer."""
        view = self.view
        view.effects.append(fx.PushPull(node))
        if self.seeds:
            view.timers.set_sooner("synced", view.now + _SYNC_PATIENCE_S)
        else:
            self.mark_synced()

    def check_synced(self) -> None:
        """Marks this node as synced once it knows as many members as the first answer announced."""
        if not self.view.synced and len(self.view.ring) > self._expected_members:
            self.mark_synced()

    def mark_synced(self) -> None:
        """Marks this node as synced: it knows its mesh."""
        if not self.view.synced:
            self.view.synced = True
            self.view.ring_changed = True
            self.view.timers.cancel("synced")
            self.view.effects.append(fx.Synced())
