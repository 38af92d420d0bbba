"""Joins a pool by sending hellos (join requests) to seed addresses until one responds.

Like Serf's reconnect, it also sends periodic hellos to dead members, so that partitions heal.
"""

import logging
from math import inf

from discovery import wire
from discovery.backoff import Backoff
from discovery.bounded_dict import BoundedDict
from discovery.member import Addr, Record
from discovery.swim import effects as fx
from discovery.swim.member_table import MemberTable
from discovery.swim.precedence import is_dialable, same_host
from discovery.swim.probing import NONCE_BITS, RESPONSE_AGE_MAX_S
from discovery.swim.suspicion import FailureDetector
from discovery.token_bucket import TokenBucket

logger = logging.getLogger(__name__)

_SEEDS_MAX = 64
_SEEDS_AT_ONCE = 16
_PENDING_HELLOS_MAX = 256
_UNKNOWN_SENDERS_MAX = 1_024
_UNKNOWN_SENDER_INTERVAL_S = 5.0
_RESPONSES_PER_S = 100.0
_RESPONSES_BURST = 300.0
_RECORD_DATAGRAMS_MAX = 3
"""Maximum number of datagrams with member records that follow a hello ack. Push/pull delivers the other records."""
_RECORD_SAMPLE_MAX = 32
_RECONNECT_ADDRS_MAX = 3
_SYNC_TIMEOUT_S = 2.0
_SSH_HELLOS_AT_ONCE = 3
_SSH_HELLO_INTERVAL_S = 10.0


