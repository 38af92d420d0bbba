"""Hosts, lines and receivers on virtual time, around the code with which an agent decides on messages.

`World` knows what is true. Each `Agent` sees only what gossip would have told it by then, and does with `AlertTracker`,
`Delivery` and the election what `AlertLoop` does.
"""

import heapq
import math
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, NamedTuple

import msgspec

from agent.alerts.collect.event_rows import failures_for_alerts
from agent.alerts.collect.gossip_peers import BOOT_S
from agent.alerts.deliver.delivery import Delivery
from agent.alerts.deliver.queues import Message
from agent.alerts.election.notifier_election import Candidate, Capabilities, rank_notifiers
from agent.alerts.group.inhibitor import LocalNode
from agent.alerts.records.alert_record import Alert, KnownAlerts
from agent.alerts.records.moment import Now
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.receivers import Receiver
from agent.alerts.track.tracker import AlertTracker
from agent.chain.admin.admin_state import Planned
from agent.chain.admin.planned_mutes import mute_left_ms
from agent.chain.hlc import Position
from agent.spec.alert_rules import AlertRule
from agent.views.lists.daemons import DaemonRow
from agent.views.lists.failures import FailureRow
from discovery.identity import id_text

START_MS = 1_750_000_000_000
POLL_S, LIVELY_S, IDLE_S = 5.0, 40.0, 100.0
"""An agent looks every 5 s. To save time, this one looks within 5 s of any news, and less and less often after it."""
SHORTEST_TURN_S = 1.0
SETTLE_S, BACK_WITHIN_S, DEAD_SHOWN_S = 4.0, 180.0, 60.0
REDIAL_S = 30.0
CONNECT_S = 10.0
SPEC_EVERY_S = 400.0


@dataclass(eq=False)
class Host:
    """Holds the truth about one machine. It has one daemon, `web`."""

    id: int
    site: int
    is_workstation: bool = False
    slowness: float = 1.0
    """Factor by which its verdicts take longer, as on a busy machine."""
    has_cable: bool = True
    end: str = ""
    """Evidence that others will find for its absence; empty while its agent runs."""
    is_drained: bool = False
    is_crashing: bool = False
    disk: float = 0.5
    started_s: float = -1000.0
    boots: list[tuple[float, bool]] = field(default_factory=list)
    """Time of each unplanned boot, and whether no other host was up then."""
    records: set[int] = field(default_factory=set)
    """The alert records on its disk."""
    agent: Agent | None = None

    @property
    def name(self) -> str:
        return f"n{self.id}"


class Arrival(NamedTuple):
    """Describes one notice that a receiver has got."""

    at_s: float
    receiver: str
    alert: Alert
    word: str
    sender: Agent


