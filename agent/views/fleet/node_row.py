"""A node's row in the fleet table.

Displayed ages include the time since the row arrived, so that data doesn't appear fresh after the connection is
lost.
"""

from collections.abc import Collection, Iterable, Mapping
from typing import Literal

from agent.protocol.lists.list_spec import AnyRow
from agent.protocol.lists.nodes import DeathEvidence, ListedNode
from agent.text.formatting import age, countdown, finite_number, minute
from agent.views.drawing.glyphs import PROBLEM, RANK, UNICODE, UNSEEN
from agent.views.events.node_causes import causes_of, degrading_causes, only_busy
from discovery.lifecycle import CauseCode
from discovery.time_units import HOUR_MS
lazy from agent.protocol.host_metrics import HostMetric

type NumberKey = Literal["cpu", "mem", "disk", "net_in_bytes_s", "net_out_bytes_s"]
"""Keys of the metrics that charts read by name."""
HISTORY_SAMPLES = 60
STALE_PERIODS = 3
DEFAULT_PERIOD_MS = 5_000.0
COUNTDOWN_MAX_MS = 10 * HOUR_MS
"""A remaining time below this limit is shown as a countdown with seconds."""
PRESENT_STATES = frozenset({"joining", "alive", "degraded", "updating", "draining"})


