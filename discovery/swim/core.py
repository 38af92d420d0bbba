"""The interface of the gossip engine: inputs with a time go in, effects and the next deadline come out.

Each input method (`receive`, `wake` and the others) sets the time, changes the member table, and leaves effects for
`drain`. The engine never reads a clock, opens a socket, or creates randomness of its own.
"""

import logging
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
from discovery.swim.member_table import Gate, MemberTable, Sign, Verify
from discovery.swim.precedence import Tombstone
from discovery.swim.probing import NONCE_BITS, Prober
from discovery.swim.push_pull import EMPTY_RESPONSE, StateSync
from discovery.swim.refutation import Refuter
from discovery.swim.suspicion import FailureDetector
from discovery.swim.swim_config import SwimConfig

logger = logging.getLogger(__name__)

_DIRECT_RECIPIENTS = 5
"""Number of members that get a change of the local record directly, ahead of gossip."""
_TIMERS_PER_WAKE_MAX = 10_000
KEPT_OUT_SHOWN_S = 300.0
"""Time for which an incompatible node counts as running. It repeats its join request about twice a minute."""


class Swim:
    """The SWIM gossip engine for one member of one pool. It is a state machine that does no I/O.

    `record` is the node's own first record. The caller must already have incremented and persisted its incarnation.
    Times are monotonic seconds that never go back. Outside tests, `rng` must be seeded by the operating system, because
    nonces come from it. A node whose record fails `is_compatible` is kept out of the pool.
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
        is_compatible: Callable[[Record], bool] = lambda record: True,
    ) -> None:
        view = self.view = MemberTable(record, sign, verify, config, rng, now)
        view.is_compatible = is_compatible
        self.config = config
        self._refuter = Refuter(view)
        self._detector = FailureDetector(view, self._refuter)
        self._proofs = AckProofs(sign, verify, shared_key)
        self._prober = Prober(view, self._detector, self._proofs)
        self._joiner = Joiner(view, self._detector)
        self._state_sync = StateSync(view, self._detector, self._refuter, self._joiner)

        self._detector.ensure_probe = self._prober.ensure_probe
        self._prober.on_view_differs = self._state_sync.on_view_differs
        self._timer_handlers = self._make_timer_handlers()
        view.on_record_updated = self._on_record_updated
        view.on_member_removed = self._on_member_removed
        view.on_own_record = self._on_own_record
        self._load_reports = LoadReports(view)
        self._prober.on_load_request = self._load_reports.respond
        self._unacked_goodbyes: dict[int, tuple[int, Addr | None]] = {}
        """Nonce and address of each goodbye that its member hasn't acknowledged."""
        self._has_left = False
        self.leave_ack_count = 0
        """Number of members that have acknowledged the goodbye."""

        # Random offsets keep nodes that start together from running their timers in step.
        view.timers.set("tick", now + config.probe_interval_s * rng.random())
        view.timers.set("push_pull", now + config.push_pull_interval_s * (0.5 + rng.random()))
        view.timers.set("redial", now + config.redial_interval_s * (0.5 + rng.random()))
        self._message_handlers: dict[type, Callable[[Any, int, Addr, list[bytes]], None]] = {
            wire.Ping: self._prober.on_ping,
            wire.Ack: self._prober.on_ack,
            wire.PingRequest: self._prober.on_ping_request,
            wire.Nack: lambda message, sender, addr, reply: self._prober.on_nack(message, sender),
            wire.Hello: lambda message, sender, addr, reply: self._joiner.on_hello(message, sender, addr),
            wire.HelloAck: self._joiner.on_hello_ack,
            wire.Update: self._on_update,
            wire.Accuse: self._on_accuse,
            wire.Retract: lambda message, sender, addr, reply: self._detector.on_retraction(
                message, sender, addr
            ),
            wire.DeadNotice: self._on_dead_notice,
            wire.Goodbye: self._on_goodbye,
            wire.GoodbyeAck: self._on_goodbye_ack,
            wire.Want: self._on_want,
            wire.Load: lambda message, sender, addr, reply: self._load_reports.on_load(message),
            wire.Note: lambda message, sender, addr, reply: self._state_sync.receive_note(message, sender),
        }

    # state

    @property
    def local(self) -> Member:
        """The local node, like memberlist's LocalNode."""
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
        """Returns a set to which the engine adds the id of each member that joins, leaves or changes.

        The set starts with all members, and the caller removes the ids that it has handled. A change therefore costs
        the same in a pool of any size. With `vitals`, new load metrics and new responses also count as changes.
        """
        changed_ids = set(self.view.members)
        self.view.change_watchers.append(changed_ids)
        if vitals:
            self.view.vitals_watchers.append(changed_ids)
        return changed_ids

    @property
    def load_history(self) -> Mapping[int, bytes]:
        """The recent CPU samples of this node and of each polled member, by node id, encoded as `wire.Load.past`."""
        return self._load_reports.history

    @property
    def load_request_count(self) -> int:
        """Grows while a user or an alert rule, on any member, asks for load metrics."""
        return self._load_reports.request_count

    @property
    def pending_loads(self) -> Collection[int]:
        """Ids of members whose response to a recent load request is still missing."""
        return self._load_reports.pending

    @property
    def ring(self) -> Sequence[int]:
        """The sorted ids of the members that are neither dead nor leaving."""
        return self.view.ring

    def is_member_addr(self, addr: Addr) -> bool:
        """Returns True if `addr` is the address of a member that is neither dead nor leaving."""
        return self.view.by_addr.get(addr) in self.view.present

    @property
    def tombstones(self) -> Mapping[int, Tombstone]:
        """The markers of members that left or died, by node id. Includes dead members still listed in `members`."""
        return self.view.tombstones

    def kept_out(self, now: float) -> list[Record]:
        """Returns the records of the incompatible nodes that have recently tried to take part in the pool."""
        return [
            record for record, heard_at in self.view.kept_out.values() if now - heard_at < KEPT_OUT_SHOWN_S
        ]

    @property
    def counters(self) -> Counter[str]:
        """Numbers of refused or dropped inputs, by reason code."""
        return self.view.counters

    @property
    def awareness(self) -> int:
        """This node's own health score, as in SWIM's Lifeguard extension: 0 is healthy, and higher is worse."""
        return self.view.awareness

    @property
    def slowness(self) -> float:
        """Factor by which timeouts grow while all members respond slowly; 1 otherwise."""
        return self.view.slowness_factor()

    @property
    def udp_unreachable(self) -> Mapping[int, float]:
        """Maps each live member that is unreachable by UDP to the time of detection. The usual cause is a firewall."""
        return self.view.udp_unreachable

    @property
    def is_idle(self) -> bool:
        """True in idle mode, in which probes are rare and the members' load metrics may be stale."""
        return self.view.is_idle

    @property
    def synced(self) -> bool:
        """True once this node has completed its first exchange of member lists (push/pull) with another node."""
        return self.view.synced

    # inputs

    def receive(self, body: bytes, sender: int, addr: Addr, now: float) -> None:
        """Handles one decrypted datagram from the node `sender`, whose source address is `addr`."""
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
        if self._has_left or view.leaving:
            self._receive_while_leaving(messages, sender, addr)
            return
        self._dispatch(messages, sender, addr)
        if not view.synced:
            self._joiner.check_synced()

    def _dispatch(self, messages: list[wire.AnyMessage], sender: int, addr: Addr) -> None:
        """Passes the messages of one datagram to their handlers, and sends the combined reply."""
        view = self.view
        is_member = sender in view.members
        if not is_member and not view.gate.admits(sender):
            self._note_unadmitted(messages, sender, addr)
            return
        reply: list[bytes] = []
        for message in messages:
            if sender in view.kept_out and type(message) not in _WITH_RECORD:
                continue  # Its dead notices would make this node refute them again and again.
            if is_member or type(message) not in _MEMBERS_ONLY:
                self._message_handlers[type(message)](message, sender, addr, reply)
                is_member = is_member or sender in view.members  # The message may have introduced the sender.
            elif type(message) is wire.Ping and sender in view.tombstones:
                # An evicted member gets a dead notice, which it can refute.
                self._prober.on_ping(message, sender, addr, reply)

        if reply:
            view.send(addr, list(dict.fromkeys(reply)))
        if not is_member and sender not in view.tombstones:
            self._joiner.on_unknown_sender(addr)

    def _note_unadmitted(self, messages: list[wire.AnyMessage], sender: int, addr: Addr) -> None:
        """Passes a join message from a node that isn't admitted to the membership filter, without responding to the node."""
        for message in messages:
            if isinstance(message, wire.Hello | wire.HelloAck):
                self.view.check_record(message.record, sender, addr)

    def datagram_refused(self, addr: Addr, now: float) -> None:
        """Handles an ICMP "port unreachable" by checking whether the member at `addr` is still running.

        The ICMP message alone never marks a member as dead, because anybody can forge one.
        """
        self._set_time(now)
        node = self.view.by_addr.get(addr)
        if node is not None and not self.view.leaving:
            self.view.contacts[node].port_closed_at = self.view.now
            self._detector.on_failure_hint(node)

    def link_opened(self, node: int, addr: Addr, now: float) -> None:
        """Marks a member as alive, because it has authenticated on a new SSH link.

        `addr` becomes a confirmed address of the member only if the member advertises that port.
        """
        self._set_time(now)
        member = self.view.members.get(node)
        if member is not None:
            is_listening_port = any(addr[1] == port for _, port in member.record.addrs)
            self.view.contacts[node].link_response_at = now
            self._detector.mark_alive(
                node, member, now, addr if is_listening_port and member.present else None
            )
            self._notify_dead_member(member)

    def link_responded(self, node: int, now: float) -> None:
        """Marks a member as alive, because it has responded over an SSH link."""
        self._set_time(now)
        member = self.view.members.get(node)
        if member is not None:
            self.view.contacts[node].link_response_at = now
            self._detector.mark_alive(node, member, now, None)
            self._notify_dead_member(member)

    def link_closed(self, node: int, now: float) -> None:
        """Checks whether the member `node` is still running, after it has closed its SSH connection."""
        self._set_time(now)
        if not self.view.leaving:
            self._detector.on_failure_hint(node)

    def connect_result(self, node: int, incarnation: int, addr: Addr, outcome: str, now: float) -> None:
        """Handles the outcome of a TCP check that `Connect` requested: "refused", "open", or other text for no response."""
        self._set_time(now)
        if not self.view.leaving:
            self._detector.on_connect_result(node, incarnation, addr, outcome)

    def set_idle(self, is_idle: bool, now: float) -> None:
        """Turns idle mode on or off. In idle mode the engine sends pulses instead of most probes.

        The caller must then monitor the members of the last `Sentinels` effect by other means, such as TCP keepalives,
        and call `probe` if one stops responding. An agent that hangs on a healthy host is detected later than usual.
        """
        if is_idle != self.view.is_idle and not self.view.leaving:
            self._set_time(now)
            self.view.is_idle = is_idle
            logger.debug("pool %s: idle mode is %s", self.view.mesh, "on" if is_idle else "off")
            self._prober.schedule_probe_soon()

    def set_quiet(self, is_quiet: bool, now: float) -> None:
        """Makes the periodic push/pull rare, while this node has no news for its members."""
        if is_quiet != self.view.is_quiet and not self.view.leaving:
            self._set_time(now)
            self.view.is_quiet = is_quiet
            self._state_sync.schedule()

    def advance_pulse(self, within_s: float, now: float) -> None:
        """Moves the next pulse forward to now if it is due within `within_s`, which saves a separate wake-up."""
        due = self.view.timers.at("tick")
        if self.view.is_idle and due is not None and due < now + within_s:
            self.view.timers.set_sooner("tick", now)

    def probe(self, node: int, now: float) -> None:
        """Probes a member now, unless a probe of that member is already in flight."""
        self._set_time(now)
        if not self.view.leaving:
            self._prober.ensure_probe(node, -inf)

    def join(self, addrs: list[Addr], now: float) -> None:
        """Adds seed addresses, and sends join requests to them until a member responds."""
        self._set_time(now)
        self._joiner.join(addrs)

    def admit_only(self, gate: Gate) -> None:
        """Sets the membership filter. Existing members stay until `expel` removes them."""
        self.view.gate = gate

    def admits(self, node: int) -> bool:
        """Returns True if the node passes the membership filter that was set with `admit_only`."""
        return self.view.gate.admits(node)

    def expel(self, node: int, now: float) -> None:
        """Removes a member from this node's member list."""
        self._set_time(now)
        self.view.expel(node)

    def send_hello(self, node: int, now: float) -> None:
        """Sends a join request to a member that no longer seems to have this node in its member list."""
        self._set_time(now)
        member = self.view.members.get(node)
        addr = self.view.addr_of(member) if member is not None else None
        if addr is not None and not self.view.leaving:
            self._joiner.send_hello(addr)

    def greet(self, record: Record, now: float, *, over_ssh: bool) -> None:
        """Sends join requests to a missing node, to detect whether it is reachable again."""
        self._set_time(now)
        if not self.view.leaving:
            self._joiner.greet(record, over_ssh=over_ssh)

    def respond_to_ssh_hello(self, body: bytes, sender: int, addr: Addr, now: float) -> bytes:
        """Handles a join request that arrived over SSH, and returns a response with this node's record.

        If the sender was evicted as dead, the response includes a dead notice, which the sender can refute. A sender that
        isn't admitted gets an empty response.
        """
        self.receive(body, sender, addr, now)
        if not self.admits(sender):
            return b""
        parts = [wire.encode(wire.Update(self.view.local.signed))]
        tombstone = self.view.tombstones.get(sender)
        if tombstone is not None and sender not in self.view.members:
            parts.append(wire.encode(wire.DeadNotice(sender, tombstone.incarnation)))
        return wire.join(parts)

    def merge_ssh_hello_response(self, body: bytes, node: int, addr: Addr, now: float) -> None:
        """Merges the response to a join request over SSH, and starts a full state exchange with `node`.

        `node` must have authenticated at `addr`.
        """
        self.receive(body, node, addr, now)
        if node in self.view.members and not self.view.leaving:
            self.link_opened(node, addr, now)
            self.view.effects.append(fx.PushPull(node))

    def encode_goodbye(self) -> bytes:
        """Returns the encoded leave message, for sending over SSH links. Call this after `leave`."""
        return wire.join([wire.encode(wire.Goodbye(0, self.view.local.signed))])

    def update_self(self, now: float, **changes: object) -> Record:
        """Updates the given fields of this node's `Record`, and publishes the new version.

        A few members get the record directly, the others by gossip.
        """
        self._set_time(now)
        is_reserved_state = changes.get("state") in (State.DEAD, State.LEAVING)
        if is_reserved_state or {"pub", "mesh", "incarnation"} & changes.keys():
            raise LocalError(
                f"a node can't set these fields of its own record directly: {', '.join(changes)}"
            )
        view = self.view
        record = view.update_local(**changes)
        for node in view.random_members(_DIRECT_RECIPIENTS):
            view.send_to_member(node, [])
        return record

    def set_vitals(self, vitals: Vitals, now: float) -> None:
        """Sets this node's load, which is sent with each probe and in responses to load requests."""
        self._set_time(now)
        self._load_reports.set_local(vitals)

    def request_loads(self, now: float, newer_than: float = -inf) -> None:
        """Polls the members for their load metrics during the next 3 s.

        Metrics from before `newer_than` count as stale.
        """
        self._set_time(now)
        self._load_reports.request_all(newer_than)

    def set_delegate(self, delegate: Delegate) -> None:
        """Sets the object that receives gossiped application messages, and supplies them for state syncs.

        Without a delegate, received application messages (`wire.Note`) are dropped.
        """
        self.view.delegate = delegate

    def broadcast_note(self, topic: int, subject: str, body: bytes, now: float, age_s: float = 0.0) -> None:
        """Gossips an application message, such as a lease claim, to all members. `age_s` is its current age."""
        self._set_time(now)
        self.view.broadcast_note(AgingNote(topic, subject, body, now - age_s))

    def send_note(
        self, nodes: Iterable[int], topic: int, subject: str, body: bytes, now: float, age_s: float = 0.0
    ) -> None:
        """Sends an application message, such as a lease claim, directly to `nodes`, once. Skips unknown ids."""
        self._set_time(now)
        part = AgingNote(topic, subject, body, now - age_s).encode(now)
        for node in nodes:
            member = self.view.members.get(node)
            if member is not None and member.present:
                self.view.send_to_member(node, [part], dial=True)

    def leave(self, now: float) -> None:
        """Sends a leave message to every member. A `LeaveDone` effect follows, after which this node sends nothing."""
        self._set_time(now)
        view = self.view
        if view.leaving:
            return

        logger.debug("pool %s: leaving, notifying %s members", view.mesh, len(view.ring))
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
        """Returns the request body that starts a full state exchange (push/pull) with another member."""
        self._set_time(now)
        return self._state_sync.request()

    def push_pull_response(self, body: bytes, sender: int, now: float) -> bytes:
        """Returns the response to a member's push/pull request. `sender` is the member at the other end of the link."""
        self._set_time(now)
        return EMPTY_RESPONSE if self.view.leaving else self._state_sync.respond(body, sender)

    def push_pull_merge(self, body: bytes, sender: int, now: float) -> None:
        """Merges the push/pull response of `sender`, and marks `sender` as alive."""
        self._set_time(now)
        if self.view.leaving:
            return
        self._state_sync.merge(body, sender)
        member = self.view.members.get(sender)
        if member is not None:
            self._detector.mark_alive(sender, member, now, None)

    def wake(self, now: float) -> None:
        """Runs all timers that are due. It is safe to call at any time."""
        self._set_time(now)
        timers = self.view.timers
        for _ in range(_TIMERS_PER_WAKE_MAX):
            due = timers.pop(now)
            if due is None:
                return
            key, at = due
            kind, node = key if type(key) is tuple else (key, 0)
            self._timer_handlers[kind](node, at)

    def deadline(self) -> float:
        """Returns the time at which `wake` must be called next, or infinity after this node has left."""
        return self.view.timers.next()

    def drain(self) -> list[fx.Effect]:
        """Returns and clears the pending actions (effects), in the order in which the caller must execute them."""
        view = self.view
        if view.ring_changed:
            view.update_sentinels()
            if not view.ring:
                self._joiner.restart_join()
        drained = view.effects
        view.effects = []
        return drained

    # time

    def _set_time(self, now: float) -> None:
        """Advances the engine's clock, and compensates for a pause of this process.

        A timer that is overdue by more than one probe interval indicates a pause. All timers and suspicions are then
        postponed by its length, so that the pause doesn't get healthy members declared dead.
        """
        view = self.view
        gap = now - view.timers.next()
        view.now = max(now, view.now)
        if gap > self.config.probe_interval_s:
            logger.debug("pool %s: this process was paused for %.1f s, postponing timers", view.mesh, gap)
            view.counters["paused"] += 1
            view.timers.shift(gap)
            self._prober.close_all_probes()
            self._detector.shift_after_pause(gap)
            view.expire_tombstones()  # Tombstones keep ageing during a pause.

    def _make_timer_handlers(self) -> dict[str, Callable[[int, float], None]]:
        """Returns the handler of each timer by name.

        Handlers get the node id of the timer's key and the time for which the timer was set.
        """
        view = self.view
        prober = self._prober
        detector = self._detector
        return {
            "probe": prober.advance_probe,
            "gossip": lambda node, at: view.gossip(),
            "tick": lambda node, at: prober.probe_next(at),
            "pulse": lambda node, at: prober.probe_successor(),
            "first_probe": lambda node, at: prober.probe_newcomer(node),
            "relay": lambda node, at: prober.send_nack(node),
            "suspect": lambda node, at: detector.start_final_probe(node),
            "review": lambda node, at: detector.review_timeouts(),
            "examine": prober.ensure_probe,
            "udp_retry": prober.ensure_probe,
            # Only a rate limit: the member isn't rechecked while this timer is set.
            "recheck": lambda node, at: None,
            "exit": lambda node, at: detector.recheck_exited(node),
            "link_ping": lambda node, at: detector.ping_over_link(node),
            "push_pull": lambda node, at: self._state_sync.push_pull_random(),
            "redial": lambda node, at: self._joiner.reconnect_random(),
            "join": lambda node, at: self._joiner.contact_seeds(),
            "evict": lambda node, at: view.evict(node),
            "update_deadline": lambda node, at: detector.on_update_deadline(node),
            "refute": lambda node, at: self._refuter.retry_refute(),
            "loads": lambda node, at: self._load_reports.continue_requests(),
            "synced": lambda node, at: self._joiner.mark_synced(),
            "tombstones": lambda node, at: view.expire_tombstones(),
            "resend": lambda node, at: self._send_goodbyes(),
            "left": lambda node, at: self._finish_leaving(),
        }

    # callbacks of the member table

    def _on_record_updated(self, member: Member, is_new_incarnation: bool) -> None:
        if is_new_incarnation:
            self._prober.add_to_order(member.id)
        self._detector.on_record_updated(member, is_new_incarnation)

    def _on_member_removed(self, node: int) -> None:
        self._prober.forget(node)
        self._detector.forget(node)
        self._load_reports.forget(node)

    def _on_own_record(self, record: Record) -> None:
        """Refutes a received record about this node that is at least as new as the local record.

        Such a record predates the loss of this node's disk, or comes from a second process with the same key.
        """
        local = self.view.local.record
        if (record.incarnation, record.version) >= (local.incarnation, local.version):
            self._refuter.refute(record.incarnation)

    def _notify_dead_member(self, member: Member) -> None:
        """Sends a dead notice to a member that has responded although it is marked Dead.

        The member refutes the notice with a higher incarnation, which is the only way to rejoin.
        """
        addr = self.view.addr_of(member)
        if member.state is State.DEAD and addr is not None and not self.view.leaving:
            notice = wire.DeadNotice(member.id, member.record.incarnation)
            self.view.send(addr, [wire.encode(notice)])

    # message handlers

    def _on_update(self, message: wire.Update, sender: int, addr: Addr, reply: list[bytes]) -> None:
        view = self.view
        had_tombstone = sender in view.tombstones
        record = view.merge_record(message.record, sender, addr)
        if record is not None and record.id == sender and had_tombstone and sender not in view.tombstones:
            # The sender is back from the dead, so both sides may have missed updates.
            view.effects.append(fx.PushPull(sender))

    def _on_accuse(self, message: wire.Accuse, sender: int, addr: Addr, reply: list[bytes]) -> None:
        self._detector.on_accusation(message, sender, addr)
        if message.target == self.view.id and message.incarnation < self.view.local.record.incarnation:
            reply.append(wire.encode(wire.Update(self.view.local.signed)))

    def _on_dead_notice(self, message: wire.DeadNotice, sender: int, addr: Addr, reply: list[bytes]) -> None:
        if message.target != self.view.id:
            self.view.count("misdirected", sender, addr)
            return
        self._refuter.on_claim_about_local(message.incarnation, sender, addr)
        if message.incarnation < self.view.local.record.incarnation:
            reply.append(wire.encode(wire.Update(self.view.local.signed)))

    def _on_goodbye(self, message: wire.Goodbye, sender: int, addr: Addr, reply: list[bytes]) -> None:
        record = self.view.check_record(message.record, sender, addr)
        if record is None:
            return
        if record.id != sender or record.state is not State.LEAVING:
            self.view.count("forged_goodbye", sender, addr)
            return
        self.view.merge_record(message.record, sender, addr)
        reply.append(wire.encode(wire.GoodbyeAck(message.nonce)))

    def _on_want(self, message: wire.Want, sender: int, addr: Addr, reply: list[bytes]) -> None:
        self.view.send_batched(addr, self._state_sync.newest_records(message.ids))

    # goodbye

    def _send_goodbyes(self) -> None:
        view = self.view
        for nonce, addr in self._unacked_goodbyes.values():
            if addr is not None:
                view.send_batched(addr, [wire.encode(wire.Goodbye(nonce, view.local.signed))])

    def _receive_while_leaving(self, messages: Iterable[wire.AnyMessage], sender: int, addr: Addr) -> None:
        """Handles only leave messages and their acks, while this node is leaving.

        When the last hosts of a mesh shut down together, each must record that the others left, for its next start.
        """
        reply: list[bytes] = []
        for message in messages:
            if type(message) is wire.Goodbye and not self._has_left:
                self._on_goodbye(message, sender, addr, reply)
        if reply:
            self.view.send_batched(addr, reply)
        for message in messages:
            if type(message) is wire.GoodbyeAck:
                self._on_goodbye_ack(message, sender, addr, [])

    def _on_goodbye_ack(self, message: wire.GoodbyeAck, sender: int, addr: Addr, reply: list[bytes]) -> None:
        expected_nonce, _ = self._unacked_goodbyes.get(sender, (None, None))
        if message.nonce != expected_nonce:
            return
        del self._unacked_goodbyes[sender]
        self.leave_ack_count += 1
        if self.leave_ack_count >= self.config.leave_acks or not self._unacked_goodbyes:
            self._finish_leaving()

    def _finish_leaving(self) -> None:
        if not self._has_left:
            self._has_left = True
            logger.debug("pool %s: left with %s acks", self.view.mesh, self.leave_ack_count)
            self.view.timers.clear()
            self.view.effects.append(fx.LeaveDone())


_WITH_RECORD = frozenset((wire.Hello, wire.HelloAck, wire.Update))
"""Message types with which a node that is kept out can show that it has become compatible."""
_MEMBERS_ONLY = frozenset(
    (wire.Ping, wire.Ack, wire.PingRequest, wire.Nack, wire.Want, wire.Load, wire.Note, wire.GoodbyeAck)
)
"""Message types that are accepted only from members."""
