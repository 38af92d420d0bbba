"""Rows for members: one node's view of its mesh as `qd nodes`, the console and `watch` show it.

`ListedNode` declares the keys; their order here is the order of `--json`. Ages are computed when a row is built, by this
host's monotonic clock. Unknown values are None.
"""

from collections.abc import Callable, Mapping

import msgspec

from agent.chain.admin.admin_state import AdminState, Planned
from agent.chain.admin.orders import Order
from agent.mesh.inventory.inventory_entry import (
    Entry,
    away_member,
    departure_text,
    evidence_text,
    may_be_suspended,
)
from agent.protocol.api.lists import Row
from agent.protocol.host_metrics import displayed_disk_usage, metric_fields, metrics_of
from agent.system.clocks.steady_clock import steady_ms
from discovery.directory import RemoteNode
from discovery.host_facts import HostFacts
from discovery.identity import id_text
from discovery.lifecycle import EVIDENCE_TEXT, Evidence, State
from discovery.member import Member, Record, Vitals, addr_text
from discovery.nat import is_behind_nat
from discovery.wire import PAST_UNKNOWN

MIB = 1 << 20

VITALS_PERIOD_S = 5.0
PROBE_PERIOD_MIN_S = 1.0
REMOTE_PERIOD_MS = 5_000
"""Interval at which another mesh's publisher sends the last-seen times of its nodes."""
VITALS_MAX_AGE_PERIODS = 6
"""Number of probe periods after which load metrics are hidden, because outdated values would mislead."""
GONE_STATES = (State.DEAD, State.LEAVING)
HISTORY_STEP_PERMILLE = 5
"""Resolution of the CPU history, which has one byte per sample."""