class World:
    """Has two sites. `only_here`: the one machine that has the contacts, if not all have."""

    def __init__(
        self, rng: random.Random, hosts: list[Host], rules: list[AlertRule], only_here: Host | None = None
    ) -> None:
        self.rng, self.hosts, self.rules, self.only_here = rng, hosts, rules, only_here
        self.now_s = self.changed_s = 0.0
        self.sites_without_line: set[int] = set()
        self.is_split = False
        """True while the sites can't reach each other, but can reach the receivers."""
        self.planned: dict[int, dict[str, Planned]] = {}
        """The operators' drains, by host. A drain that isn't listed mutes its host for as long as it lasts."""
        self.rejects = False
        """True if a firewall rejects connections across a cut, so that the hosts beyond it seem to have exited."""
        self.failing: dict[str, SendFailure] = {}
        self.arrivals: list[Arrival] = []
        self.requests: list[tuple[float, str, Agent, SendFailure | None]] = []
        self.records: list[tuple[Position, dict[str, Any]]] = []
        self.capabilities = Capabilities(rules)
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._order = count()
        for host in hosts:
            host.agent = self.new_agent(host, is_settled=True)
        self.changed()

    @property
    def now(self) -> Now:
        return Now(self.now_s, START_MS + round(self.now_s * 1000))

    def new_agent(self, host: Host, *, is_settled: bool = False) -> Agent:
        return Agent(self, host, is_settled=is_settled)

    def later(self, delay_s: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._timers, (self.now_s + delay_s, next(self._order), action))

    def run(self, seconds: float) -> None:
        until_s = self.now_s + seconds
        while self._timers and self._timers[0][0] <= until_s:
            self.now_s, _, action = heapq.heappop(self._timers)
            action()
        self.now_s = until_s

    def apply_specs_at_random(self, rng: random.Random) -> None:
        """From now on, applies a spec every few minutes that changes only a rule which never fires."""

        def apply() -> None:
            unrelated = AlertRule(name="unrelated", when=f"fleet name=absent-{rng.randrange(1000)}")
            for agent in self.agents():
                self.later(rng.uniform(0, 1), partial(agent.apply_rules, [*self.rules, unrelated]))
            self.apply_specs_at_random(rng)

        self.later(rng.expovariate(1 / SPEC_EVERY_S), apply)

    def is_online(self, host: Host) -> bool:
        """Returns True if a host can reach the receivers."""
        return host.has_cable and host.site not in self.sites_without_line

    def has_path(self, one: Host, other: Host) -> bool:
        if one.site == other.site:
            return one is other or (one.has_cable and other.has_cable)
        return self.is_online(one) and self.is_online(other) and not self.is_split

    def reaches(self, one: Host, other: Host) -> bool:
        return not one.end and not other.end and self.has_path(one, other)

    def agents(self) -> list[Agent]:
        return [host.agent for host in self.hosts if host.agent is not None]

    def changed(self) -> None:
        """Lets the agents find out, each in its own time, what has changed."""
        self.changed_s = self.now_s
        for host in self.hosts:
            if host.end:
                host.agent = None
            elif host.agent is None:
                host.started_s, host.agent = self.now_s, self.new_agent(host)
        for agent in self.agents():
            agent.notice_changes()

    def meet(self, one: Host) -> None:
        """Lets all agents find each other that one host can reach."""
        if met := [host.agent for host in self.hosts if host.agent is not None and self.reaches(one, host)]:
            for agent in met:
                agent.welcome([each.host for each in met])
            self.later(self.rng.uniform(0.05, 0.8), met[0].replicate)

    def candidate(self, host: Host) -> Candidate | None:
        able = set(self.capabilities.needs) if self.only_here in (None, host) else {""}
        if host.is_workstation:
            others = (self.candidate(each) for each in self.hosts if not each.is_workstation)
            tells = [self.capabilities.pack(0, each.capabilities) for each in others if each is not None]
            able = self.capabilities.missing_on_hosts(able, tells, ())
        start_ms = START_MS + round(host.started_s * 1000)
        tells_own = self.capabilities.pack(start_ms, able, is_host=not host.is_workstation)
        return self.capabilities.parse(host.id, "compute", tells_own)

    def receivers_for(self, rule: AlertRule) -> Iterator[Receiver]:
        return (Receiver(name, f"json://127.0.0.1/{name}") for name in rule.to)


