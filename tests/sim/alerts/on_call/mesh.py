"""Runs the agents' election, tracker and delivery on a `Scene`. Hosts apply a new spec, and senders poll, with a delay."""

import heapq
import math
import random
from collections.abc import Iterable, Iterator
from functools import partial
from typing import Any

from agent.alerts.collect.event_rows import failures_for_alerts
from agent.alerts.election.notifier_election import Capabilities
from agent.alerts.records.moment import Now
from agent.alerts.route.receivers import PROGRAM, Receiver
from agent.alerts.track.tracker import AlertTracker
from agent.chain.admin.admin_state import AdminState
from agent.spec.alert_rules import AlertRule, is_url
from agent.spec.builtin_alerts import routed_rules
from agent.spec.spec_file import FleetSpec
from agent.views.registry import VIEWS
from discovery.identity import id_text
from tests.sim.alerts.on_call.manual import BUILTIN, CUSTOM, kind_of
from tests.sim.alerts.on_call.scene import (
    CHECK_NAMES,
    FAILED,
    NAMES,
    OUTSIDE,
    TARGETS,
    TICK_S,
    Scene,
    Spec,
    Subject,
    check_entry,
)
from tests.sim.alerts.world import POLL_S, SETTLE_S, SHORTEST_TURN_S, Agent, Host, World

VIEW_OF_KIND = {
    "unit": "daemons",
    "disk": "disks",
    "check": "checks",
    "drive": "hardware",
    "gap": "unwatched",
    "boot": "failures",
    "oom": "failures",
    "loss": "defects",
    "key": "defects",
}
INCIDENT_SERVICE = "pager"
"""The contact that takes no digests."""
READ_ONLY_SENDER = 1
"""The host that can't run an alert's program, so that rules with `run` may have another sender than the rest."""
SPEC_LAG_S = 8.0
"""Longest time until a host's rows reflect a new spec."""
STANDBY_POLL_S = 30.0
LIVELY_S = 240.0
GIB = 1 << 30


class OnCallWorld(World):
    def __init__(self, rng: random.Random, scene: Scene) -> None:
        self.scene = scene
        self.admin = AdminState()
        self.fleet_spec = FleetSpec()
        self.spec_on_hosts: Spec = {}
        self.stirred_s = 0.0
        self._states: dict[object, tuple[object, float]] = {}
        super().__init__(rng, [Host(number, site=0) for number in range(1, 6)], [])

    @property
    def now(self) -> Now:
        return Now(self.now_s, self.scene.start_ms + round(self.now_s * 1000))

    def new_agent(self, host, *, is_settled=False):
        return OnCallAgent(self, host, is_settled=is_settled)

    def senders(self) -> list[OnCallAgent]:
        return [agent for agent in self.agents() if agent.host.id not in TARGETS]

    def candidate(self, host):
        if host.id in TARGETS:
            return None
        stored = self.scene.contacts.keys()
        able = {key for key, needs in self.capabilities.needs.items() if stored >= set(needs.contacts)}
        if host.id == READ_ONLY_SENDER:
            able = {key for key in able if not self.capabilities.needs[key].program}
        start_ms = self.scene.start_ms + round(host.started_s * 1000)
        return self.capabilities.parse(host.id, "compute", self.capabilities.pack(start_ms, able))

    def receivers_for(self, rule: AlertRule) -> Iterator[Receiver]:
        for name in rule.to:
            if is_url(name):
                yield Receiver(name, name)
            elif name not in self.scene.contacts:
                yield Receiver(name, problem="not known")
            else:
                scheme = "pagerduty" if name == INCIDENT_SERVICE else "ntfy"
                yield Receiver(name, f"{scheme}://127.0.0.1/{name}", contact=name)
        if rule.run:
            yield Receiver(PROGRAM, program=tuple(rule.run))

    def configure(self) -> None:
        """Makes the agents load the scene's spec and contacts."""
        contacts = self.scene.contacts
        builtin = {name: 0 for name, takes_builtin in contacts.items() if takes_builtin}
        rules = routed_rules(self.fleet_spec, builtin, contacts)
        # Evaluating the rules that can't fire would take most of the time.
        self.rules = [
            rule for rule in rules if rule.name in (*BUILTIN, *CUSTOM) and self._may_fire(rule.name)
        ]
        self.capabilities = Capabilities(self.rules)
        for agent in self.senders():
            agent.reconfigure()
        self.later(self.rng.uniform(0, SPEC_LAG_S), partial(self._apply_on_hosts, self.scene.spec))

    def _may_fire(self, rule_name: str) -> bool:
        return rule_name == "host down" or self.scene.is_affected(kind_of(rule_name))

    def _apply_on_hosts(self, spec: Spec) -> None:
        self.spec_on_hosts = spec
        self.stir(VIEW_OF_KIND)

    def stir(self, kinds: Iterable[str] = (), later_s: Iterable[float] = ()) -> None:
        """Makes the senders poll the rows of these kinds. They skip the polls that can't bring news, which saves time."""
        self.stirred_s = self.now_s
        views = frozenset(VIEW_OF_KIND[kind] for kind in kinds if kind in VIEW_OF_KIND)
        for host in CHECK_NAMES if "checks" in views else ():
            _check_rows(self, self.scene.subject("check", host))  # A state ages even if no rule reads it.
        first_s = self.rng.uniform(0, POLL_S)
        for agent in self.senders():
            delays_s = (
                (first_s, first_s + POLL_S + 1) if agent.leads else (self.rng.uniform(0, STANDBY_POLL_S),)
            )
            for delay_s in (*delays_s, *later_s):
                agent.poll_at(self.now_s + delay_s, views)

    def age_ms(self, subject: object, state: object) -> int:
        """Returns the time for which a subject has been in this state, as its host counts it."""
        if subject not in self._states or self._states[subject][0] != state:
            self._states[subject] = state, self.scene.tick * TICK_S
        return round((self.now_s - self._states[subject][1]) * 1000)


