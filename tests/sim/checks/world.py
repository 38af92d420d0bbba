"""Hosts in several sites, with a clock, gossip that takes its time, lines that can be lost, and targets that can fail."""

import heapq
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from math import inf

import msgspec

from agent.checks.check_node import CheckNode, Stored
from agent.checks.check_rows import line_down
from agent.checks.check_status import Now
from agent.checks.outage_events import OutageEvent
from agent.checks.outbox import Outbox, Update
from agent.checks.own_commands import Outcome
from agent.checks.probers import Host, Target
from agent.protocol.lists.checks import ListedCheck
from agent.protocol.lists.listing import Query
from agent.protocol.ops.probe_result import ProbeResult
from agent.spec.check_rules import timeout_ms
from agent.spec.spec_file import CheckSpec
from discovery.identity import id_text
from discovery.nat import is_public

EPOCH_MS = 1_800_000_000_000
STEP_S = 0.5
LOOPBACK = "127.0.0.1"
NOTICED_S = 6.0
"""Time that gossip takes to find that a host is gone."""


@dataclass
class Machine:
    id: int
    name: str
    address: str
    names: dict[str, str] = field(default_factory=dict)
    """Its /etc/hosts."""
    node: CheckNode | None = None
    incarnation: int = 0
    disk: bytes = b"\x80"
    next_s: float = 0.0
    heard_s: dict[str, float] = field(default_factory=dict)
    seen: tuple[tuple[bool, int], ...] = ()
    is_read_only: bool = False
    is_workstation: bool = False

    @property
    def key(self) -> str:
        return id_text(self.id)

    @property
    def site(self) -> str:
        return site_of(self.address)


def site_of(address: str) -> str:
    return address.rpartition(".")[0]