class MemberRows(msgspec.Struct):
    """Builds the rows of `qd nodes` from gossip members."""

    own_id: int
    name_of: Callable[[int], str]
    udp_unreachable: Mapping[int, float] = msgspec.field(default_factory=dict)
    """Live members from which this node receives no UDP packets, by id."""
    cpu_history: Mapping[int, bytes] = msgspec.field(default_factory=dict)
    """Each member's recent CPU load samples, by id (`Swim.load_history`)."""
    incompatible: set[int] = msgspec.field(default_factory=set)
    """Members whose last packet had another wire version."""
    machine: Callable[[int], HostFacts | None] = lambda node: None
    """Returns the facts that a member of this mesh sends about its host."""

    is_across_nat: Callable[[Member], bool] = lambda member: False
    """Returns True if NAT blocks this node's UDP packets to a member, which isn't reported as a problem."""
    is_host: bool = True
    """False if this node is a console or workstation, for which blocked UDP isn't a problem."""

    planned: Mapping[int, Mapping[str, Planned]] = msgspec.field(default_factory=dict)
    """The cordons, drains and maintenance that operators have started, by node id and op name."""

    orders: Mapping[int, Mapping[str, Order]] = msgspec.field(default_factory=dict)
    """Commands that are queued for offline members of this mesh, by node id and op id."""

    def apply_admin_state(self, state: AdminState) -> None:
        """Updates each node's planned downtime (`planned`) and queued commands (`orders`) from the admin log."""
        self.planned = {int(node, 16): each.planned for node, each in state.nodes.items() if each.planned}
        orders: dict[int, dict[str, Order]] = {}
        for op_id, order in state.orders.items():
            if order.ended is None:
                orders.setdefault(int(order.args.node, 16), {})[op_id] = order
        self.orders = orders

    def row(self, member: Member, now: float, *, others: int, history: bool = False) -> Row:
        """Returns one node's row for `qd nodes`. `ListedNode` documents its keys.

        `others` is the number of other live members. The more there are, the less often each is probed, and the longer
        its load metrics (vitals) count as current. `history` adds recent CPU samples.
        """
        record = member.record
        is_self = member.id == self.own_id
        is_gone = member.state in GONE_STATES
        is_probed = not (is_self or is_gone)
        state = _displayed_state(member)
        period_s = VITALS_PERIOD_S if is_self else max(PROBE_PERIOD_MIN_S, float(others))
        vitals, vitals_age_ms = _current_vitals(member, now, period_s)
        deadline_ms = _deadline_ms(member, now)
        planned = self._planned(record, state)
        facts = member.machine_at(now) if isinstance(member, RemoteNode) else self.machine(member.id)

        # One literal, because the order of the keys is that of `--json`.
        row: Row = {
            "id": id_text(record.id),
            "name": record.name,
            "mesh": record.mesh,
            "kind": record.kind,
            "state": state.word,
            "since_ms": _ms(now - member.since),
            "source": "self" if is_self else "gossip",
            **_load_fields(vitals),
            "rtt_ms": round(member.rtt_s * 1000, 3) if is_probed and member.rtt_s is not None else None,
            "addr": _address(member),
            "build": record.build or None,
            "fresh": record.fresh,
            "wire": record.wire,
            "maintenance": record.maintenance,
            "maintenance_until_ms": deadline_ms if record.maintenance == "entering_maintenance" else None,
            "cordoned": record.has_cordon,
            "planned": planned,
            "orders": _pending_orders(self.orders[record.id]) if record.id in self.orders else [],
            "overdue": _is_overdue(planned),
            "daemons": _daemon_counts(vitals),
            "failures": vitals.failures if vitals else None,
            **_patch_fields(vitals),
            "last_seen_ms": 0 if is_self else _ms(now - member.heard_at),
            "tags": dict(record.tags),
            "evidence": self.evidence(member, now),
            "period_ms": round(period_s * 1000),
            "vitals_age_ms": vitals_age_ms,
            "incarnation": record.incarnation,
            "suspect": member.suspect_since is not None and not is_gone,
            **_host_fields(facts),
            "away": False,
            "reason": self._reason(member),
            "causes": _causes(record, gone=is_gone),
            "deadline_ms": deadline_ms,
            "capacity": _capacity(record),
            "workstation": record.workstation,
            "level": record.level or None,
            "max_role": record.max_role,
            "restriction": record.restriction or None,
            "read_only": record.is_read_only,
            "udp": member.id not in self.udp_unreachable if is_probed else None,
            "behind_nat": is_behind_nat(member) and not is_gone,
            "incompatible": member.id in self.incompatible,
            "expired": False,
            "user": facts.user if facts and facts.user else None,
        }
        if history:
            row["history"] = _history_permille(self.cpu_history.get(record.id, b""))
        return row

    def _planned(self, record: Record, state: State) -> Row | None:
        """Returns who started a node's maintenance, drain or cordon, when and why, or None if no operator did."""
        in_effect = {
            "maintenance": record.maintenance != "active",
            "drain": state is State.DRAINING,
            "cordon": record.cordoned,
        }
        now_ms = steady_ms()
        planned_by_op = {op: each.as_of(now_ms) for op, each in self.planned.get(record.id, {}).items()}
        for op, is_in_effect in in_effect.items():
            planned = planned_by_op.get(op)
            if is_in_effect and planned is not None:
                return {
                    "op": op,
                    "by": planned.by,
                    "at_ms": planned.at_ms,
                    "age_ms": max(0, now_ms - planned.at_ms),
                    "reason": planned.reason,
                    "ends_in_ms": None if planned.until_ms is None else planned.until_ms - now_ms,
                }
        return None

    def _reason(self, member: Member) -> str | None:
        """Returns the reason that a member reports for its state, followed by a note if UDP to the member is blocked."""
        if member.state is State.DEAD:
            return None
        reasons = [member.record.reason]
        is_udp_blocked = member.id in self.udp_unreachable and not self.is_across_nat(member)
        if is_udp_blocked and self.is_host and member.record.is_host:
            reasons.append(f"UDP is blocked between it and {self.name_of(self.own_id)}")
        return "; ".join(filter(None, reasons)) or None

    def remote_row(self, member: RemoteNode, now: float, *, silent_s: float | None) -> Row:
        """Returns the row of a node in another mesh.

        `silent_s` is the time since the last message from that mesh, if its directory entry has expired. The node's
        state and metrics are then shown as unknown, and not as dead.
        """
        row = self.row(member, now, others=0)
        row["source"] = "directory"
        row["rtt_ms"] = None
        row["period_ms"] = REMOTE_PERIOD_MS
        row["expired"] = silent_s is not None
        if row["evidence"] is not None:  # Only the other mesh knows the names of the witnesses.
            row["evidence"] = _evidence(member, list(member.by_names), now)
        if silent_s is None:
            return row
        return {
            **row,
            "state": None,
            "since_ms": _ms(silent_s),
            "evidence": None,
            "suspect": False,
            "causes": [],
            "reason": f"unreachable: no message from mesh {member.record.mesh}",
            "cpu": None,
            "mem": None,
            "disk": None,
            "failures": None,
            "deadline_ms": None,
            "vitals_age_ms": None,
            **_patch_fields(None),
            **metric_fields(),
            "disk_mount": None,
            "daemons": _daemon_counts(None),
        }

    def evidence(self, member: Member, now: float) -> Row | None:
        """Returns how a node's death was detected (such as by a timeout) and by which nodes; None if it isn't dead."""
        if member.evidence is None or member.state is not State.DEAD:
            return None
        return _evidence(member, [self.name_of(node) for node in member.evidence_by], now)

    def missing_row(self, entry: Entry, now: float, wall_ms: int) -> Row:
        """Returns the row of an offline node from its inventory entry, which has the last known state."""
        member = away_member(entry, now, wall_ms)
        departure = entry.known.gone
        row = self.row(member, now, others=0)
        evidence: Row | None = None
        if departure is not None:
            evidence = {
                "kind": departure.evidence.value,
                "by": list(departure.by),
                "text": evidence_text(entry),
            }
        return {**row, "away": True, "evidence": evidence, "reason": None, "fresh": None}

    def remote_missing_row(self, member: RemoteNode, now: float) -> Row:
        """Returns the `qd nodes` row of an offline node in another mesh, from the data that its mesh publishes."""
        row = self.remote_row(member, now, silent_s=None)
        kind = member.evidence or Evidence.LEFT
        by = list(member.by_names)
        text = departure_text(kind, by, dead=member.state is State.DEAD)
        evidence: Row = {"kind": kind.value, "by": by, "text": text}
        return {**row, "away": True, "evidence": evidence, "reason": None, "fresh": None}


