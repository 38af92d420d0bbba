"""Cost of alerts on the node that sends them: 200 alerts over 1,000 nodes, in virtual time."""

import time
from collections.abc import Callable, Iterator

from agent.alerts.evaluate.matchers import RuleMatcher
from agent.alerts.evaluate.view_rows import ViewRows
from agent.alerts.group.match_groups import MatchGroups
from agent.alerts.records.alert_record import KnownAlerts, new_alert_id
from agent.alerts.records.moment import Now
from agent.alerts.track.timers import AlertTimers, Rule
from agent.protocol.api.lists import Row
from agent.spec.alert_rules import AlertRule
from agent.views.fleet.node_row import NodeRow
from bench.figures import Figure
from bench.fleet import Hangar
from bench.table import rows

NODES, ALERTS = 1_000, 200
WHENS = (
    "fleet state:dead kind:compute",
    "fleet state:dead name:alpha.broker",
    "fleet state:degraded tag.zone=a",
    "fleet disk>{n}",
    "fleet stale:yes",
)


def measure(hangar: Hangar) -> Iterator[Figure]:
    """Measures the evaluation of rules; nothing is sent."""
    size = f"{ALERTS} alerts, {NODES:,} nodes"
    play = Play()
    runs = hangar.runs(200, 20)
    yield Figure(f"alerts: a tick in which nothing changed, {size}", "ms", timed(play.tick, runs), 0.1)
    yield Figure(f"alerts: one node changed, {size}", "ms", timed(play.change, runs), 5.0)
    yield Figure(
        f"alerts: a look at all figures, every 5 s, {size}", "ms", timed(play.metrics, runs // 10), 100.0
    )


class Play:
    """The pure parts of one node's alerts, with its rows and a clock."""

    def __init__(self) -> None:
        alerts = [
            AlertRule(name=f"alert {n}", when=WHENS[n % len(WHENS)].format(n=99.9)) for n in range(ALERTS)
        ]
        self.known_alerts = KnownAlerts()
        self.due = AlertTimers(
            self.known_alerts, lambda key, began_ms: new_alert_id("alpha", key, began_ms, 1)
        )
        self.due.set_rules([Rule(alert.name) for alert in alerts])
        self.groups = MatchGroups(self.due, lambda key, match, now: (key, match))
        self.sight: ViewRows[NodeRow] = ViewRows("fleet", [RuleMatcher(alert, "alpha") for alert in alerts])
        self.now_s, self.changed = 0.0, 0
        self.documents = rows(NODES)
        for document in self.documents:
            self._put(document)
        self.tick()

    @property
    def now(self) -> Now:
        return Now(self.now_s, round(self.now_s * 1000))

    def _put(self, document: Row) -> None:
        self.sight.put(NodeRow(document, self.now_s), self.groups, self.now)

    def tick(self) -> None:
        """Moves the clock on by half a second and evaluates."""
        self.now_s += 0.5
        for alert in self.due.due_changes(self.now, lambda name: True, lambda key, match: False):
            self.known_alerts.put(alert)

    def change(self) -> None:
        """Changes a node to dead or alive and evaluates."""
        self.changed = (self.changed + 1) % NODES
        document = self.documents[self.changed]
        document["state"] = "alive" if document["state"] == "dead" else "dead"
        self._put(document)
        self.tick()

    def metrics(self) -> None:
        """Changes all loads, for alerts that match on them, and evaluates."""
        self.sight.recheck(self.groups, self.now)
        self.tick()


def timed(work: Callable[[], None], runs: int) -> list[float]:
    """Returns the processor time of each run."""
    found = []
    for _ in range(max(3, runs)):
        began = time.process_time()
        work()
        found.append((time.process_time() - began) * 1000)
    return found