class OnCallAgent(Agent):
    world: OnCallWorld

    def __init__(self, world, host, *, is_settled=False):
        super().__init__(world, host, is_settled=is_settled)
        self._polls: list[tuple[float, tuple[str, ...]]] = []
        self._former: dict[str, AlertRule] = {}

    def reconfigure(self) -> None:
        """Does what `AlertManager._update_rules` does."""
        world, tracker = self.world, self.tracker
        self.candidates = {host.id: world.candidate(host) for host in world.hosts}
        if tracker is not None:
            self._former |= {name: rule for name, rule in tracker.rules.items() if name in self.led}
            tracker.set_rules(world.rules, self.now)
            tracker.set_spec(world.fleet_spec, self.now)
            self.poll_at(self.now.s + SHORTEST_TURN_S, VIEW_OF_KIND.values())
        self.leads = None
        self.wake()

    def poll_at(self, at_s: float, views: Iterable[str]) -> None:
        heapq.heappush(self._polls, (at_s, tuple(sorted(views))))
        self.wake(max(0.02, at_s - self.now.s))

    def _row(self, host: Host) -> dict[str, Any]:
        machine = self.world.scene.machines.get(host.id)
        row = super()._row(host) | {"tags": {"role": machine.role if machine else "sender"}}
        if machine is not None and machine.may_stay_off and row["state"] == "dead":
            row["state"] = "leaving"
        return row

    def _turn(self) -> None:
        now = self.now
        self.turn_s = math.inf
        if self.host.id in TARGETS:
            return
        if now.s < self.born_s + SETTLE_S:
            self.wake(SETTLE_S)
            return
        views = self._due_polls()
        if self.leads is None:
            views |= self._take_role()
        next_s = self._polls[0][0] if self._polls else math.inf
        if self.tracker is not None:
            next_s = min(next_s, self._evaluate(self.tracker, views))
        if next_s < math.inf:
            self.wake(max(SHORTEST_TURN_S, next_s - now.s))

    def _due_polls(self) -> set[str]:
        views = set()
        while self._polls and self._polls[0][0] <= self.now.s + 0.001:
            views.update(heapq.heappop(self._polls)[1])
        return views

    def _take_role(self) -> set[str]:
        """Elects again. Returns the views that must be read before this node may send."""
        previous = self.tracker
        self.leads = self._elect()
        if self.tracker is None:
            self.led = set()
            return set()
        if self.tracker is not previous:
            self.tracker.set_spec(self.world.fleet_spec, self.now)
        elif self.leads <= self.led:
            return set()
        self.poll_at(self.now.s + POLL_S + 1, VIEW_OF_KIND.values())
        return set(VIEW_OF_KIND.values())

    def _evaluate(self, tracker: AlertTracker, views: set[str]) -> float:
        world, now = self.world, self.now
        self._read_chain()
        self.known.prune(now.ms)
        if tracker.state is not world.admin:
            tracker.set_admin_state(world.admin)
        self._read_fleet(tracker)
        for view in sorted(views & tracker.views.keys()):
            self._poll_view(tracker, view)
        notified = {alert.name for alert in self.known.unclosed() if alert.told_ms}
        self._former = {
            name: rule for name, rule in self._former.items() if name in notified - tracker.rules.keys()
        }
        tracker.former = self._former
        leads = self.leads
        next_s = self._notify(tracker, leads) if leads or self._former else math.inf
        if tracker._worsening._since_s:
            # A worsening has no timer. In an agent, the next poll confirms it.
            next_s = min(next_s, now.s + 2 * POLL_S)
        self.led = leads
        is_spinning = next_s < now.s + 35 and now.s > world.stirred_s + LIVELY_S
        # Endless retries and rechecks would take most of the time, so they run only twice in a tick.
        return (now.s // (TICK_S / 2) + 1) * TICK_S / 2 + 100 if is_spinning else next_s

    def _listed_hosts(self) -> list[Host]:
        machines = self.world.scene.machines
        return [
            host for host in self.world.hosts if host.id not in machines or not machines[host.id].is_forgotten
        ]

    def _poll_view(self, tracker: AlertTracker, view: str) -> None:
        scene, now = self.world.scene, self.now
        answering = {host.id for host in self._linked()}
        silent = {f"n{host}" for host in self.present if host not in answering}
        rows = []
        for subject in scene.subjects:
            is_readable = subject.kind == "check" or subject.host in answering
            if VIEW_OF_KIND.get(subject.kind) == view and is_readable:
                rows += _rows_of(self.world, subject)
        found = VIEWS[view].items(rows, now.s)
        if view == "failures":
            found = failures_for_alerts(found, now.s, everybody_here=True)
        tracker.put_rows(tracker.views[view], found, silent, now)


def _rows_of(world: OnCallWorld, subject: Subject) -> list[dict[str, Any]]:
    """Returns the row that a host lists for a subject, if any."""
    scene, spec, level = world.scene, world.spec_on_hosts, subject.level
    about = {"node": f"n{subject.host}", "node_id": id_text(subject.host), "mesh": "alpha"}
    is_ignored = scene.is_ignored(spec, subject)
    match subject.kind:
        case "check":
            return _check_rows(world, subject)
        case "unit":
            state = "failed" if level == FAILED else "running"
            row = {"name": NAMES["unit"], "kind": "unit", "state": state, "ports": [80]}
            row |= {"failing": level == FAILED and not is_ignored, "age_ms": world.age_ms(subject, state)}
            row |= {"last_error": "disk I/O error", "errors_per_min": 9.0} if level == 1 else {}
            row |= {"kind": "guest", "guest_id": "100", "ports": []} if scene.is_guest(subject) else {}
        case "disk" if not is_ignored:
            state = "full" if scene.is_full(spec, subject) else "ok"
            row = {"mount": NAMES["disk"], "state": state, "since_ms": world.age_ms(subject, state)}
            row |= {"used": level / 100, "size_bytes": 100 * GIB, "free_bytes": (100 - level) * GIB}
        case "drive" if not is_ignored:
            row = {"kind": "drive", "name": NAMES["drive"], "state": "failing" if level else "ok"}
            row["since_ms"] = world.age_ms(subject, level)
        case "gap":
            state = "ignored" if is_ignored else "unwatched" if level else "watched"
            row = {
                "subject": NAMES["gap"],
                "state": state,
                "lost": state == "unwatched",
                "reason": "no answer",
            }
            row["since_ms"] = world.age_ms(subject, level)
        case "loss" if level:
            row = {"subject": "data-loss", "reason": f"{level} secrets"}
        case "key" if level:
            row = {"subject": "revoked-key", "reason": "bob changed this host"}
        case "boot" | "oom" if level:
            at_s = subject.since_tick * TICK_S
            row = {
                "source": subject.kind,
                "target": "java" if subject.kind == "oom" else "",
                "reason": "killed",
            }
            row |= {"at_ms": scene.start_ms + at_s * 1000, "age_ms": round((world.now_s - at_s) * 1000)}
        case _:
            return []
    return [row | about]


def _check_rows(world: OnCallWorld, check: Subject) -> list[dict[str, Any]]:
    scene = world.scene
    site_age_ms = world.age_ms((check, "site"), scene.is_down(check))  # also while the check is disabled
    entry = check_entry(world.spec_on_hosts, check.host)
    if entry is None:
        world.age_ms(check, "removed")
        return []
    state = "disabled" if entry.get("enabled") is False else scene.state_of(check)
    row = {"name": CHECK_NAMES[check.host], "mesh": "alpha", "kind": "http", "target": entry["url"]}
    row |= {"state": state, "since_ms": world.age_ms(check, state), "every_ms": 20_000}
    row["paused"] = scene.is_paused(entry)
    if check.host != OUTSIDE and not scene.machines[check.host].is_forgotten:
        host = {"node": f"n{check.host}", "node_id": id_text(check.host), "absent": scene.is_off(check.host)}
        row["hosts"] = [host]
    if state == "down":
        row["up_ms"] = site_age_ms
    return [row]