def row_version(member: Member) -> tuple[object, ...]:
    """Returns a value that changes whenever watchers should get a member's row again."""
    return member.change_key, member.vitals, member.vitals_at, int(member.last_seen)


def spawned_row(node: str, name: str, mesh: str, kind: str, addr: str | None, age_s: float) -> Row:
    """Returns a placeholder row for a locally started node that hasn't joined the gossip yet."""
    return {
        "id": node,
        "name": name,
        "mesh": mesh,
        "kind": kind,
        "state": State.JOINING.word,
        "since_ms": _ms(age_s),
        "source": "spawned",
        "cpu": None,
        "mem": None,
        "disk": None,
        "disk_mount": None,
        "rtt_ms": None,
        **metric_fields(),
        "addr": addr,
        "build": None,
        "fresh": None,
        "wire": None,
        "maintenance": None,
        "maintenance_until_ms": None,
        "cordoned": None,
        "planned": None,
        "orders": [],
        "overdue": False,
        "daemons": {"running": None, "total": None},
        "failures": None,
        **_patch_fields(None),
        "last_seen_ms": None,
        "tags": {},
        "evidence": None,
        **_host_fields(None),
        "away": False,
        "workstation": None,
        "level": None,
        "max_role": None,
        "restriction": None,
        "read_only": False,
        "behind_nat": None,
        "causes": [],
    }


def _displayed_state(member: Member) -> State:
    """Returns a member's state, but LEAVING instead of DEAD for a node that may just be switched off or suspended."""
    may_be_off = member.record.workstation or may_be_suspended(member.record, member.evidence)
    if may_be_off and member.state is State.DEAD:
        return State.LEAVING
    return member.state


def _current_vitals(member: Member, now: float, period_s: float) -> tuple[Vitals | None, int | None]:
    """Returns (load metrics, their age in ms), or (None, None) if the metrics are outdated or the node is gone."""
    if member.vitals is None or member.vitals_at is None:
        return member.vitals, None
    age_s = now - member.vitals_at
    max_age_s = VITALS_MAX_AGE_PERIODS * max(period_s, VITALS_PERIOD_S)
    if member.state in GONE_STATES or age_s > max_age_s:
        return None, None
    return member.vitals, _ms(age_s)


