"""A random day and night under random routes, with failovers, acks and a clock change.

The expected notifications come from a separate, naive reading of the manual, which shares no code with the agent.
"""

from __future__ import annotations

import json
import math
import random
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

from agent.alerts.records.moment import Now
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.track.tracker import AlertTracker
from agent.chain.admin.admin_state import Acked, AdminState
from agent.spec.builtin_alerts import routed_rules
from agent.spec.parser import read_spec
from tests.sim.alerts.world import IDLE_S, Agent, Arrival, Host, World

HOUR_S = 3600
SLACK_S = 300
"""Time allowed for detection, `for`, a failover and a retry."""
STEP_S = 900
"""Problems and hours are on a grid of this size, half a step apart, so that no verdict depends on SLACK_S."""
CONTACTS = ("ann", "bob", "cat")
ROLES = {4: "db", 5: "web"}
"""The hosts that have problems. Hosts 1 to 3 send."""
EVENINGS = (
    ("Europe/Berlin", "2026-03-28 22:00"),
    ("Europe/Berlin", "2026-10-24 22:00"),
    ("America/New_York", "2026-03-07 22:00"),
    ("Australia/Lord_Howe", "2026-04-04 22:00"),
)
"""Each is a few hours before a clock change."""
TIMES = ("23:00", "01:45", "02:30", "03:15", "06:00", "08:00")
SEVERITIES = {"host down": "critical", "service failed": "warning", "unplanned reboot": "warning"}
Route = dict[str, Any]


class RoutedWorld(World):
    start_ms = 0
    admin = AdminState()

    @property
    def now(self) -> Now:
        return Now(self.now_s, self.start_ms + round(self.now_s * 1000))

    def new_agent(self, host, *, is_settled=False):
        return RoutedAgent(self, host, is_settled=is_settled)

    def candidate(self, host):
        return None if host.id in ROLES else super().candidate(host)


class RoutedAgent(Agent):
    world: RoutedWorld
    requested_s = math.inf

    def _row(self, host: Host) -> dict[str, Any]:
        return super()._row(host) | {"tags": {"role": ROLES.get(host.id, "sender")}}

    def _notify(self, tracker: AlertTracker, leads: set[str]) -> float:
        tracker.set_admin_state(self.world.admin)
        self.known.prune(self.now.ms)
        self.requested_s = super()._notify(tracker, leads)
        return self.requested_s

    def wake(self, delay_s: float = 0.02) -> None:
        """Sleeps through idle hours, which is faster, and shows that routing requests its own wake-ups."""
        now_s = self.world.now_s
        if delay_s > IDLE_S - 1 and now_s - self.news_s > IDLE_S:
            delay_s = max(delay_s, min(4 * HOUR_S, self.requested_s - now_s))
        super().wake(delay_s)


@dataclass
class Incident:
    """The truth about one problem."""

    rule: str
    host: Host
    start_s: float
    end_s: float
    ack_s: float = math.inf

    @property
    def is_event(self) -> bool:
        return self.rule == "unplanned reboot"