class NodeRow:
    """A node in a table, with its CPU history and the time at which its row arrived.

    `fields` is the decoded row. The other attributes are precomputed from it, to speed up loops over a large fleet.
    """

    __slots__ = (
        "_search",
        "away",
        "began",
        "causes",
        "data",
        "expired",
        "fields",
        "has_listed_problem",
        "history",
        "id",
        "is_busy",
        "is_host",
        "kind",
        "maintenance",
        "may_need_notice",
        "mesh",
        "name",
        "period_ms",
        "rank",
        "received",
        "sampled",
        "state",
        "version",
    )

    def __init__(self, row: AnyRow, now: float) -> None:
        node = ListedNode.decode(row)
        self.id = node.id
        self.version = 0
        self.history: list[int | None] = []
        self.sampled = now
        self.began: float | None = None
        """Local monotonic time at which the node entered its state, if an event has supplied it."""
        self.state = ""
        self.has_listed_problem = False
        """True if a polled list has a problem on this host. Set by `Fleet.mark_problems`."""
        self.update(node, now)

    def update(self, row: AnyRow, now: float) -> None:
        """Applies newly received data for the node, and updates its CPU history."""
        self.fields = node = ListedNode.decode(row)
        self.data = node.data
        self.received = now
        self.version += 1
        self._search: str | None = None

        self.name = node.name or self.id
        self.mesh = node.mesh
        self.kind = node.kind
        self.is_host = node.is_host
        self.expired = node.expired
        self.away = node.away
        """True if the node is no longer a member of the mesh, but is still in the inventory."""
        self.maintenance = "" if node.maintenance == "active" else node.maintenance or ""
        """Maintenance state; empty if active or unknown."""
        self.period_ms = node.period_ms or DEFAULT_PERIOD_MS
        """Milliseconds after which a newer row is expected."""
        self.causes = causes_of(node) if node.reason else ()
        self.may_need_notice = bool(node.reason or node.incompatible or node.cordoned or node.fresh is False)
        """False for most nodes, so that loops over the whole fleet can skip them."""

        state = UNSEEN if node.expired else node.state or UNSEEN
        if state != self.state:
            self.state = state
            self.began = None
        self.is_busy = state == "degraded" and only_busy(self.causes)
        self.rank = self._rank()
        self._update_history(now)

    def _rank(self) -> float:
        """Returns the sort rank, which is lowest for the worst state.

        Each state has an integer rank. Busy and absent nodes are offset by 0.5, to sort between two states.
        """
        if not self.is_host:  # a console or workstation is never a problem
            return len(RANK)
        rank = RANK.get(self.state, 0)
        is_stuck = self.maintenance == "drain_failed" or self.fields.overdue
        if is_stuck and self.state != UNSEEN:
            return min(rank, RANK["degraded"])
        if self.is_busy:
            return rank + 0.5
        if self.away:
            return RANK["alive"] - 0.5 if self.state == "leaving" else RANK["dead"] + 0.5
        return rank

    def _update_history(self, now: float) -> None:
        """Replaces the CPU history with the one in the received row, if that row has one.

        Otherwise appends the current load, or overwrites the last sample if that is from the same reporting period.
        """
        history = self.data.get("history")
        if isinstance(history, list):
            self.history = [
                sample if type(sample) is int else _sample_of(sample) for sample in history[-HISTORY_SAMPLES:]
            ]
            self.sampled = now
            return

        cpu = self.fields.cpu
        permille = None if cpu is None else round(cpu * 1000)
        if self.history and now - self.sampled < self.period_ms / 1000 * 0.8:
            self.history[-1] = permille
            return
        self.history.append(permille)
        del self.history[:-HISTORY_SAMPLES]
        self.sampled = now

    def number(self, key: NumberKey) -> float | None:
        """Returns the metric with this key, or None if it is missing or invalid."""
        return finite_number(self.data.get(key))

    def metric(self, metric: HostMetric) -> float | None:
        """Returns the value of one of `HOST_METRICS`; None if it is unknown or invalid."""
        return finite_number(metric.of(self.data))

    def age_ms(self, now: float) -> float | None:
        """Returns the milliseconds since the queried node last received an update about this node."""
        seen = self.fields.last_seen_ms
        return None if seen is None else seen + (now - self.received) * 1000

    def since_ms(self, now: float) -> float | None:
        """Returns how many milliseconds the node has been in its current state, or None if that is unknown.

        If both the received row and a past event supply this duration, the longer one is used.
        """
        since = self.fields.since_ms
        seen = None if since is None else since + (now - self.received) * 1000
        return seen if self.began is None else max(seen or 0.0, (now - self.began) * 1000)

    def is_stale(self, now: float) -> bool:
        """Returns True if the node is absent, or its metrics are more than three reporting periods old.

        A dead member isn't marked as stale, because no newer metrics are expected.
        """
        age = self.age_ms(now)
        if self.away:
            return True
        return self.state != "dead" and age is not None and age > STALE_PERIODS * self.period_ms

    def left_ms(self, now: float) -> float | None:
        """Returns the milliseconds until the node's drain or maintenance deadline: negative if past, None without one."""
        fields = self.fields
        until = fields.maintenance_until_ms if fields.deadline_ms is None else fields.deadline_ms
        return None if until is None else until - (now - self.received) * 1000

    @property
    def word(self) -> str:
        """The node's state as named in scripts and notifications. A finished drain is `drained`, and a departure `left`."""
        if self.away and self.state == "leaving":
            return "left"
        if self.state != "draining":
            return self.state
        is_drained = self.maintenance == "maintenance" or self.has_cause(CauseCode.DRAINED)
        return "drained" if is_drained else self.state

    @property
    def label(self) -> str:
        """The node's state as shown on screen. A running host with a problem shows `problem`, and high load `busy`."""
        if self.role == PROBLEM:
            return PROBLEM
        if self.word == "degraded" and self.is_degraded_by_load:
            return "busy"
        return self.word or "unknown"

    def label_age(self, now: float) -> str:
        """Formats the time in the current state. Empty for the label `problem`, whose start time is unknown."""
        return "" if self.label == PROBLEM else age(self.since_ms(now))

    @property
    def role(self) -> str:
        """The category for the node's icon, colour and counts: its state, or `PROBLEM`."""
        has_problem = self.has_listed_problem or (bool(self.causes) and not self.is_busy)
        if not has_problem or not self.is_host:
            return self.state
        # Load comes and goes, and must not change how a problem is shown.
        return PROBLEM if self.state == "alive" or self.is_degraded_by_load else self.state

    @property
    def is_degraded_by_load(self) -> bool:
        """True if the node is `degraded` only because of high load.

        Unlike `is_busy`, this stays True if the node also has problems that don't degrade it, such as a failed unit.
        """
        return self.state == "degraded" and only_busy(degrading_causes(self.causes))

    def has_cause(self, code: CauseCode) -> bool:
        return any(cause.code == code for cause in self.causes)

    @property
    def is_remote(self) -> bool:
        """True if the node is known only from the summary that its mesh publishes, and so has no round-trip time."""
        return self.fields.source == "directory"

    @property
    def host(self) -> str:
        """The machine's hostname. Empty if it is unknown."""
        return self.fields.host or ""

    def planned_text(self, now: float) -> str:
        """Describes the node's planned downtime, as in `by ops, 2h ago, 4:20 left: new disk`. Empty without one."""
        planned = self.fields.planned
        if planned is None:
            return ""
        passed_ms = (now - self.received) * 1000
        end = ""
        if planned.ends_in_ms is not None:
            left_ms = planned.ends_in_ms - passed_ms
            left = countdown(left_ms) if left_ms < COUNTDOWN_MAX_MS else age(left_ms)
            end = f", {left} left" if left_ms > 0 else f", {age(-left_ms)} past its planned end"
        text = f"by {planned.by}, {age(planned.age_ms + passed_ms)} ago{end}"
        if planned.reason:
            text += f": {planned.reason}"
        return text

    @property
    def orders_text(self) -> str:
        """The commands queued for an absent node, as in `when it is back: drain by ops, until 12-31 15:20`, or an
        empty string.
        """
        phrases = [
            f"{order.op.replace('_', ' ')} by {order.by}, until {minute(order.until_ms)}"
            for order in self.fields.orders
        ]
        return f"when it is back: {'; '.join(phrases)}" if phrases else ""

    def cordon_text(self, now: float) -> str:
        """Describes the node's cordon, as in `cordoned by ops, 2h ago`. Empty if the node isn't cordoned."""
        if not self.fields.cordoned:
            return ""
        if self.fields.planned is None:
            return "cordoned: takes no new work"
        return f"cordoned {self.planned_text(now)}"

    @property
    def clock_skew_text(self) -> str:
        """The node's clock skew, such as `clock 1h ahead of the others`. Empty if the clock is correct."""
        if not self.causes or not self.present:
            return ""
        return next((cause.detail for cause in self.causes if cause.code == CauseCode.CLOCK), "")

    @property
    def runs_old_code(self) -> bool:
        """True if the running agent is older than the version installed on its host."""
        return self.fields.fresh is False and self.present

    @property
    def present(self) -> bool:
        return self.state in PRESENT_STATES

    @property
    def daemons(self) -> tuple[int, int] | None:
        """The daemon counts as (running, total), or None if unknown."""
        counts = self.fields.daemons
        if counts.running is None or counts.total is None:
            return None
        return counts.running, counts.total

    @property
    def host_ids(self) -> tuple[str, ...]:
        return (self.id,)

    @property
    def tags(self) -> dict[str, str]:
        return self.fields.tags

    @property
    def evidence(self) -> DeathEvidence:
        """How the node's death was detected. All fields are empty if there is no evidence."""
        return self.fields.evidence or DeathEvidence()

    @property
    def reason(self) -> str:
        """The reason for the state: the evidence for a dead or absent node, otherwise the text that the node reported."""
        if self.state == "dead":
            return self._death_reason()
        if self.away:
            return self.evidence.text
        return self.fields.reason or ""

    def _death_reason(self) -> str:
        evidence = self.evidence
        description = evidence.text or evidence.kind
        witnesses = ", ".join(name.removeprefix(f"{self.mesh}.") for name in evidence.by)
        if not witnesses:
            return description
        if evidence.kind == "exited":
            return f"process has exited, or a firewall closed its port; seen by {witnesses}"
        if evidence.kind == "silent":
            return f"no answer to {witnesses}: host down, frozen or disconnected"
        return f"{description}: by {witnesses}" if description else witnesses

    @property
    def search(self) -> str:
        """The lower-case text that search words and regular expressions are matched against."""
        if self._search is None:
            parts = [
                self.name,
                self.id,
                self.kind,
                self.mesh,
                self.state,
                self.fields.build,
                self.fields.addr,
                self.host,
                "away" if self.away else "",
            ]
            parts += [f"{key}={value}" for key, value in self.tags.items()]
            parts += [self.reason, self.fields.maintenance]
            parts += [mark for mark, _, _ in node_marks(self)]
            self._search = " ".join(part for part in parts if part).lower()
        return self._search