def _load_fields(vitals: Vitals | None) -> Row:
    if vitals is None:
        return {"cpu": None, "mem": None, "disk": None, "disk_mount": None, **metric_fields()}
    return {
        "cpu": _fraction(vitals.cpu),
        "mem": _fraction(vitals.mem),
        "disk": _fraction(displayed_disk_usage(vitals)),
        "disk_mount": vitals.fullest_mount,
        **metric_fields(metrics_of(vitals)),
    }


def _history_permille(samples: bytes) -> list[int | None]:
    return [None if sample == PAST_UNKNOWN else HISTORY_STEP_PERMILLE * sample for sample in samples]


def _deadline_ms(member: Member, now: float) -> int | None:
    """Returns the time that a node has left to finish its update or drain, which is negative if it is overdue.

    Returns None if the node has announced no deadline, or is gone.
    """
    if member.record.deadline_ms is None or member.state in GONE_STATES:
        return None
    return round(member.record.deadline_ms - (now - member.received) * 1000)


def _is_overdue(planned: Row | None) -> bool:
    """Returns True if a maintenance, drain or cordon is still in effect after its planned end."""
    ends_in_ms = planned["ends_in_ms"] if planned else None
    return isinstance(ends_in_ms, int) and ends_in_ms < 0


def _address(member: Member) -> str | None:
    """Returns the address at which a member was reached, or else the first address that it advertises."""
    if member.addr:
        return addr_text(member.addr)
    advertised = member.record.addrs
    return addr_text(advertised[0]) if advertised else None


def _evidence(member: Member, by: list[str], now: float) -> Row:
    assert member.evidence is not None
    text = EVIDENCE_TEXT[member.evidence]
    if member.evidence is Evidence.EXITED:
        text = f"{text}: refused to {', '.join(by)}" if by else text
    elif member.evidence is Evidence.SILENT:
        text = f"no answer for {round(now - member.last_seen)} s: the host is down, suspended or unreachable"
    return {"kind": member.evidence.value, "by": by, "text": text}


def _pending_orders(orders: Mapping[str, Order]) -> list[Row]:
    """Returns a row for each queued command that hasn't expired."""
    return [
        {"id": op_id, "op": order.args.op, "by": order.by, "until_ms": order.until_ms}
        for op_id, order in orders.items()
        if order.until_ms > steady_ms()
    ]


def _causes(record: Record, *, gone: bool) -> list[Row] | None:
    """Returns a code and a detail for each reason that a node reports for its state, such as for being Degraded.

    Returns None if they didn't fit into the node's record, and otherwise an empty list if the node is `gone`.
    """
    if record.causes is None:
        return None
    if gone:
        return []
    return [{"code": cause.code, "detail": cause.detail} for cause in record.causes]


def _ms(seconds: float) -> int:
    return max(0, round(seconds * 1000))


def _fraction(permille: int | None) -> float | None:
    return None if permille is None else permille / 1000


def _host_fields(machine: HostFacts | None) -> Row:
    """Returns the host facts of a row. They are None until the node's facts have arrived."""
    if machine is None:
        return {"host": None, "os": None, "uptime_ms": None}
    return {"host": machine.host or None, "os": machine.os or None, "uptime_ms": machine.up_ms}


def _capacity(record: Record) -> Row | None:
    """Returns the cores and the bytes of memory that a node has for daemons."""
    if record.millicores is None and record.memory_mib is None:
        return None
    return {
        "cpu": None if record.millicores is None else record.millicores / 1000,
        "memory": None if record.memory_mib is None else record.memory_mib * MIB,
    }


def _patch_fields(vitals: Vitals | None) -> Row:
    counts = vitals and vitals.patches
    return {
        "patches": counts.pending if counts else None,
        "security_patches": counts.security if counts else None,
        "reboot_needed": counts.reboot_needed if counts else None,
    }


def _daemon_counts(vitals: Vitals | None) -> Row:
    if vitals is None:
        return {"running": None, "total": None}
    return {"running": vitals.daemons_running, "total": vitals.daemons_total}
