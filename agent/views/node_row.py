"""One node's row in the fleet table, which ages by the viewer's own clock.

Each row keeps the time at which it arrived. Its age on screen includes the time since then, so it never looks
fresher than it is, even if the connection is lost.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Literal

from agent.core.formatting import age, countdown, finite_number, minute
from agent.core.lists.nodes import DeathEvidence, ListedNode, decode_node, is_host_row
from agent.core.safe_text import clean
from agent.views.glyphs import PROBLEM, RANK, UNICODE, UNSEEN
from agent.views.node_causes import ailments, causes_of, only_busy
from discovery.lifecycle import CauseCode

if TYPE_CHECKING:
    from agent.core.api.lists import Row
    from agent.core.host_metrics import HostMetric

NumberKey = Literal[
    "cpu", "mem", "disk", "patches", "security_patches", "failures", "wire", "incarnation", "level",
    "net_in_bytes_s", "net_out_bytes_s",
]  # fmt: skip
"""Keys of a node's row that `NodeRow.figure` accepts."""
TextKey = Literal[
    "mesh", "kind", "state", "build", "addr", "host", "os", "source", "max_role", "disk_mount", "access"
]
"""Keys that `NodeRow.text` accepts."""
FlagKey = Literal["suspect", "cordoned", "overdue", "workstation", "behind_nat"]
"""Keys that `NodeRow.flag` accepts."""
HISTORY_SAMPLES = 60
STALE_PERIODS = 3
DEFAULT_PERIOD_MS = 5_000.0
COUNTED_DOWN_MS = 10 * 3_600_000
"""A shorter time left is shown to the second."""
PRESENT_STATES = frozenset({"joining", "alive", "degraded", "updating", "draining"})
_SELDOM_NEW = (
    "name",
    "mesh",
    "kind",
    "state",
    "reason",
    "causes",
    "maintenance",
    "expired",
    "away",
    "overdue",
    "period_ms",
    "workstation",
    "fresh",
    "incompatible",
    "cordoned",
)


