"""A mesh as its sender sees it, on virtual time: a test changes rows, and reads the messages that arrive."""

import math
from collections.abc import Iterator
from typing import Any

from agent.alerts.collect.event_rows import failures_for_alerts
from agent.alerts.collect.mesh_problems import AlertMeshRow
from agent.alerts.deliver.delivery import Delivery
from agent.alerts.deliver.messages import make_digest, make_summary
from agent.alerts.deliver.notifiers import Notification
from agent.alerts.deliver.queues import Message
from agent.alerts.evaluate.matchers import with_daemons
from agent.alerts.group.inhibitor import LocalNode
from agent.alerts.records.alert_record import KnownAlerts
from agent.alerts.records.moment import Now
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.receivers import Receiver
from agent.alerts.track.tracker import AlertTracker
from agent.spec.alert_rules import AlertRule
from agent.spec.builtin_alerts import routed_rules
from agent.spec.parser import read_spec
from agent.views.registry import VIEWS
from discovery.identity import id_text

ME = 1
START_MS = 1_750_000_000_000
POLL_S = 5
"""As in an agent, the lists are read at this interval, and at once after a change."""
NO_ROUTE = SendFailure("no route", unreached=True)


def rule(name: str, when: str, to: str = "a", **more: str) -> str:
    """Returns an `[[alert]]` for the contacts that the letters of `to` name."""
    keys = "".join(f'{key} = "{value}"\n' for key, value in more.items())
    return f'[[alert]]\nname = "{name}"\nwhen = "{when}"\nto = {list(to)}\n{keys}'


def receivers_for(alert: AlertRule) -> Iterator[Receiver]:
    yield from (Receiver(name, f"json://127.0.0.1/{name}", contact=name) for name in alert.to)
    if alert.run:
        yield Receiver("run", program=tuple(alert.run))