class RoutedHistory:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        timezone, evening = self.rng.choice(EVENINGS)
        self.zone = ZoneInfo(timezone)
        self.routes = [self._random_route() for _ in range(self.rng.randint(1, 4))]
        self.spec = (
            '[[alert]]\nname = "service failed"\nwhen = "daemons state:crash_looping"\nseverity = "warning"\n'
        )
        for route in self.routes:
            self.spec += "[[route]]\n" + "".join(
                f"{key} = {json.dumps(value)}\n" for key, value in route.items()
            )
        rules = routed_rules(read_spec(self.spec), dict.fromkeys(CONTACTS, 0), CONTACTS)
        hosts = [Host(number, site=0) for number in range(1, 6)]
        self.world = RoutedWorld(self.rng, hosts, [rule for rule in rules if rule.name in SEVERITIES])
        self.world.start_ms = round(
            datetime.fromisoformat(evening).replace(tzinfo=self.zone).timestamp() * 1000
        )
        self.incidents = [each for host in hosts if host.id in ROLES for each in self._random_incidents(host)]

    # --- what happens

    def _random_route(self) -> Route:
        rng = self.rng
        route: Route = {"to": rng.sample([*CONTACTS, "removed"], rng.randint(1, 3))}
        if rng.random() < 0.3:
            route["on"] = f"tag.role={rng.choice(list(ROLES.values()))}"
        if rng.random() < 0.2:
            route["alerts"] = rng.sample(list(SEVERITIES), 2)
        if rng.random() < 0.2:
            route["severity"] = rng.choice(["critical", "warning"])
        if rng.random() < 0.6:
            route |= {"hours": "-".join(rng.sample(TIMES, 2)), "timezone": self.zone.key}
        if rng.random() < 0.3:
            route["after"] = rng.choice([STEP_S, 4 * STEP_S])
        return route

    def _random_incidents(self, host: Host) -> Iterator[Incident]:
        start_s = STEP_S * (self.rng.randrange(8) + 0.5)
        while start_s < 9 * HOUR_S:
            steps = self.rng.choice([1, 2, 6, 20])
            incident = Incident(self.rng.choice(list(SEVERITIES)), host, start_s, start_s + steps * STEP_S)
            if steps > 1 and not incident.is_event and self.rng.random() < 0.4:
                incident.ack_s = start_s + self.rng.randrange(1, min(steps, 6)) * STEP_S
            yield incident
            start_s = incident.end_s + self.rng.randint(5, 10) * STEP_S

    def _set_problem(self, incident: Incident, is_present: bool) -> None:
        if incident.rule == "host down":
            incident.host.end = "silent" if is_present else ""
        elif incident.rule == "service failed":
            incident.host.is_crashing = is_present
        elif is_present:
            incident.host.boots.append((self.world.now_s, False))
        self.world.changed()

    def _ack(self, incident: Incident) -> None:
        world = self.world
        firing = (alert for agent in world.agents() for alert in agent.known.all_firing())
        acks = {alert.id: Acked("op", world.now.ms) for alert in firing if alert.node == incident.host.name}
        world.admin = AdminState(acks=world.admin.acks | acks)
        world.changed()

    def _kill_sender(self) -> None:
        """Kills the sender, which is back too soon for an alert about itself."""

        def set_end(end: str) -> None:
            sender.end = end
            self.world.changed()

        sender = next(agent.host for agent in self.world.agents() if agent.leads)
        set_end("exited")
        self.world.later(10, partial(set_end, ""))

    def _break_receiver(self) -> None:
        self.world.failing[self.rng.choice(CONTACTS)] = SendFailure("busy", status=500)
        self.world.later(60, self.world.failing.clear)

    def play(self) -> list[str]:
        """Returns the broken properties."""
        world = self.world
        for incident in self.incidents:
            world.later(incident.start_s, partial(self._set_problem, incident, True))
            world.later(incident.end_s, partial(self._set_problem, incident, False))
            world.later(incident.ack_s, partial(self._ack, incident))
        for step in self.rng.sample(range(1, 44), 5):
            world.later(step * STEP_S - self.rng.choice([1, 100]), self._kill_sender)
        for step in self.rng.sample(range(1, 44), 15):
            world.later(step * STEP_S - 1, self._break_receiver)
        world.run(40 * HOUR_S)
        faults = [fault for incident in self.incidents for fault in self._faults(incident)]
        sender = next(agent for agent in world.agents() if agent.leads)
        return faults + [f"never closed: {alert.name} on {alert.node}" for alert in sender.known.unclosed()]

    # --- what the manual promises

    def _routes_by_contact(self, incident: Incident) -> dict[str, list[Route]]:
        facts = {"on": f"tag.role={ROLES[incident.host.id]}", "severity": SEVERITIES[incident.rule]}
        matching = [
            route
            for route in self.routes
            if all(route.get(key, value) == value for key, value in facts.items())
            and incident.rule in route.get("alerts", SEVERITIES)
            and not (incident.is_event and "after" in route)
        ]
        found = {}
        for contact in CONTACTS:
            is_named = any(contact in route["to"] for route in self.routes)
            found[contact] = [route for route in matching if contact in route["to"]] if is_named else [{}]
        if all("after" in route for routes in found.values() for route in routes):
            return {contact: [{}] for contact in CONTACTS}
        return found

    def _is_open(self, route: Route, at_s: float) -> bool:
        start, end = route.get("hours", "00:00-24:00").split("-")
        clock = datetime.fromtimestamp(self.world.start_ms / 1000 + at_s, self.zone).strftime("%H:%M")
        return start <= clock < end if start < end else not end <= clock < start

    def _first_open_s(self, routes: list[Route], from_s: float) -> float:
        if not routes:
            return math.inf
        while not any(self._is_open(route, from_s) for route in routes):
            from_s += STEP_S / 2
        return from_s

    def _expected(self, incident: Incident) -> dict[str, list[tuple[str, float]]]:
        """Returns the kind and time of each notification, by contact."""
        by_contact = self._routes_by_contact(incident)
        handled_s = math.inf if incident.is_event else min(incident.end_s, incident.ack_s)
        expected = {}
        for contact, routes in by_contact.items():
            reached = [route for route in routes if incident.start_s + route.get("after", 0) < handled_s]
            times = [
                self._first_open_s([route], incident.start_s + route.get("after", 0)) for route in reached
            ]
            if min(times, default=math.inf) < handled_s:
                expected[contact] = [("firing", min(times))]
                if not incident.is_event:
                    expected[contact].append(("over", self._first_open_s(reached, incident.end_s)))
        if expected:
            return expected
        for contact, routes in by_contact.items():
            at_s = self._first_open_s([route for route in routes if "after" not in route], incident.end_s)
            if at_s < math.inf:
                expected[contact] = [("summary", at_s)]
        return expected

    def _faults(self, incident: Incident) -> Iterator[str]:
        expected = self._expected(incident)
        for contact in CONTACTS:
            wanted = expected.get(contact, [])
            got = self._received(incident, contact)
            about = f"{incident.rule} on {incident.host.name} from {incident.start_s} s to {contact}: {got}, not {wanted}"
            if any(kind == "firing" and at_s > incident.ack_s for kind, at_s in got):
                yield f"after ack: {about}"
            elif [kind for kind, _ in got] != [kind for kind, _ in wanted]:
                yield f"{'unwanted' if len(got) > len(wanted) else 'lost'}: {about}"
            else:
                for (_, at_s), (_, due_s) in zip(got, wanted, strict=True):
                    if not due_s - 0.01 <= at_s <= due_s + SLACK_S:
                        yield f"{'early' if at_s < due_s else 'late'}: {about}"

    def _received(self, incident: Incident, contact: str) -> list[tuple[str, float]]:
        got: list[tuple[str, float]] = []
        for arrival in self.world.arrivals:
            if arrival.receiver != contact or not self._is_about(arrival, incident):
                continue
            if arrival.word == "firing" and not arrival.alert.is_firing and not incident.is_event:
                got.append(("summary", arrival.at_s))
            elif got[-1:] != [("summary", arrival.at_s)]:  # `World` logs a line of a digest as start and end.
                got.append((arrival.word, arrival.at_s))
        return got

    def _is_about(self, arrival: Arrival, incident: Incident) -> bool:
        alert = arrival.alert
        began_s = (alert.began_ms - self.world.start_ms) / 1000
        is_same_row = (alert.name, alert.node) == (incident.rule, incident.host.name)
        return is_same_row and abs(began_s - incident.start_s) < SLACK_S