class Agent:
    """Stands for one process on a host, and implements `Peers` for it."""

    def __init__(self, world: World, host: Host, *, is_settled: bool = False) -> None:
        self.world, self.host = world, host
        self.born_s = -BACK_WITHIN_S if is_settled else world.now_s
        self.me = world.candidate(host)
        self.present: dict[int, Agent | None] = dict.fromkeys(
            (each.id for each in world.hosts) if is_settled else [host.id]
        )
        self.verdicts: dict[int, tuple[float, str]] = {}
        """Time and evidence of the verdict on each missing node. One that is in neither hasn't been met since the start."""
        self.unmet = {each.id for each in world.hosts} - self.present.keys()
        self.heard_s: dict[int, float] = {}
        self.candidates = {each.id: world.candidate(each) for each in world.hosts}
        self.starts = {each.id: each.started_s for each in world.hosts}
        self.rows: dict[int, dict[str, Any]] = {}
        self.known = KnownAlerts()
        self.applied: set[int] = set()
        self.tracker: AlertTracker | None = None
        self.leads: set[str] | None = None
        self.led: set[str] = set()
        self.turn_s = math.inf
        self.poll_s = self.news_s = 0.0
        self.polled: object = None

    @property
    def is_running(self) -> bool:
        return self.host.agent is self

    @property
    def now(self) -> Now:
        return self.world.now

    # --- gossip

    def notice_changes(self) -> None:
        world, rng = self.world, self.world.rng
        for other in world.hosts:
            if other.id in self.present and not world.reaches(self.host, other):
                if self.heard_s.setdefault(other.id, world.now_s) == world.now_s:
                    is_plain = other.end in ("exited", "left") and world.has_path(self.host, other)
                    delay_s = 0.1 if is_plain else rng.uniform(4, 7) * rng.uniform(1, self.host.slowness)
                    is_rejected = world.rejects and not world.has_path(self.host, other)
                    evidence = "exited" if is_rejected else "silent"
                    self._suspect(other, delay_s, other.end if is_plain else evidence)
            elif other.id in self.present and self.starts[other.id] == other.started_s:
                self.heard_s.pop(other.id, None)
            elif world.reaches(self.host, other):
                is_new = world.now_s in (other.started_s, self.host.started_s)
                world.later(rng.uniform(0.2, 2 if is_new else REDIAL_S), lambda: world.meet(self.host))
        self.wake(rng.uniform(0.05, 1))
        world.later(0.5, self.replicate)

    def _suspect(self, other: Host, delay_s: float, evidence: str) -> None:
        since_s = self.world.now_s

        def judge() -> None:
            if self.is_running and self.heard_s.get(other.id) == since_s and other.id in self.present:
                del self.present[other.id]
                self.verdicts[other.id], self.leads = (self.world.now_s, evidence), None
                self.wake()

        self.world.later(delay_s, judge)

    def welcome(self, hosts: list[Host]) -> None:
        for host in hosts:
            if host.id not in self.present or self.starts[host.id] != host.started_s:
                self.present[host.id], self.starts[host.id], self.leads = None, host.started_s, None
                self.candidates[host.id] = self.world.candidate(host)
                self.verdicts.pop(host.id, None)
                self.unmet.discard(host.id)
                self.heard_s.pop(host.id, None)
                self.wake()

    def _linked(self) -> list[Host]:
        return [each for each in self.world.hosts if each.id in self.present and each.id not in self.heard_s]

    def is_present(self, node_id: str) -> bool:
        return int(node_id, 16) in self.present

    def responded_at(self, node_id: str) -> float:
        return self.heard_s.get(int(node_id, 16), math.inf)

    def last_loss_at(self) -> float:
        shown = (at_s for at_s, _ in self.verdicts.values() if self.world.now_s - at_s < DEAD_SHOWN_S)
        return max(shown, default=0.0)

    def started_ms(self, node_id: str) -> int | None:
        return START_MS + round(self.starts[int(node_id, 16)] * 1000)

    def has_seen(self, node_id: str) -> bool:
        return int(node_id, 16) not in self.unmet

    def have_all_booted(self) -> bool:
        return all(self.starts[node] > self.born_s - BOOT_S for node in self.present)

    def greet(self, node_ids: frozenset[str] | set[str]) -> bool:
        """Returns True if one of these missing nodes answers."""
        world = self.world
        if found := any(id_text(h.id) in node_ids and world.reaches(self.host, h) for h in world.hosts):
            world.meet(self.host)
        return found

    def _row(self, host: Host) -> dict[str, Any]:
        """Returns the row of a node. That of one which doesn't answer stays as it was, until the verdict."""
        if host.id in self.present and host.id in self.heard_s and host.id in self.rows:
            return self.rows[host.id]
        row: dict[str, Any] = {"id": id_text(host.id), "name": host.name, "mesh": "alpha", "kind": "compute"}
        row["workstation"] = host.is_workstation
        if host.id in self.present:
            state = "draining" if host.is_drained else "degraded" if host.is_crashing else "alive"
            reason = "daemon web crash-looping" if state == "degraded" else None
            return row | {"state": state, "reason": reason, "disk": host.disk}
        at_s, evidence = self.verdicts.get(host.id, (self.born_s, ""))
        age_s = self.world.now_s - at_s
        is_dead = not host.is_workstation and (evidence in ("silent", "exited") or age_s >= BACK_WITHIN_S)
        return row | {
            "state": "dead" if is_dead else "leaving",
            "away": not evidence or age_s >= DEAD_SHOWN_S,
            "evidence": {"kind": evidence or "silent", "by": [], "text": "no answer"},
        }

    def _read_fleet(self, tracker: AlertTracker) -> None:
        now, changed = self.now, []
        listed = self._listed_hosts()
        for host in listed:
            row = self._row(host)
            if row != self.rows.get(host.id) or tracker.wants_every_row:
                self.rows[host.id] = row
                at_s = now.s if host.id in self.present else self.verdicts.get(host.id, (self.born_s,))[0]
                seen_s = min(at_s, self.heard_s.get(host.id, at_s))
                changed.append(
                    row | {"since_ms": (now.s - at_s) * 1000, "last_seen_ms": (now.s - seen_s) * 1000}
                )
        drained = (node for node, row in self.rows.items() if row["state"] == "draining")
        work = self.world.planned
        planned = {id_text(node) for node in drained if mute_left_ms(work.get(node, {}), now.ms) != 0}
        gone = [id_text(host.id) for host in self.world.hosts if host not in listed]
        tracker.put_fleet(changed, gone, planned, now)

    def _listed_hosts(self) -> list[Host]:
        """Returns the hosts that haven't been forgotten."""
        return self.world.hosts

    def _poll(self, tracker: AlertTracker) -> None:
        now, daemons, boots = self.now, list[dict[str, Any]](), list[dict[str, Any]]()
        answering = self._linked()
        for host in self.world.hosts:
            about = {"node": host.name, "node_id": id_text(host.id), "mesh": "alpha"}
            if host in answering:
                state = "stopped" if host.is_drained else "crash_looping" if host.is_crashing else "running"
                daemons.append(
                    {"name": "web", "state": state, "intent": "stop" if host.is_drained else "run", **about}
                )
                boots += [
                    {
                        "source": "boot",
                        "age_ms": round((now.s - at_s) * 1000),
                        "first_up": is_first,
                        "down_ms": 1,
                    }
                    | {"at_ms": START_MS + round(at_s * 1000), "reason": "started again", **about}
                    for at_s, is_first in host.boots
                ]
            elif self.rows[host.id]["state"] == "dead":
                daemons.append({"name": "web", "state": None, "last_state": "running", **about})
        silent = {host.name for host in self.world.hosts if host.id in self.present and host not in answering}
        if (news := (daemons, silent, len(self.applied))) != self.polled:
            self.polled = news
            tracker.put_rows(
                tracker.views["daemons"], [DaemonRow(row, now.s) for row in daemons], silent, now
            )
        if boots:
            everybody_here = len(answering) == len(self.world.hosts)
            rows = [FailureRow(row, now.s) for row in boots]
            rows = failures_for_alerts(rows, now.s, everybody_here=everybody_here)
            tracker.put_rows(tracker.views["failures"], rows, silent, now)

    # --- the chain

    def commit(self, alerts: list[Alert]) -> None:
        if alerts:
            world, number = self.world, len(self.world.records)
            body = {"alerts": [msgspec.to_builtins(alert) for alert in alerts]}
            world.records.append((Position(world.now.ms, number, self.host.id, number), body))
            self.host.records.add(number)
            self.replicate()
            self._read_chain()

    def replicate(self) -> None:
        linked = self._linked() if self.is_running else []
        everything = set[int]().union(*(host.records for host in linked))
        for host in linked:
            if host.agent is not None and len(host.records) < len(everything):
                host.records |= everything
                host.agent.wake(SHORTEST_TURN_S)

    def _read_chain(self) -> None:
        for number in sorted(self.host.records - self.applied):
            self.known.apply(*self.world.records[number])
            self.applied.add(number)

    # --- the loop

    def wake(self, delay_s: float = 0.02) -> None:
        if (at_s := self.world.now_s + delay_s) < self.turn_s:
            self.turn_s = at_s
            self.world.later(delay_s, lambda: self.turn_s == at_s and self.is_running and self._turn())

    def apply_rules(self, rules: list[AlertRule]) -> None:
        """Loads new rules. As in an agent, the pipeline runs once before the next poll has finished."""
        if self.tracker is not None:
            self.tracker.set_rules(rules, self.now)
            self.polled = None
            self.news_s = self.now.s
            self.poll_s = self.now.s + SHORTEST_TURN_S
            self.wake()

    def _elect(self) -> set[str]:
        """Starts or stops the tracker, and returns the rules for which this node is the notifier."""
        world, host = self.world, self.host
        candidates = [each for node in self.present if (each := self.candidates[node]) is not None]
        ranked = {name: rank_notifiers(way, candidates) for name, way in world.capabilities.by_alert.items()}
        if not any(host.id in nodes for nodes in ranked.values()):
            self.tracker = None
        elif self.tracker is None:
            local_node = LocalNode(
                "alpha", host.id, host.name, not host.is_workstation, self.born_s + BACK_WITHIN_S
            )
            self.tracker = AlertTracker(local_node, self.known, self, {})
            self.polled = None
            self.tracker.set_rules(world.rules, self.now)
            self.delivery, self.poll_s = Delivery(self.tracker, world.receivers_for, host.name), 0.0
        return {name for name, nodes in ranked.items() if nodes[:1] == [host.id]}

    def _turn(self) -> None:
        world, now = self.world, self.now
        self.turn_s = math.inf
        if now.s < self.born_s + SETTLE_S:
            self.wake(SHORTEST_TURN_S)
            return
        if self.leads is None:
            self.leads, self.news_s = self._elect(), now.s
        leads = self.leads
        if (tracker := self.tracker) is None:
            return
        self._read_chain()
        self._read_fleet(tracker)
        if self.poll_s <= now.s:
            self._poll(tracker)
            self.poll_s = now.s + POLL_S
        self.news_s = max(self.news_s, world.changed_s)
        next_s = self.poll_s if self.news_s > self.poll_s - POLL_S else now.s + IDLE_S
        if leads and (now.s - self.news_s < LIVELY_S or any(host.is_drained for host in world.hosts)):
            next_s = min(next_s, now.s + 3 * POLL_S)
        if leads:
            next_s = min(next_s, self._notify(tracker, leads))
        self.led = leads
        self.wake(max(SHORTEST_TURN_S, next_s - now.s))

    def _notify(self, tracker: AlertTracker, leads: set[str]) -> float:
        now = self.now
        if leads - self.led:
            self.replicate()
            self._read_chain()
            self._read_fleet(tracker)
            tracker.timers.next_s = 0.0
        self.commit(tracker.due_changes(leads, now))
        plan = self.delivery.plan(leads, now)
        self.commit(plan.changed)
        for message in plan.messages:
            self._connect(self.delivery, message, now.s)
        missing, greet_s = tracker.nodes_to_probe(leads, now)
        self.greet(missing)
        return min(tracker.next_s(now), self.delivery.next_s, greet_s, now.s + (1 if missing else math.inf))

    def _connect(self, delivery: Delivery, message: Message, began_s: float) -> None:
        """Does what `dispatch` does. A connection that was begun without a line succeeds if that comes back in time."""
        world, name = self.world, message.receiver.name
        waited_s = world.now_s - began_s
        if not self.is_running or delivery is not self.delivery:
            return
        if message.receiver.problem:
            self.commit(delivery.failed(message, SendFailure(message.receiver.problem), self.now))
        elif not world.is_online(self.host):
            if waited_s < CONNECT_S:
                world.later(CONNECT_S / 2, lambda: self._connect(delivery, message, began_s))
                return
            self.commit(delivery.failed(message, SendFailure("no route", unreached=True), self.now))
        elif self.greet(message.missed_nodes):
            delivery.withdrawn(message, self.now)
        elif failure := world.failing.get(name):
            world.requests.append((world.now_s, name, self, failure))
            self.commit(delivery.failed(message, failure, self.now))
        else:
            world.requests.append((world.now_s, name, self, None))
            is_digest = len(message.notices) > 1 or message.is_summary
            is_read_by_person = is_digest or not message.receiver.is_for_programs
            for alert, word, *_ in (*message.notices, *message.superseded):
                world.arrivals.append(Arrival(world.now_s, name, alert, word, self))
                # The text of a late notification also says that the alert has resolved.
                if is_read_by_person and word == "firing" and not alert.is_firing and not alert.is_event:
                    world.arrivals.append(Arrival(world.now_s, name, alert, "over", self))
            world.later(world.rng.uniform(0.01, 0.5), lambda: self._accepted(delivery, message))
            return
        self.wake()

    def _accepted(self, delivery: Delivery, message: Message) -> None:
        if self.is_running:
            self.commit(delivery.accepted(message, self.now))
            self.wake()