class World:
    """`addresses`: those of the hosts by name. Hosts in one /24 share a site, and its line."""

    def __init__(self, addresses: dict[str, str], checks: Iterable[CheckSpec], seed: int = 0) -> None:
        self.rng = random.Random(seed)
        self.now_s = 1000.0
        self.checks = list(checks)
        self.machines = {
            name: Machine(self.rng.getrandbits(63), name, addr) for name, addr in addresses.items()
        }
        self.dns: dict[str, str] = {}
        self.statuses: dict[str, int | None] = {}
        """HTTP status of each address that doesn't answer 200; None if it is silent. A host's name is its loopback."""
        self.outcomes: dict[str, Outcome] = {}
        """The outcome of commands on each host where they don't succeed."""
        self.lost_lines: set[str] = set()
        self.has_proxies = False
        """True if a proxy answers 502 to every request while its line is lost."""
        self.split_off: set[str] = set()
        """Hosts that reach outside targets, but not the other hosts and their services."""
        self.loss = 0.0
        self.probed: set[tuple[str, str]] = set()
        """Names of host and check of all probes."""
        self.check_events: list[OutageEvent] = []
        self.skipped_ms = 0
        """Time by which the wall clock has jumped ahead."""
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = count()

    @property
    def now(self) -> Now:
        return Now(self.now_s, EPOCH_MS + self.skipped_ms + round(self.now_s * 1000))

    def now_of(self, machine: Machine) -> Now:
        return self.now

    def start(self, *names: str) -> None:
        for machine in (self.machines[name] for name in names or self.machines):
            now = self.now_of(machine)
            machine.node, machine.seen = CheckNode(machine.key, now.ms), ()
            machine.incarnation += 1
            machine.node.restore(msgspec.msgpack.decode(machine.disk, type=Stored), now)
            machine.node.set_checks(self.checks, now)

    def apply(self, *checks: CheckSpec) -> None:
        self.checks = list(checks)
        for machine in self.running():
            assert machine.node is not None
            machine.node.set_checks(checks, self.now_of(machine))
            machine.next_s = 0.0

    def kill(self, name: str) -> None:
        """Ends an agent. Its disk has what an agent writes when a state changes."""
        machine = self.machines[name]
        assert machine.node is not None
        machine.disk = msgspec.msgpack.encode(machine.node.stored(whole=True, now=self.now_of(machine)))
        machine.node = None

    def run(self, seconds: float, each_step: Callable[[], object] = lambda: None) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.now_s += STEP_S
            while self._events and self._events[0][0] <= self.now_s:
                heapq.heappop(self._events)[2]()
            for machine in self.running():
                self._gossip(machine)
                self._turn(machine)
            each_step()

    def running(self) -> list[Machine]:
        return [machine for machine in self.machines.values() if machine.node is not None]

    def aggregators(self) -> list[Machine]:
        return [machine for machine in self.running() if machine.node and machine.node.is_aggregator]

    def rows(self, aggregator: Machine | None = None, query: Query | None = None) -> dict[str, ListedCheck]:
        aggregator = aggregator or self.aggregators()[0]
        assert aggregator.node is not None
        for other in self.running():
            if other.key in aggregator.node.outages.unconfirmed_hosts() and self._reaches(aggregator, other):
                aggregator.node.outages.record_response(other.key, self.now_s)
        return {row.name: row for row in aggregator.node.rows(query or Query(), self.now_of(aggregator))}

    def cut_off_hosts(self, aggregator: Machine | None = None) -> list[str]:
        """Returns the hosts whose line an aggregator reports as down."""
        node = (aggregator or self.aggregators()[0]).node
        found = node and line_down(node.aggregator)
        return [host.node for host in found.hosts] if found else []

    # --- the network

    def _has_route(self, machine: Machine, address: str) -> bool:
        return site_of(address) == machine.site or self.lost_lines.isdisjoint(
            (machine.site, site_of(address))
        )

    def _is_same_side(self, one: Machine, other: Machine) -> bool:
        return (one.name in self.split_off) == (other.name in self.split_off)

    def _reaches(self, one: Machine, other: Machine) -> bool:
        return (
            other.node is not None and self._is_same_side(one, other) and self._has_route(one, other.address)
        )

    def _resolve(self, machine: Machine, name: str) -> str | None:
        return machine.names.get(name) or (None if machine.site in self.lost_lines else self.dns.get(name))

    def _gossip(self, me: Machine) -> None:
        for other in self.running():
            if self._reaches(me, other):
                me.heard_s[other.name] = self.now_s
        seen = tuple(
            (self.now_s - me.heard_s.get(name, -inf) < NOTICED_S, other.incarnation)
            for name, other in self.machines.items()
        )
        if seen != me.seen and me.node is not None:
            me.seen, me.next_s = seen, 0.0
            hosts = [
                Host(
                    id=each.id,
                    name=each.name,
                    addresses=(each.address,),
                    present=present,
                    is_read_only=each.is_read_only,
                    workstation=each.is_workstation,
                    incarnation=incarnation,
                )
                for each, (present, incarnation) in zip(self.machines.values(), seen, strict=True)
                if incarnation
            ]
            me.node.set_hosts(hosts, self.now_of(me))

    def _later(self, machine: Machine, delay_s: float, action: Callable[[], None]) -> None:
        """Has something happen in the agent that runs now, unless that has ended by then."""
        node = machine.node

        def happen() -> None:
            if machine.node is node:
                machine.next_s = 0.0
                action()

        heapq.heappush(self._events, (self.now_s + delay_s, next(self._order), happen))

    def _turn(self, me: Machine) -> None:
        if (node := me.node) is None or self.now_s < me.next_s:
            return
        work = node.turn(self.now_of(me))
        me.next_s = work.next_s
        self.check_events += work.events
        for target in work.probes:
            self.probed.add((me.name, target.check.name))
            result = self._probe(me, target)
            self._later(me, result.took_ms / 1000, partial(self._finish, node, target, result))
        for check in work.commands:
            self.probed.add((me.name, check.name))
            outcome = self.outcomes.get(me.name, Outcome("up", "OK"))
            self._later(me, 0.0, partial(node.finish_command, check, outcome, self.now_s))
        if work.names is not None:
            found = {name: tuple(filter(None, [self._resolve(me, name)])) for name in work.names}
            self._later(me, 0.0, lambda: node.finish_lookup([f"{me.address}/24"], found, self.now_of(me)))
        if work.witness:
            answers = any(
                is_public(m.address) and m is not me and self._reaches(me, m) for m in self.running()
            )
            self._later(me, 0.0 if answers else 2.0, lambda: node.own.finish_witness(answers, self.now_s))
        for key, outbox, update in work.messages:
            self._send(me, next(m for m in self.machines.values() if m.key == key), outbox, update)

    def _finish(self, node: CheckNode, target: Target, result: ProbeResult) -> None:
        node.own.finish(target, result, self.now_s)

    def _probe(self, me: Machine, target: Target) -> ProbeResult:
        address = self._resolve(me, target.host) if target.is_name else target.host
        if address is None:
            return ProbeResult(result="no_name", detail="no such name", took_ms=1)
        if self.has_proxies and me.site in self.lost_lines and is_public(address):
            return ProbeResult(result="http", detail="502", status=502, address=address, took_ms=1)
        status = self.statuses.get(me.name if address == LOOPBACK else address, 200)
        owners = (each for each in self.machines.values() if each.address == address)
        if (
            status is None
            or not all(self._is_same_side(me, owner) for owner in owners)
            or not (address == LOOPBACK or self._has_route(me, address))
            or not (address == LOOPBACK or is_public(address) or site_of(address) == me.site)
        ):
            return ProbeResult(
                result="timeout",
                no_connection=True,
                detail="no answer",
                address=address,
                took_ms=timeout_ms(target.check),
            )
        result = "open" if status == 200 else "http"
        return ProbeResult(result=result, detail=str(status), status=status, address=address, took_ms=20)

    def _send(self, me: Machine, to: Machine, outbox: Outbox, update: Update) -> None:
        arrives = self._reaches(me, to) and self.rng.random() >= self.loss
        if arrives and (node := to.node) is not None:
            copy = msgspec.msgpack.decode(msgspec.msgpack.encode(update), type=Update)
            for delay_s in (0.0, 3.0)[: 1 + (self.rng.random() < self.loss)]:  # a request may come twice
                self._later(to, delay_s, lambda: node.receive(me.key, copy, self.now_of(to)))
        self._later(me, 0.0 if arrives else 1.0, lambda: outbox.sent(arrives, self.now_s))