def _sample_of(value: object) -> int | None:
    """Converts a received sample of the CPU history to an integer, or to None if it isn't a finite number.

    For speed, callers use this only for values that aren't integers yet: one update can have 300,000 samples.
    """
    number = finite_number(value)
    return None if number is None else int(number)


READ_ONLY_MARK = "read-only"


def node_marks(
    row: NodeRow, me: str = "", holders: Collection[str] = (), lease: str = UNICODE.lease
) -> list[tuple[str, str, str]]:
    """Returns the node's badges, such as `STALE`, as (label, colour role, advice), worst first.

    `me` is the id of the connected node, and `holders` has the ids of the nodes that publish a mesh.
    """
    node = row.fields
    marks = []
    if node.incompatible:
        marks.append(("INCOMPATIBLE", "hot", f"uses protocol {node.wire or '?'}: update the older one"))
    if row.clock_skew_text:
        marks.append(("CLOCK", "hot", "check time synchronisation there"))
    if row.runs_old_code:
        marks.append(
            ("STALE", "hot", "runs an older version than the one installed on its host: update restarts it")
        )
    if node.suspect:
        marks.append(("no answer", "hot", "other hosts are checking it; dead if it still doesn't respond"))
    if node.cordoned and row.state != "draining":
        marks.append(("cordoned", "text", "takes no new work"))
    if node.workstation:
        marks.append(("workstation", "text", "an operator's own machine: only its name selects it"))
    if node.read_only:
        marks.append((READ_ONLY_MARK, "text", "is only monitored: refuses commands that change the host"))
    if node.max_role not in (None, "admin"):
        marks.append(
            (f"max_role {node.max_role}", "text", "refuses commands above this role; excluded from the spec")
        )
    if node.behind_nat:
        marks.append(("behind NAT", "text", "reached from outside through a host that has a link to it"))
    if row.id in holders:
        marks.append((f"{lease} publisher", "text", f"publishes {row.mesh} to other meshes"))
    if me and row.id == me:
        marks.append((node.connection or "you", "accent", "the host that this console is connected to"))
    return marks


def node_rows(documents: Iterable[AnyRow], now: float = 0.0) -> list[NodeRow]:
    """Parses received nodes, skipping entries without an id."""
    rows = (NodeRow(row, now) for row in documents if isinstance(row, ListedNode | Mapping))
    return [row for row in rows if row.id]