class NodeRow:
    """A node in a table, with its CPU history and the time at which its row arrived.

    `data` is the row as received, and `fields` decodes it on first use, because most rows of a large fleet are never drawn.
    Code that visits every row, to sort, filter or count, uses the attributes or `figure`, `metric`, `text` and `flag`, which
    validate only one value.
    """

    __slots__ = (
        "_fields",
        "_search",
        "_seldom_changed",
        "away",
        "began",
        "causes",
        "data",
        "expired",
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

    def __init__(self, data: Row, now: float) -> None:
        self.id = clean(data.get("id"))
        self.version = 0
        self.history: list[int | None] = []
        self.sampled = now
        self.began: float | None = None
        """Start of its state by the viewer's clock, if a node that saw the change has reported it."""
        self.state = ""
        self.has_listed_problem = False
        """True if a polled list has a problem on this host. Set by `Fleet.mark_problems`."""
        self._seldom_changed: tuple[object, ...] = ()
        self._read(data, now)
        given = data.get("history")
        if not isinstance(given, list):
            self._sample(now)

    def _read(self, data: Row, now: float) -> None:
        self.data = data
        self.received = now
        self._fields: ListedNode | None = None
        self._search: str | None = None
        self.version += 1
        fixed_values = tuple(map(data.get, _SELDOM_NEW))
        if fixed_values != self._seldom_changed:
            self._seldom_changed = fixed_values
            self._read_seldom_changed(data)
        given = data.get("history")
        if isinstance(given, list):
            self.history = [v if type(v) is int else _sample_of(v) for v in given[-HISTORY_SAMPLES:]]
            self.sampled = now

    def _read_seldom_changed(self, data: Row) -> None:
        """Reads fields that seldom change: most rows of a frame only have newer figures."""
        self.name = clean(data.get("name")) or self.id
        self.mesh = clean(data.get("mesh"))
        self.kind = clean(data.get("kind"))
        self.is_host = is_host_row(data)
        self.expired = data.get("expired") is True
        self.away = data.get("away") is True
        """True if the node is gone but not forgotten. It then has only this row."""
        maintenance = clean(data.get("maintenance"))
        self.maintenance = "" if maintenance == "active" else maintenance
        """Maintenance state; empty if active or unknown."""
        self.period_ms = finite_number(data.get("period_ms")) or DEFAULT_PERIOD_MS
        """Milliseconds after which a newer row is expected."""
        self.causes = causes_of(data) if data.get("reason") else ()
        is_marked = bool(data.get("reason") or data.get("incompatible") or data.get("cordoned"))
        self.may_need_notice = is_marked or data.get("fresh") is False
        """False for most nodes, so that loops over the whole fleet can skip them without parsing `fields`."""
        state = UNSEEN if self.expired else clean(data.get("state")) or UNSEEN
        if state != self.state:
            self.state = state
            self.began = None
        self.is_busy = self.state == "degraded" and only_busy(self.causes)
        self.rank: float = RANK.get(self.state, 0)
        if not self.is_host:  # it stands last, and is no trouble
            self.rank = len(RANK)
        elif (self.maintenance == "drain_failed" or data.get("overdue") is True) and self.state != UNSEEN:
            self.rank = min(self.rank, RANK["degraded"])
        elif self.is_busy:
            self.rank += 0.5
        elif self.away:
            self.rank = RANK["alive"] - 0.5 if self.state == "leaving" else RANK["dead"] + 0.5

    def update(self, data: Row, now: float) -> None:
        """Takes a newer row of the same node, and adds a sample to its history."""
        self._read(data, now)
        if not isinstance(data.get("history"), list):
            self._sample(now)

    def _sample(self, now: float) -> None:
        cpu = finite_number(self.data.get("cpu"))
        permille = None if cpu is None else round(cpu * 1000)
        if self.history and now - self.sampled < self.period_ms / 1000 * 0.8:
            self.history[-1] = permille
            return
        self.history.append(permille)
        del self.history[:-HISTORY_SAMPLES]
        self.sampled = now

    @property
    def fields(self) -> ListedNode:
        if self._fields is None:
            self._fields = decode_node(self.data)
        return self._fields

    def figure(self, key: NumberKey) -> float | None:
        """Returns the number that a column or filter names; None if it is unknown or invalid."""
        return finite_number(self.data.get(key))

    def metric(self, metric: HostMetric) -> float | None:
        """Returns the value of one of `HOST_METRICS`; None if it is unknown or invalid."""
        return finite_number(metric.of(self.data))

    def text(self, key: TextKey) -> str:
        """Returns a field as text that is safe to print; empty if it is unknown."""
        return clean(self.data.get(key))

    def flag(self, key: FlagKey) -> bool:
        return self.data.get(key) is True

    def age_ms(self, now: float) -> float | None:
        """Milliseconds since the answering node last had news of this one."""
        seen = self.fields.last_seen_ms
        return None if seen is None else seen + (now - self.received) * 1000

    def since_ms(self, now: float) -> float | None:
        """Milliseconds for which the node has been in this state, as far as any node has seen it."""
        since = self.fields.since_ms
        seen = None if since is None else since + (now - self.received) * 1000
        return seen if self.began is None else max(seen or 0.0, (now - self.began) * 1000)

    def is_stale(self, now: float) -> bool:
        """Returns True if its figures are older than three periods. A dead node's figures always are, so they
        don't count."""
        age = self.age_ms(now)
        if self.away:
            return True
        return self.state != "dead" and age is not None and age > STALE_PERIODS * self.period_ms

    def left_ms(self, now: float) -> float | None:
        """Milliseconds until the deadline of its drain or maintenance; None without one, negative once it is past."""
        fields = self.fields
        until = fields.maintenance_until_ms if fields.deadline_ms is None else fields.deadline_ms
        return None if until is None else until - (now - self.received) * 1000

    @property
    def word(self) -> str:
        """State as people read it: `drained` for a draining node that has nothing left to stop."""
        if self.away and self.state == "leaving":
            return "left"
        if self.state != "draining":
            return self.state
        return (
            "drained"
            if self.maintenance == "maintenance" or self.has_cause(CauseCode.DRAINED)
            else self.state
        )

    @property
    def label(self) -> str:
        """The word beside its sign on a screen. Scripts and notifications use `word`."""
        if self.state == "alive" and self.role == PROBLEM:
            return PROBLEM
        return self.word or "unknown"

    def label_age(self, now: float) -> str:
        """Returns how long `label` has applied. Empty for a problem, which didn't begin when the state did."""
        return "" if self.label == PROBLEM else age(self.since_ms(now))

    @property
    def role(self) -> str:
        """The sign and colour that it has, and by which it is counted: its state, or PROBLEM."""
        has_problem = self.has_listed_problem or (bool(self.causes) and not self.is_busy)
        if not has_problem or not self.is_host:
            return self.state
        # Load comes and goes, and must not change how a problem is shown.
        return PROBLEM if self.state == "alive" or self.is_degraded_by_load else self.state

    @property
    def is_degraded_by_load(self) -> bool:
        """True if it would be alive without its load. Unlike a busy host, it may also have a problem."""
        return self.state == "degraded" and only_busy(ailments(self.causes))

    def has_cause(self, code: CauseCode) -> bool:
        return any(cause.code == code for cause in self.causes)

    @property
    def is_remote(self) -> bool:
        """True if only the publisher of its mesh reports it. No round trip to it is measured then."""
        return self.fields.source == "directory"

    @property
    def host(self) -> str:
        """Hostname of its machine; empty if its build doesn't report it."""
        return self.fields.host or "" if "away" in self.data else ""

    def planned_text(self, now: float) -> str:
        """Returns who has put the node out of service, when, why and until when: `by ops, 2h ago: new disk`; empty if
        unknown."""
        if (planned := self.fields.planned) is None:
            return ""
        passed_ms = (now - self.received) * 1000
        end = ""
        if planned.ends_in_ms is not None:
            left_ms = planned.ends_in_ms - passed_ms
            left = countdown(left_ms) if left_ms < COUNTED_DOWN_MS else age(left_ms)
            end = f", {left} left" if left_ms > 0 else f", {age(-left_ms)} past its planned end"
        text = f"by {planned.by}, {age(planned.age_ms + passed_ms)} ago{end}"
        if planned.reason:
            text += f": {planned.reason}"
        return text

    @property
    def orders_text(self) -> str:
        """Returns the commands that wait until the node is back: `when it is back: drain by ops, until 12-31 15:20`; empty
        without one."""
        phrases = [
            f"{order.op.replace('_', ' ')} by {order.by}, until {minute(order.until_ms)}"
            for order in self.fields.orders
        ]
        return f"when it is back: {'; '.join(phrases)}" if phrases else ""

    def cordon_text(self, now: float) -> str:
        """Returns that the node is cordoned, and by whom; empty if it isn't."""
        if not self.fields.cordoned:
            return ""
        return " ".join(filter(None, ("cordoned", self.planned_text(now)))) + (
            "" if self.fields.planned else ": takes no new work"
        )

    @property
    def clock_trouble(self) -> str:
        """Returns `clock 1h ahead of the others` if its clock is wrong; empty if not."""
        if not self.causes or not self.present:
            return ""
        return next((cause.detail for cause in self.causes if cause.code == CauseCode.CLOCK), "")

    @property
    def runs_old_code(self) -> bool:
        """True if the node says that the code on its disk is newer than the code it runs."""
        return self.fields.fresh is False and self.present

    @property
    def present(self) -> bool:
        return self.state in PRESENT_STATES

    @property
    def daemons(self) -> tuple[int, int] | None:
        """Number of running daemons and of all; None if unknown."""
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
        """Evidence of a dead node's end; empty if there is none."""
        return self.fields.evidence or DeathEvidence()

    @property
    def reason(self) -> str:
        """Reason of its state: the evidence for a dead node, else the node's own words."""
        if self.state == "dead":
            kind, by, text = self.evidence.kind, self.evidence.by, self.evidence.text
            names = ", ".join(name.removeprefix(f"{self.mesh}.") for name in by)
            if names and kind == "exited":
                return f"process has exited, or a firewall closed its port; seen by {names}"
            if names and kind == "silent":
                return f"no answer to {names}: host down, frozen or disconnected"
            description = text or kind
            return f"{description}: by {names}" if description and names else description or names
        return self.evidence.text if self.away else self.fields.reason or ""

    @property
    def search(self) -> str:
        """All texts of the row in lower case, for bare words and regular expressions."""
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
    """Reads a sample that is no plain integer. Nearly all are, and a full frame of a large fleet has 300,000."""
    known = finite_number(value)
    return None if known is None else int(known)


_MARKING = frozenset({"incompatible", "suspect", "cordoned", "workstation"})


def node_marks(
    row: NodeRow, me: str = "", holders: Collection[str] = (), lease: str = UNICODE.lease
) -> list[tuple[str, str, str]]:
    """Returns (word, role, advice) for everything about a node that needs attention, the worst first.

    `holders`: ids of the nodes that hold a mesh's lease.
    """
    found: list[tuple[str, str, str]] = []
    data = row.data
    holds = row.id in holders
    if row.id != me and not holds and data.get("fresh") is not False and not (_MARKING & data.keys()):
        return found
    if row.fields.incompatible:
        theirs = row.fields.wire
        found.append(("INCOMPATIBLE", "hot", f"uses protocol {theirs or '?'}: update the older one"))
    if row.clock_trouble:
        found.append(("CLOCK", "hot", "check time synchronisation there"))
    if row.runs_old_code:
        found.append(
            ("STALE", "hot", "runs an older version than the one installed on its host: update restarts it")
        )
    if row.fields.suspect:
        found.append(("no answer", "hot", "other nodes are checking it; dead if it still doesn't respond"))
    if row.fields.cordoned and row.state != "draining":
        found.append(("cordoned", "text", "takes no new work"))
    if row.fields.workstation:
        found.append(("workstation", "text", "an operator's own machine: only its name selects it"))
    if (max_role := row.fields.max_role) not in (None, "admin"):
        found.append(
            (f"max_role {max_role}", "text", "refuses commands above this role; excluded from the spec")
        )
    if row.fields.behind_nat:
        found.append(("behind NAT", "text", "reached from outside through a node that has a link to it"))
    if holds:
        found.append((f"{lease} publisher", "text", f"publishes {row.mesh} to other meshes"))
    if me and row.id == me:
        word = row.fields.connection or "you"
        found.append((word, "accent", "the node that this console is connected to"))
    return found


def node_rows(documents: Iterable[Row], now: float = 0.0) -> list[NodeRow]:
    """Returns rows from documents that are read once, such as those of `qd nodes`."""
    return [NodeRow(data, now) for data in documents if isinstance(data, Mapping) and data.get("id")]