class Mesh:
    """Has `size` nodes, of which the sender is n1. `contacts` get the built-in alerts, from now on."""

    def __init__(self, spec: str = "", size: int = 4, *, contacts: str = "", is_host: bool = True) -> None:
        self.now_s = 100.0
        self.states = dict.fromkeys(range(1, size + 1), "alive")
        self.more: dict[int, dict[str, Any]] = {ME: {"workstation": not is_host}}
        """Further keys of the rows of nodes."""
        self.daemons: list[dict[str, Any]] = []
        self.failures: list[dict[str, Any]] = []
        self.disks: list[dict[str, Any]] = []
        self.hardware: list[dict[str, Any]] = []
        self.checks: list[dict[str, Any]] = []
        self.jobs: list[dict[str, Any]] = []
        self.unwatched: list[dict[str, Any]] = []
        self.defects: list[dict[str, Any]] = []
        self.meshes: dict[str, AlertMeshRow] = {}
        self.overdue: set[str] = set()
        self.turns: set[str] = set()
        """Hosts that have their turn in a job."""
        self.updated_services: set[tuple[str, str]] = set()
        self.reasons: dict[int, str] = {}
        """Reasons of degraded nodes."""
        self.starts: dict[int, int] = {}
        self.planned: set[str] = set()
        self.evidence = "silent"
        self.answers = True
        """False while no other node answers."""
        self.failing: dict[str, SendFailure] = {}
        """Answer of each receiver that doesn't work."""
        self.left_out: list[tuple[str, ...]] = []
        """Targets that each attempt has left out."""
        self.attempts: list[tuple[float, str]] = []
        self.arrived: list[tuple[str, Notification]] = []
        self.known_alerts, self.start_timeouts_s = KnownAlerts(), dict[str, float]()
        self._verdicts: dict[int, float] = {}
        self._answered_s = self.now_s
        self._changed = set(self.states)
        self._is_host = is_host
        self._booted_s: float | None = None
        self.unmet: set[int] = set()
        self.has_everybody = True
        self.spec = read_spec(spec or "daemon = []")
        self.rules = routed_rules(self.spec, dict.fromkeys(contacts, self.now.ms), set(contacts))
        self.restart()

    def restart(self) -> None:
        """Replaces the sender by one that knows only the records."""
        local_node = LocalNode(
            "alpha", ME, "n1", self._is_host, 0.0 if self._booted_s is None else self._booted_s + 180
        )
        self.tracker = AlertTracker(local_node, self.known_alerts, self, self.start_timeouts_s)
        self.tracker.set_rules(self.rules, self.now)
        self.tracker.set_spec(self.spec, self.now)
        self.delivery = Delivery(self.tracker, receivers_for, "n1")
        self._next_poll_s = self.now_s

    def boot_after_outage(self, down_s: float) -> None:
        """Lets time pass in which all hosts are off, and starts the sender. It remembers whom it saw die."""
        self.now_s += down_s
        self._booted_s, self.unmet = (
            self.now_s,
            {node for node, state in self.states.items() if state == "dead"},
        )
        self.starts[ME] = self.now.ms
        self.restart()

    @property
    def now(self) -> Now:
        return Now(self.now_s, START_MS + round(self.now_s * 1000))

    # --- changes

    def change(self, state: str, *nodes: int) -> None:
        """Changes the state of nodes."""
        for node in nodes:
            if self.states.get(node) == "dead" and state != "dead" and self.evidence == "exited":
                self.starts[node] = self.now.ms  # An agent that has exited returns as a new process.
            self.states[node] = state
            if state == "dead":
                self._verdicts[node] = self.now_s
        self._changed.update(nodes)

    def run_daemons(self, node: int, *names: str, state: str = "running") -> None:
        """Replaces the daemons of a node."""
        ours = [
            row for row in self.daemons if id_text(node) not in (row["node_id"], *row.get("absent_nodes", ()))
        ]
        self.daemons = [*ours, *({"name": n, "state": state, "intent": "run", **about(node)} for n in names)]

    def lose_daemons(self, node: int) -> None:
        """Reports the daemons of a dead node as the other nodes do: as lost, and as missing."""
        for row in [row for row in self.daemons if row["node_id"] == id_text(node)]:
            row |= {"last_state": row["state"], "state": None}
            missing = {"wanted": 1, "placed": 0, "absent_nodes": [id_text(node)], "state": None}
            self.daemons.append({"name": row["name"], "mesh": "alpha", "node_id": None, **missing})

    def crash(self, node: int, name: str) -> None:
        """Reports a daemon that crashes again and again, as all views show it."""
        self.run_daemons(node, name, state="crash_looping")
        self.reasons[node] = f"daemon {name} crash-looping"
        self.failures = []
        self.fail(node, "daemon", name)
        self.change("degraded", node)

    def fail(self, node: int, source: str, target: str) -> None:
        """Lists a failure that happens now."""
        row = {"at_ms": self.now.ms, "source": source, "target": target, "reason": "exit status 1"}
        self.failures.append({**row, **about(node)})

    # --- `Peers`

    def is_present(self, node_id: str) -> bool:
        return self.states.get(int(node_id, 16)) not in (None, "dead", "leaving")

    def responded_at(self, node_id: str) -> float:
        return math.inf if int(node_id, 16) == ME else self._answered_s

    def last_loss_at(self) -> float:
        return max((at for at in self._verdicts.values() if self.now_s - at < 60), default=0.0)

    def started_ms(self, node_id: str) -> int | None:
        return self.starts.get(int(node_id, 16), 0)

    def has_seen(self, node_id: str) -> bool:
        return int(node_id, 16) not in self.unmet

    def have_all_booted(self) -> bool:
        return self._booted_s is not None

    # --- time

    def run(self, seconds: int) -> None:
        """Takes a turn each second."""
        self._next_poll_s = self.now_s  # the test may have changed rows since the last call
        for _ in range(seconds):
            self.now_s += 1
            self._answered_s = self.now_s if self.answers else self._answered_s
            self._read_rows()
            leads = self.tracker.rules
            for alert in self.tracker.due_changes(leads, self.now):
                names = sorted({row["name"] for row in self.daemons if row["node_id"] == alert.node_id})
                is_death = alert.cause == "dead" and alert.is_firing
                self.known_alerts.put(with_daemons(alert, names) if is_death else alert)
            while messages := self.delivery.plan(leads, self.now).messages:
                for message in messages:
                    self._send(message)

    def _read_rows(self) -> None:
        tracker, now = self.tracker, self.now
        nodes = self.states if tracker.wants_every_row or tracker.wants_metrics(now) else self._changed
        tracker.muting.set_turns(self.turns, now, self.overdue, self.updated_services)
        tracker.put_fleet([self._row(node) for node in nodes], (), self.planned, now)
        self._changed = set()
        if self.now_s >= self._next_poll_s:
            self._next_poll_s = self.now_s + POLL_S
            self._poll_lists()

    def _poll_lists(self) -> None:
        tracker = self.tracker
        now = self.now
        failures = [{**row, "age_ms": now.ms - row["at_ms"]} for row in self.failures]
        for name, rows in (
            ("checks", self.checks),
            ("daemons", self.daemons),
            ("defects", self.defects),
            ("disks", self.disks),
            ("failures", failures),
            ("hardware", self.hardware),
            ("jobs", self.jobs),
            ("unwatched", self.unwatched),
        ):
            if name in tracker.views:
                found = VIEWS[name].items(rows, now.s)
                if name == "failures":
                    found = failures_for_alerts(found, now.s, everybody_here=self.has_everybody)
                tracker.put_rows(tracker.views[name], found, (), now)
        if "meshes" in tracker.views:
            tracker.put_rows(tracker.views["meshes"], list(self.meshes.values()), (), now)

    def _row(self, node: int) -> dict[str, Any]:
        age_ms = (self.now_s - self._verdicts[node]) * 1000 if self.states[node] == "dead" else 0
        return {
            "id": id_text(node),
            "name": f"n{node}",
            "mesh": "alpha",
            "kind": "compute",
            "state": self.states[node],
            "since_ms": age_ms,
            "last_seen_ms": age_ms,
            "evidence": {"kind": self.evidence, "by": [], "text": "no answer"},
            "reason": self.reasons.get(node),
            **self.more.get(node, {}),
        }

    def _send(self, message: Message) -> None:
        name = message.receiver.name
        self.attempts.append((self.now_s, name))
        self.left_out.append(message.receiver.done)
        if name in self.failing:
            self.delivery.failed(message, self.failing[name], self.now)
            return
        due = [notice.digest_item for notice in message.notices]
        if message.is_summary:
            notification = make_summary([alert for alert, _ in due], "alpha", self.now.ms)
        else:
            notification = make_digest(due, "alpha", self.now.ms, message.escalations)
        self.arrived.append((name, notification))
        self.delivery.accepted(message, self.now)

    def notifications(self, seconds: int = 20) -> list[tuple[str, Notification]]:
        """Lets time pass, and returns what has arrived since the last call, each with its receiver."""
        self.run(seconds)
        found, self.arrived = self.arrived, []
        return found

    def titles(self, seconds: int = 20) -> list[str]:
        """Returns the same as `notifications`, as `receiver: title`."""
        return [f"{name}: {each.title}" for name, each in self.notifications(seconds)]

    def messages(self, seconds: int = 20) -> list[tuple[str, str, str]]:
        """Returns the same as `notifications`, as receiver, state and one-line summary."""
        found = self.notifications(seconds)
        return [(name, each.fields["state"], each.fields["text"].partition("\n")[0]) for name, each in found]


def about(node: int) -> dict[str, str]:
    return {"node": f"n{node}", "node_id": id_text(node), "mesh": "alpha"}
