"""The interface of the gossip engine: inputs with a time go in, effects and the next deadline come out.

Each input method (`receive`, `wake` and the others) sets the time, changes the member table, and leaves effects for
`drain`. The engine never reads a clock, opens a socket, or creates randomness of its own.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from math import inf
from typing import Any

from discovery import wire
from discovery.errors import LocalError, RemoteError
from discovery.lifecycle import State
from discovery.member import Addr, Member, Record, Vitals
from discovery.swim import effects as fx
from discovery.swim.ack_proof import AckProofs, SharedKey
from discovery.swim.delegate import AgingNote, Delegate
from discovery.swim.join import Joiner
from discovery.swim.load_reports import LoadReports
from discovery.swim.member_table import MemberTable, Sign, Verify
from discovery.swim.precedence import Tombstone
from discovery.swim.probing import NONCE_BITS, Prober
from discovery.swim.push_pull import StateSync
from discovery.swim.suspicion import FailureDetector
from discovery.swim.swim_config import SwimConfig

_DIRECT_RECIPIENTS = 5


class Swim:
    """One member of one gossip pool, without I/O.

    `record` is the node's own first record. Its incarnation is the stored one plus 1, and is already stored itself.
    Times are monotonic seconds that never go back. Outside tests, `rng` must be seeded by the operating system, because
    nonces come from it.
    """

    def __init__(
        self,
        *,
        record: Record,
        sign: Sign,
        verify: Verify,
        config: SwimConfig,
        rng: random.Random,
        now: float,
        shared_key: SharedKey | None = None,
    ) -> None:
        view = self.view = MemberTable(record, sign, verify, config, rng, now)
        self.config = config
        self._detector = FailureDetector(view)
        self._proofs = AckProofs(sign, verify, shared_key)
        self._prober = Prober(view, self._detector, self._proofs)
        self._joiner = Joiner(view, self._detector)
        self._state_sync = StateSync(view, self._detector, self._joiner)
        self._detector.ensure_probe = self._prober.ensure_probe
        self._prober.on_view_differs = self._state_sync.on_view_differs
        self._timer_handlers = self._make_timer_handlers()
        view.on_record_updated = self._on_record_updated
        view.on_member_removed = self._on_member_removed
        view.on_own_record = self._on_own_record
        self._load_reports = LoadReports(view)
        self._prober.on_load_request = self._load_reports.answer
        self._unacked_goodbyes: dict[int, tuple[int, Addr | None]] = {}
        """Nonce and address of each goodbye that its member hasn't acknowledged."""
        self._left = False
        self.leave_ack_count = 0
        """Number of members that have acknowledged the goodbye."""
        view.timers.set("tick", now + config.probe_interval_s * rng.random())
        view.timers.set("push_pull", now + config.push_pull_interval_s * (0.5 + rng.random()))
        view.timers.set("redial", now + config.redial_interval_s * (0.5 + rng.random()))
        self._message_handlers: dict[type, Callable[[Any, int, Addr, list[bytes]], None]] = {
            wire.Ping: self._prober.on_ping,
            wire.Ack: self._on_ack,
            wire.PingRequest: self._prober.on_request,
            wire.Nack: lambda m, sender, addr, reply: self._prober.on_nack(m, sender),
            wire.Hello: lambda m, sender, addr, reply: self._joiner.on_hello(m, sender, addr),
            wire.HelloAck: self._joiner.on_hello_ack,
            wire.Update: self._on_update,
            wire.Accuse: self._on_accuse,
            wire.Retract: lambda m, sender, addr, reply: self._detector.on_retraction(m, sender, addr),
            wire.DeadNotice: self._on_buried,
            wire.Goodbye: self._on_goodbye,
            wire.GoodbyeAck: self._on_goodbye_ack,
            wire.Want: self._on_want,
            wire.Load: lambda m, sender, addr, reply: self._load_reports.on_load(m),
            wire.Note: lambda m, sender, addr, reply: self._state_sync.receive_note(m, sender),
        }

    # state

    @property
    def local(self) -> Member:
        """This node's own row, as memberlist's LocalNode."""
        return self.view.local

    @property
    def members(self) -> Mapping[int, Member]:
        """The other members by id. Dead ones stay until they are evicted."""
        return self.view.members

    @property
    def present(self) -> Mapping[int, Member]:
        """The other members by id that belong to the pool: neither Dead nor Leaving."""
        return self.view.present

    def watch_changes(self, *, vitals: bool = False) -> set[int]:
        """A set that collects the id of each member that joins, leaves or changes from now on; the caller removes what
        has been handled. So a change costs the same in a pool of any size. With `vitals`, the set also collects members
        of which only the load or the time of the last answer changed."""
        changed_ids = set(self.view.members)
        self.view.change_watchers.append(changed_ids)
        if vitals:
            self.view.vitals_watchers.append(changed_ids)
        return changed_ids

    @property
    def load_history(self) -> Mapping[int, bytes]:
        """Recent processor load by node id, in the format of `wire.Load.past`: of this node, and of members whose load
        was requested."""
        return self._load_reports.history

    @property
    def pending_loads(self) -> Collection[int]:
        """Ids of members whose answer to a recent load request is still missing."""
        return self._load_reports.pending

    @property
    def ring(self) -> Sequence[int]:
        """Sorted ids of the present members."""
        return self.view.ring

    def is_member_addr(self, addr: Addr) -> bool:
        """Returns True if a present member is reached at this address."""
        return self.view.by_addr.get(addr) in self.view.present

    @property
    def tombstones(self) -> Mapping[int, Tombstone]:
        """Tombstones by id, also of Dead members that are not evicted yet."""
        return self.view.tombstones

    @property
    def counters(self) -> Counter[str]:
        """Numbers of refused or dropped inputs, by reason code."""
        return self.view.counters

    @property
    def awareness(self) -> int:
        """Lifeguard's health score of this node: 0 is healthy, higher is worse."""
        return self.view.awareness

    @property
    def slowness(self) -> float:
        """Factor by which timeouts grow while all members answer slowly; 1 otherwise."""
        return self.view.slowness_factor()

    @property
    def udp_unreachable(self) -> Mapping[int, float]:
        """Ids of live members that exchange no datagrams with this node, and since when. Most likely a firewall drops
        UDP."""
        return self.view.udp_unreachable

    @property
    def is_calm(self) -> bool:
        """True while few probes are sent, so that the loads of members may be old."""
        return self.view.is_calm

    @property
    def synced(self) -> bool:
        """True once this node has done a push/pull with another one since its start."""
        return self.view.synced

    # inputs

    def receive(self, body: bytes, sender: int, addr: Addr, now: float) -> None:
        """Handles one opened datagram. `sender` sealed it; `addr` is its source address."""
        self._set_time(now)
        view = self.view
        if sender == view.id:
            view.count("own_echo", sender, addr)
            self._joiner.remove_own_seed(addr)
            return
        try:
            messages, skipped = wire.decode(body)
        except RemoteError:
            view.count("malformed", sender, addr)
            return
        for code in skipped:
            view.count(code, sender, addr)
        if self._left or view.leaving:
            self._receive_while_leaving(messages, sender, addr)
            return
        known = sender in view.members
        reply: list[bytes] = []
        for m in messages:
            if known or type(m) not in _MEMBERS_ONLY:
                self._message_handlers[type(m)](m, sender, addr, reply)
                known = known or sender in view.members
            elif type(m) is wire.Ping and sender in view.tombstones:
                self._prober.on_ping(m, sender, addr, reply)
        if reply:
            view.send(addr, list(dict.fromkeys(reply)))
        if not known and sender not in view.tombstones:
            self._joiner.on_unknown_sender(addr)
        if not view.synced:
            self._joiner.check_synced()

    def datagram_refused(self, addr: Addr, now: float) -> None:
        """Handles an ICMP "port unreachable" from `addr`. Anybody can forge one, so it only starts a check."""
        self._set_time(now)
        node = self.view.by_addr.get(addr)
        if node is not None and not self.view.leaving:
            self.view.contacts[node].port_closed_at = self.view.now
            self._detector.on_failure_hint(node)

    def link_opened(self, node: int, addr: Addr, now: float) -> None:
        """Handles a new link to or from this member, which proves its key. `addr` counts as proven only if its port is
        one that the member listens on."""
        self._set_time(now)
        member = self.view.members.get(node)
        if member is not None:
            dialled = any(addr[1] == port for _, port in member.record.addrs)
            self.view.contacts[node].link_answer_at = now
            self._detector.mark_alive(node, member, now, addr if dialled and member.present else None)
            self._notify_dead_member(member)

    def link_answered(self, node: int, now: float) -> None:
        """Handles an answer over a link: the member lives."""
        self._set_time(now)
        member = self.view.members.get(node)
        if member is not None:
            self.view.contacts[node].link_answer_at = now
            self._detector.mark_alive(node, member, now, None)
            self._notify_dead_member(member)

    def link_closed(self, node: int, now: float) -> None:
        """Handles a link that the other side closed."""
        self._set_time(now)
        if not self.view.leaving:
            self._detector.on_failure_hint(node)

    def connect_result(self, node: int, incarnation: int, addr: Addr, outcome: str, now: float) -> None:
        """Handles the result for one address of a `Connect`: "refused", "open", or any other text for no answer."""
        self._set_time(now)
        if not self.view.leaving:
            self._detector.on_connect_result(node, incarnation, addr, outcome)

    def set_calm(self, is_calm: bool, now: float) -> None:
        """Sends few probes while the caller watches the hosts of the sentinels in another way, and calls `probe` for one
        that is silent. An agent that hangs on a living host is then found later."""
        if is_calm != self.view.is_calm and not self.view.leaving:
            self._set_time(now)
            self.view.is_calm = is_calm
            self._prober.hurry()

    def probe(self, node: int, now: float) -> None:
        """Probes a member now, unless a probe of it is open."""
        self._set_time(now)
        if not self.view.leaving:
            self._prober.ensure_probe(node, -inf)

    def join(self, addrs: list[Addr], now: float) -> None:
        """Adds seed addresses; hellos go to them until a member answers."""
        self._set_time(now)
        self._joiner.join(addrs)

    def admit_only(self, admits: Callable[[int], bool]) -> None:
        """Refuses the records of nodes for which `admits` returns False. Current members stay until they are expelled."""
        self.view.admits = admits

    def admits(self, node: int) -> bool:
        """Returns False for a node whose records are refused."""
        return self.view.admits(node)

    def expel(self, node: int, now: float) -> None:
        """Removes a member from this node's view."""
        self._set_time(now)
        self.view.expel(node)

    def send_hello(self, node: int, now: float) -> None:
        """Sends a hello to one member that seems to have forgotten this node."""
        self._set_time(now)
        member = self.view.members.get(node)
        addr = self.view.addr_of(member) if member is not None else None
        if addr is not None and not self.view.leaving:
            self._joiner.send_hello(addr)

    def greet(self, record: Record, now: float, *, over_ssh: bool) -> None:
        """Sends hellos to a missing node now, to find out if it can be reached again."""
        self._set_time(now)
        if not self.view.leaving:
            self._joiner.greet(record, over_ssh=over_ssh)

    def answer_ssh_hello(self, body: bytes, sender: int, addr: Addr, now: float) -> bytes:
        """Returns the answer to a hello that came over SSH: this node's record. If the sender is dead in this view, a
        notice with that incarnation follows, so that it can refute."""
        self.receive(body, sender, addr, now)
        parts = [wire.encode(wire.Update(self.view.local.signed))]
        tomb = self.view.tombstones.get(sender)
        if tomb is not None and sender not in self.view.members:
            parts.append(wire.encode(wire.DeadNotice(sender, tomb.incarnation)))
        return wire.join(parts)

    def merge_ssh_hello_answer(self, body: bytes, node: int, addr: Addr, now: float) -> None:
        """Handles the answer to a hello over SSH. `node` has proven its key at `addr`; a push/pull with it follows."""
        self.receive(body, node, addr, now)
        if node in self.view.members and not self.view.leaving:
            self.link_opened(node, addr, now)
            self.view.effects.append(fx.PushPull(node))

    def encode_goodbye(self) -> bytes:
        """Returns the goodbye as a message body, to send it over links too. Call after `leave`."""
        return wire.join([wire.encode(wire.Goodbye(0, self.view.local.signed))])

    def update_self(self, now: float, **changes: object) -> Record:
        """Publishes a new version of this node's record with changed fields of `Record`. A few members get the record
        directly, the others by gossip."""
        self._set_time(now)
        if (
            changes.get("state") in (State.DEAD, State.LEAVING)
            or {"pub", "mesh", "incarnation"} & changes.keys()
        ):
            raise LocalError(
                f"a node can't set these fields of its own record directly: {', '.join(changes)}"
            )
        view = self.view
        record = view.update_local(**changes)
        for node in view.random_members(_DIRECT_RECIPIENTS):
            view.send_to_member(node, [])
        return record

    def set_vitals(self, vitals: Vitals, now: float) -> None:
        """Sets this node's load, which is sent with each probe and in answers to load requests."""
        self._set_time(now)
        self._load_reports.set_local(vitals)

    def request_loads(self, now: float, newer_than: float = -inf) -> None:
        """Requests the load of all members, now and for the next 3 s, unless it is known and newer than `newer_than`."""
        self._set_time(now)
        self._load_reports.request_all(newer_than)

    def set_delegate(self, delegate: Delegate) -> None:
        """Sets the delegate that accepts notes and supplies those of a push/pull. Without a delegate, notes are
        dropped."""
        self.view.delegate = delegate

    def broadcast_note(self, topic: int, subject: str, body: bytes, now: float, age_s: float = 0.0) -> None:
        """Broadcasts a note of this node to all members."""
        self._set_time(now)
        self.view.broadcast_note(AgingNote(topic, subject, body, now - age_s))

    def send_note(
        self, nodes: Iterable[int], topic: int, subject: str, body: bytes, now: float, age_s: float = 0.0
    ) -> None:
        """Sends a note to these members directly, once. Unknown ids are skipped."""
        self._set_time(now)
        part = AgingNote(topic, subject, body, now - age_s).encode(now)
        for node in nodes:
            member = self.view.members.get(node)
            if member is not None and member.present:
                self.view.send_to_member(node, [part], dial=True)

    def leave(self, now: float) -> None:
        """Sends a goodbye to every member. `LeaveDone` follows, and this node sends nothing afterwards."""
        self._set_time(now)
        view = self.view
        if view.leaving:
            return
        view.update_local(state=State.LEAVING)
        view.leaving = view.ring_changed = True
        view.timers.clear()
        self._unacked_goodbyes = {
            node: (view.rng.getrandbits(NONCE_BITS), view.addr_of(view.members[node])) for node in view.ring
        }
        self._send_goodbyes()
        view.timers.set("resend", now + self.config.leave_resend_s)
        view.timers.set("left", now + self.config.leave_wait_s)
        if not self._unacked_goodbyes:
            self._finish_leaving()

    def push_pull_request(self, now: float) -> bytes:
        """Returns the request body for a push/pull with another member."""
        self._set_time(now)
        return self._state_sync.request()

    def push_pull_answer(self, body: bytes, sender: int, now: float) -> bytes:
        """Returns the answer to a member's push/pull request. `sender` is the member at the other end of the link."""
        self._set_time(now)
        return b"\x90" if self.view.leaving else self._state_sync.answer(body, sender)

    def push_pull_merge(self, body: bytes, sender: int, now: float) -> None:
        """Merges the push/pull answer of `sender`, which also proves that `sender` lives."""
        self._set_time(now)
        if self.view.leaving:
            return
        self._state_sync.merge(body, sender)
        member = self.view.members.get(sender)
        if member is not None:
            self._detector.mark_alive(sender, member, now, None)

    def wake(self, now: float) -> None:
        """Runs all timers that are due. Calls at any time are harmless."""
        self._set_time(now)
        timers = self.view.timers
        for _ in range(10_000):
            due = timers.pop(now)
            if due is None:
                return
            self._run_timer(*due)

    def deadline(self) -> float:
        """Returns the time of the next `wake` call; infinity after the goodbye."""
        return self.view.timers.next()

    def drain(self) -> list[fx.Effect]:
        """Returns the effects since the last call, in the order in which they must be carried out."""
        view = self.view
        if view.ring_changed:
            view.update_sentinels()
            if not view.ring:
                self._joiner.restart_join()
        drained, view.effects = view.effects, []
        return drained

    # time

    def _set_time(self, now: float) -> None:
        """Sets the time. If the earliest timer is late by more than one probe interval, this node slept: its timers and
        suspicions move by the gap, so that nobody is declared dead for it."""
        view = self.view
        gap = now - view.timers.next()
        view.now = max(now, view.now)
        if gap > self.config.probe_interval_s:
            view.counters["paused"] += 1
            view.timers.shift(gap)
            self._prober.close_all_probes()
            self._detector.shift_after_pause(gap)
            view.expire_tombstones()  # they age in a pause, too

    def _run_timer(self, key: Any, at: float) -> None:
        kind, node = key if type(key) is tuple else (key, 0)
        self._timer_handlers[kind](node, at)

    def _make_timer_handlers(self) -> dict[str, Callable[[int, float], None]]:
        """Returns the handler of each timer by name. Handlers get the node id of the timer's key and the time for which
        the timer was set."""
        view, prober, detector = self.view, self._prober, self._detector
        return {
            "probe": prober.advance_probe,
            "gossip": lambda node, at: view.gossip(),
            "tick": lambda node, at: prober.probe_next(at),
            "meet": lambda node, at: prober.probe_newcomer(node),
            "relay": lambda node, at: prober.send_nack(node),
            "suspect": lambda node, at: detector.start_final_probe(node),
            "review": lambda node, at: detector.review_timeouts(),
            "look": prober.ensure_probe,
            "again": prober.ensure_probe,
            "doubt": lambda node, at: (
                None
            ),  # no action: while this timer is set, the member isn't rechecked again
            "exit": lambda node, at: detector.recheck_exited(node),
            "ask": lambda node, at: detector.ping_over_link(node),
            "push_pull": lambda node, at: self._state_sync.push_pull_random(),
            "redial": lambda node, at: self._joiner.greet_dead_member(),
            "join": lambda node, at: self._joiner.greet_seeds(),
            "evict": lambda node, at: view.evict(node),
            "excuse": lambda node, at: detector.on_excuse_expired(node),
            "refute": lambda node, at: detector.retry_refute(),
            "loads": lambda node, at: self._load_reports.continue_requests(),
            "synced": lambda node, at: self._joiner.mark_synced(),
            "tombstones": lambda node, at: view.expire_tombstones(),
            "resend": lambda node, at: self._send_goodbyes(),
            "left": lambda node, at: self._finish_leaving(),
        }

    # callbacks of the member table

    def _on_record_updated(self, member: Member, reborn: bool) -> None:
        if reborn:
            self._prober.add_to_order(member.id)
        self._detector.on_record_updated(member, reborn)

    def _on_member_removed(self, node: int) -> None:
        self._prober.forget(node)
        self._detector.forget(node)
        self._load_reports.forget(node)

    def _on_own_record(self, record: Record) -> None:
        """Refutes a record of this node that isn't older than its newest one. Such a record comes from before the loss
        of a disk, or from a second process with the same key."""
        mine = self.view.local.record
        if (record.incarnation, record.version) >= (mine.incarnation, mine.version):
            self._detector.refute(record.incarnation)

    def _notify_dead_member(self, member: Member) -> None:
        """Tells a member that is dead in this view, but has answered, to take a higher incarnation. Only that brings
        the member back."""
        addr = self.view.addr_of(member)
        if member.state is State.DEAD and addr is not None and not self.view.leaving:
            buried = wire.DeadNotice(member.id, member.record.incarnation)
            self.view.send(addr, [wire.encode(buried)])

    # message handlers

    def _on_ack(self, m: wire.Ack, sender: int, addr: Addr, reply: list[bytes]) -> None:
        if m.nonce == self._load_reports.request_nonce:
            self._load_reports.on_legacy_ack(m, sender)
        else:
            self._prober.on_ack(m, sender, addr, reply)

    def _on_update(self, m: wire.Update, sender: int, addr: Addr, reply: list[bytes]) -> None:
        view = self.view
        was_gone = sender in view.tombstones
        record = view.merge_record(m.record, sender, addr)
        if record is not None and record.id == sender and was_gone and sender not in view.tombstones:
            view.effects.append(fx.PushPull(sender))

    def _on_accuse(self, m: wire.Accuse, sender: int, addr: Addr, reply: list[bytes]) -> None:
        self._detector.on_accusation(m, sender, addr)
        if m.target == self.view.id and m.incarnation < self.view.local.record.incarnation:
            reply.append(wire.encode(wire.Update(self.view.local.signed)))

    def _on_buried(self, m: wire.DeadNotice, sender: int, addr: Addr, reply: list[bytes]) -> None:
        if m.target != self.view.id:
            self.view.count("misdirected", sender, addr)
            return
        self._detector.on_claim_about_local(m.incarnation, sender, addr)
        if m.incarnation < self.view.local.record.incarnation:
            reply.append(wire.encode(wire.Update(self.view.local.signed)))

    def _on_goodbye(self, m: wire.Goodbye, sender: int, addr: Addr, reply: list[bytes]) -> None:
        record = self.view.check_record(m.record, sender, addr)
        if record is None:
            return
        if record.id != sender or record.state is not State.LEAVING:
            self.view.count("forged_goodbye", sender, addr)
            return
        self.view.merge_record(m.record, sender, addr)
        reply.append(wire.encode(wire.GoodbyeAck(m.nonce)))

    def _on_want(self, m: wire.Want, sender: int, addr: Addr, reply: list[bytes]) -> None:
        self.view.send_batched(addr, self._state_sync.newest_records(m.ids))

    # goodbye

    def _send_goodbyes(self) -> None:
        view = self.view
        for nonce, addr in self._unacked_goodbyes.values():
            if addr is not None:
                view.send_batched(addr, [wire.encode(wire.Goodbye(nonce, view.local.signed))])

    def _receive_while_leaving(self, messages: Iterable[wire.AnyMessage], sender: int, addr: Addr) -> None:
        """Handles acknowledgements, and the goodbyes of members that leave at the same time: when the last hosts of a
        mesh are shut down together, each has to know of the others for its next start."""
        reply: list[bytes] = []
        for m in messages:
            if type(m) is wire.Goodbye and not self._left:
                self._on_goodbye(m, sender, addr, reply)
        if reply:
            self.view.send_batched(addr, reply)
        for m in messages:
            if type(m) is wire.GoodbyeAck:
                self._on_goodbye_ack(m, sender, addr, [])

    def _on_goodbye_ack(self, m: wire.GoodbyeAck, sender: int, addr: Addr, reply: list[bytes]) -> None:
        if self._unacked_goodbyes.get(sender, (None,))[0] != m.nonce:
            return
        del self._unacked_goodbyes[sender]
        self.leave_ack_count += 1
        if self.leave_ack_count >= self.config.leave_acks or not self._unacked_goodbyes:
            self._finish_leaving()

    def _finish_leaving(self) -> None:
        if not self._left:
            self._left = True
            self.view.timers.clear()
            self.view.effects.append(fx.LeaveDone())


_MEMBERS_ONLY = frozenset(
    (wire.Ping, wire.Ack, wire.PingRequest, wire.Nack, wire.Want, wire.Load, wire.Note, wire.GoodbyeAck)
)