class Joiner:
    """Sends and handles hellos (join requests), and tracks whether the initial state sync is complete."""

    def __init__(self, view: MemberTable, detector: FailureDetector) -> None:
        self.view = view
        self.detector = detector
        self.seeds = BoundedDict[Addr, int | None](_SEEDS_MAX)
        """Seed addresses, with the id of the member that responded there."""
        self._pending_hellos = BoundedDict[int, tuple[Addr, float]](_PENDING_HELLOS_MAX)
        self._unknown_senders = BoundedDict[Addr, float](_UNKNOWN_SENDERS_MAX)
        self._retry_s = view.config.join_retry_min_s
        self._ssh_hellos_due = view.now + _SYNC_TIMEOUT_S
        self._rate_limit = TokenBucket(_RESPONSES_BURST, view.now)
        self._expected_members = inf

    def join(self, addrs: list[Addr]) -> None:
        """Adds seed addresses, and sends them join requests immediately."""
        view = self.view
        own_addrs = {(host, port) for host, port in view.local.record.addrs}
        resets_backoff = not (view.synced and view.ring)
        for addr in addrs:
            if addr in own_addrs or not is_dialable(addr, True):
                continue
            resets_backoff = resets_backoff or addr not in self.seeds
            self.seeds.setdefault(addr, None)
        if resets_backoff:
            self._retry_s = view.config.join_retry_min_s
        if self.seeds:
            view.timers.set("join", view.now)

    def remove_own_seed(self, addr: Addr) -> None:
        """Removes a seed address that proved to be this node's own."""
        self.seeds.pop(addr, None)

    def contact_seeds(self) -> None:
        """Sends join requests (hellos) to a random sample of the seed addresses, and schedules a retry with backoff.

        Once this node has joined, it still retries the seeds that haven't responded, because they may belong to another
        partition of the mesh. Those retries end when the backoff reaches its maximum.
        """
        view = self.view
        has_joined = view.synced and bool(view.ring)
        seeds = [addr for addr in self.seeds if not (has_joined and self._has_seed_responded(addr))]
        if not seeds or view.leaving:
            return

        chosen = view.rng.sample(seeds, min(len(seeds), _SEEDS_AT_ONCE))
        logger.debug("pool %s: sending join requests to %s seeds", view.mesh, len(chosen))
        for addr in chosen:
            self.send_hello(addr)
        is_retry = self._retry_s > view.config.join_retry_min_s
        # A lone node keeps resetting its backoff, by joining again.
        is_overdue = not has_joined and view.now >= self._ssh_hellos_due
        if is_retry or is_overdue:
            # The first requests got no response: the network may be dropping UDP, or the mesh has another key.
            self._ssh_hellos_due = view.now + _SSH_HELLO_INTERVAL_S
            ssh_limit = 1 if has_joined else _SSH_HELLOS_AT_ONCE
            for addr in chosen[:ssh_limit]:
                self.send_ssh_hello(addr)

        if has_joined and self._retry_s >= view.config.join_retry_max_s:
            return
        jitter = 0.75 + view.rng.random() / 2
        view.timers.set("join", view.now + self._retry_s * jitter)
        backoff = Backoff(view.config.join_retry_min_s, view.config.join_retry_max_s)
        self._retry_s = backoff.next_delay(self._retry_s)

    def restart_join(self) -> None:
        """Schedules new join requests to the seed addresses, because no other member is left."""
        if self.seeds and not self.view.leaving:
            self._retry_s = self.view.config.join_retry_min_s
            self.view.timers.set_sooner("join", self.view.now + self._retry_s)

    def reconnect_random(self) -> None:
        """Sends a join request to a random dead member or unresponsive seed address, in case a partition has healed."""
        view = self.view
        view.timers.set("redial", view.now + view.config.redial_interval_s * (0.9 + view.rng.random() / 5))
        targets: list[int | Addr] = [
            node for node, tombstone in view.tombstones.items() if not tombstone.has_left
        ]
        targets += [addr for addr in self.seeds if not self._has_seed_responded(addr)]
        if not targets:
            return
        chosen = view.rng.choice(targets)
        if not isinstance(chosen, int):
            self.send_hello(chosen)
            self.send_ssh_hello(chosen)
            return
        self.greet(view.tombstones[chosen].record, over_ssh=True)

    def greet(self, record: Record, *, over_ssh: bool) -> None:
        """Sends join requests to the advertised addresses of a node that isn't currently a member."""
        is_same_host = same_host(record, self.view.local.record)
        addrs = [addr for addr in record.addrs if is_dialable(addr, is_same_host)][:_RECONNECT_ADDRS_MAX]
        for addr in addrs:
            self.send_hello(addr)
        if addrs and over_ssh:
            self.send_ssh_hello(addrs[0])

    def _has_seed_responded(self, addr: Addr) -> bool:
        """Returns True if a node has responded at the seed address `addr`, and hasn't since died or left."""
        if self._is_present(self.seeds[addr]):
            return True
        node = self.view.by_addr.get(addr)
        member = self.view.members.get(node) if node is not None else None
        return member is not None and member.present and member.addr == addr

    def _is_present(self, node: int | None) -> bool:
        member = self.view.members.get(node) if node is not None else None
        return member is not None and member.present

    def send_hello(self, addr: Addr) -> None:
        """Sends a join request to `addr` by UDP, and stores its random nonce, which the response must repeat."""
        view = self.view
        nonce = view.rng.getrandbits(NONCE_BITS)
        self._pending_hellos.drop_oldest_while(lambda old: old[1] < view.now - RESPONSE_AGE_MAX_S)
        self._pending_hellos[nonce] = (addr, view.now)
        view.send_batched(addr, [wire.encode(wire.Hello(nonce, view.local.signed))])

    def send_ssh_hello(self, addr: Addr) -> None:
        """Sends a join request over SSH, for networks that drop datagrams."""
        hello = wire.encode(wire.Hello(0, self.view.local.signed))
        self.view.effects.append(fx.SshHello(addr, wire.join([hello])))

    def on_unknown_sender(self, addr: Addr) -> None:
        """Sends a rate-limited join request to the source of a datagram from an unknown node."""
        view = self.view
        last_hello_at = self._unknown_senders.get(addr, -inf)
        if view.now < last_hello_at + _UNKNOWN_SENDER_INTERVAL_S or not self._take_token():
            return
        self._unknown_senders[addr] = view.now
        self.send_hello(addr)

    def _take_token(self) -> bool:
        return self._rate_limit.take(_RESPONSES_PER_S, self.view.now)

    def on_hello(self, message: wire.Hello, sender: int, addr: Addr) -> None:
        """Responds to a join request with this node's record, and the records of some other members."""
        view = self.view
        if not self._take_token():
            view.count("hello_flood", sender, addr)
            return
        record = view.check_record(message.record, sender, addr)
        if record is None:
            return
        if record.id != sender or sender == view.id:
            view.count("not_its_own", sender, addr)
            return
        view.merge_record(message.record, sender, addr)
        if not view.synced and sender in view.members:
            self._on_first_contact(sender)
        statement = wire.hello_statement(view.mesh, message.nonce, sender, view.id)
        others = [node for node in view.ring if node != sender]
        ack = wire.encode(wire.HelloAck(message.nonce, view.local.signed, view.sign(statement), len(others)))
        view.send_batched(addr, [ack, *self._encode_dead_notice(record)])
        if others:
            self._send_member_sample(sender, addr, min(len(others), _RECORD_SAMPLE_MAX))

    def _send_member_sample(self, node: int, addr: Addr, count: int) -> None:
        """Sends the records of up to `count` random members to the joining `node`."""
        view = self.view
        free_bytes = _RECORD_DATAGRAMS_MAX * (view.config.max_body_bytes - wire.HEADER_MAX_BYTES)
        parts = []
        for other in view.random_members(count, exclude=(node,)):
            part = wire.encode(wire.Update(view.members[other].signed))
            free_bytes -= len(part)
            if free_bytes < 0:
                break
            parts.append(part)
        view.send_batched(addr, parts)

    def _encode_dead_notice(self, record: Record) -> list[bytes]:
        """Returns a list with one encoded `DeadNotice` if the record's incarnation is known to have died or left.

        Otherwise the list is empty. The notice makes the record's node announce a higher incarnation, so it can rejoin.
        """
        tombstone = self.view.tombstones.get(record.id)
        if tombstone is None or record.incarnation > tombstone.incarnation:
            return []
        return [wire.encode(wire.DeadNotice(record.id, tombstone.incarnation))]

    def on_hello_ack(self, message: wire.HelloAck, sender: int, addr: Addr, reply: list[bytes]) -> None:
        """Verifies the response to a join request, and marks its sender as alive."""
        view = self.view
        pending = self._pending_hellos.pop(message.nonce, None)
        if pending is None:
            view.counters["unasked_ack"] += 1
            return
        hello_addr, sent_at = pending
        record = view.check_record(message.record, sender, addr)
        if record is None or record.id == view.id:
            return
        statement = wire.hello_statement(view.mesh, message.nonce, view.id, record.id)
        if record.id != sender or not view.verify(record.pub, statement, message.sig):
            view.count("forged_ack", sender, addr)
            return
        view.merge_record(message.record, sender, addr)
        if hello_addr in self.seeds:
            self.seeds[hello_addr] = record.id
        reply += self._encode_dead_notice(record)
        member = view.members.get(record.id)
        if member is None or not member.present:
            return
        is_addr_proven = member.record.incarnation == record.incarnation and addr == hello_addr
        self.detector.mark_alive(record.id, member, sent_at, addr if is_addr_proven else None)
        if not view.synced:
            self._expected_members = min(self._expected_members, message.members)
            self._on_first_contact(record.id)
            self.check_synced()

    def _on_first_contact(self, node: int) -> None:
        """Starts the initial exchange of member lists (push/pull) with `node`.

        If this node has seed addresses, it is marked as synced after a timeout at the latest, even without a response.
        Without seeds, it is marked as synced immediately.
        """
        view = self.view
        view.effects.append(fx.PushPull(node))
        if self.seeds:
            view.timers.set_sooner("synced", view.now + _SYNC_TIMEOUT_S)
        else:
            self.mark_synced()

    def check_synced(self) -> None:
        """Ends the initial state sync once this node knows as many members as a peer's join response reported."""
        if not self.view.synced and len(self.view.ring) > self._expected_members:
            self.mark_synced()

    def mark_synced(self) -> None:
        """Records that the initial state sync is complete, and emits `Synced` once."""
        if not self.view.synced:
            self.view.synced = True
            logger.debug("pool %s: synced with %s other members", self.view.mesh, len(self.view.ring))
            self.view.ring_changed = True
            self.view.timers.cancel("synced")
            self.view.effects.append(fx.Synced())
