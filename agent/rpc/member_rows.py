"""Rows for members: one node's view of its mesh as `qd nodes`, the console and `watch` show it.

`ListedNode` declares the keys; their order here is the order of `--json`. Ages are computed when a row is built, by this
host's monotonic clock. Unknown values are None.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from agent.chain.admin.admin_state import AdminState, Planned
from agent.chain.admin.orders import Order
from agent.core.api.lists import Row
from agent.core.host_metrics import displayed_disk_usage, metric_fields, metrics_of
from agent.mesh.inventory.inventory_entry import (
    Entry,
    away_member,
    departure_text,
    evidence_text,
    may_be_suspended,
)
from agent.process.event_log import wall_ms
from discovery.directory import RemoteNode
from discovery.host_facts import HostFacts
from discovery.identity import id_text
from discovery.levels import WORKSTATIONS, level_of, supports
from discovery.lifecycle import EVIDENCE_TEXT, Evidence, State
from discovery.member import Member, Record, Vitals, addr_text
from discovery.nat import is_behind_nat
from discovery.wire import PAST_UNKNOWN

MIB = 1 << 20

VITALS_PERIOD_S = 5.0
PROBE_PERIOD_MIN_S = 1.0
REMOTE_PERIOD_MS = 5_000
"""Interval at which a publisher sends the times when it last heard from its nodes."""
VITALS_MAX_AGE_PERIODS = 6
"""Loads older than this many periods are not shown: an old figure is worse than none."""


class MemberRows(msgspec.Struct):
    """Builds rows from members. `resolve` returns the name of a node id, for evidence."""

    me: int
    resolve: Callable[[int], str]
    lost: Mapping[int, float] = msgspec.field(default_factory=dict)
    """Live members from which this node gets no datagrams."""
    past: Mapping[int, bytes] = msgspec.field(default_factory=dict)
    """Recent processor load of members, as they have sent it (`Swim.past`)."""
    incompatible: set[int] = msgspec.field(default_factory=set)
    """Members whose last packet had another wire version."""
    machine: Callable[[int], HostFacts | None] = lambda node: None
    """Returns the facts that a member of this mesh sends about its host."""

    is_across_nat: Callable[[Member], bool] = lambda member: False
    """Returns True for a member whose router keeps out this node's datagrams, which is no fault."""
    is_host: bool = True
    """False on a console or workstation. No port has to be open to or from those."""

    planned: Mapping[int, Mapping[str, Planned]] = msgspec.field(default_factory=dict)
    """Cordons, drains and maintenances that operators have begun, for members of this mesh."""

    orders: Mapping[int, Mapping[str, Order]] = msgspec.field(default_factory=dict)
    """Commands that are queued for offline members of this mesh, by node id and op id."""

    def keep_admin_state(self, state: AdminState) -> None:
        """Takes from the admin chain who has begun what on which node, and which commands wait for nodes."""
        self.planned = {int(node, 16): each.planned for node, each in state.nodes.items() if each.planned}
        orders: dict[int, dict[str, Order]] = {}
        for op_id, order in state.orders.items():
            if order.ended is None:
                orders.setdefault(int(order.args.node, 16), {})[op_id] = order
        self.orders = orders

    def row(self, member: Member, now: float, *, others: int, history: bool = False) -> Row:
        """Returns the row of one node. `others` is the number of other present members, from which the probe period
        follows."""
        mine = member.id == self.me
        record = member.record
        gone = member.state is State.DEAD or member.state is State.LEAVING
        workstation = record.workstation
        may_be_off = workstation or may_be_suspended(record, member.evidence)
        state = State.LEAVING if gone and may_be_off else member.state
        period_s = VITALS_PERIOD_S if mine else max(PROBE_PERIOD_MIN_S, float(others))
        vitals = member.vitals
        vitals_age_s = None
        if vitals is not None and member.vitals_at is not None:
            vitals_age_s = now - member.vitals_at
            if gone or vitals_age_s > VITALS_MAX_AGE_PERIODS * max(period_s, VITALS_PERIOD_S):
                vitals = None
        addr = member.addr or (record.addrs[0] if record.addrs else None)
        deadline_ms = None
        if record.deadline_ms is not None and not gone:
            deadline_ms = round(record.deadline_ms - (now - member.received) * 1000)
        planned = self._planned(record, state)
        ends_in_ms = planned["ends_in_ms"] if planned else None
        row: Row = {
            "id": id_text(record.id),
            "name": record.name,
            "mesh": record.mesh,
            "kind": record.kind,
            "state": state.word,
            "since_ms": _ms(now - member.since),
            "source": "self" if mine else "gossip",
            "cpu": _share(vitals.cpu if vitals else None),
            "mem": _share(vitals.mem if vitals else None),
            "disk": _share(displayed_disk_usage(vitals) if vitals else None),
            "disk_mount": vitals.fullest_mount if vitals else None,
            **metric_fields(metrics_of(vitals) if vitals else ()),
            "rtt_ms": None if mine or gone or member.rtt_s is None else round(member.rtt_s * 1000, 3),
            "addr": addr_text(addr) if addr else None,
            "build": record.build or None,
            "fresh": record.fresh,
            "wire": record.wire,
            "maintenance": record.maintenance,
            "maintenance_until_ms": deadline_ms if record.maintenance == "entering_maintenance" else None,
            "cordoned": record.has_cordon,
            "planned": planned,
            "orders": _pending_orders(self.orders[record.id]) if record.id in self.orders else [],
            "overdue": isinstance(ends_in_ms, int) and ends_in_ms < 0,
            "daemons": _daemons(vitals),
            "failures": vitals.failures if vitals else None,
            **_patches(vitals),
            "last_seen_ms": 0 if mine else _ms(now - member.heard_at),
            "tags": dict(record.tags),
            "evidence": self.evidence(member, now),
            "period_ms": round(period_s * 1000),
            "vitals_age_ms": None if vitals is None or vitals_age_s is None else _ms(vitals_age_s),
            "incarnation": record.incarnation,
            "suspect": member.suspect_since is not None and not gone,
            **_machine(member.machine_at(now) if isinstance(member, RemoteNode) else self.machine(member.id)),
            "away": False,
            "reason": None if member.state is State.DEAD else self._reason(member),
            "causes": _causes(record, gone=gone),
            "deadline_ms": deadline_ms,
            "capacity": _capacity(record),
            "workstation": workstation if supports(record, WORKSTATIONS) else None,
            "level": level_of(record),
            "max_role": record.max_role,
            "restriction": record.restriction or None,
            "udp": None if mine or gone else member.id not in self.lost,
            "behind_nat": is_behind_nat(member) and not gone,
            "incompatible": member.id in self.incompatible,
            "expired": False,
        }
        if history:
            past = self.past.get(record.id, b"")
            row["history"] = [None if sample == PAST_UNKNOWN else 5 * sample for sample in past]
        return row

    def _planned(self, record: Record, state: State) -> Row | None:
        """Returns who has put the node out of service, when and why; None if it isn't, or if nobody did that by a
        command."""
        in_effect = {
            "maintenance": record.maintenance != "active",
            "drain": state is State.DRAINING,
            "cordon": record.cordoned,
        }
        now_ms = wall_ms()
        begun = {op: each.as_of(now_ms) for op, each in self.planned.get(record.id, {}).items()}
        for op, is_in_effect in in_effect.items():
            planned = begun.get(op)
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
        """Returns the reason that the node gives for its state, with problems on the way to it."""
        return "; ".join(filter(None, (member.record.reason, self._udp_problem(member)))) or None

    def _udp_problem(self, member: Member) -> str:
        if (
            member.id not in self.lost
            or self.is_across_nat(member)
            or not (self.is_host and member.record.is_host)
        ):
            return ""
        return f"UDP is blocked between it and {self.resolve(self.me)}"

    def remote_row(self, member: RemoteNode, now: float, *, silent_s: float | None) -> Row:
        """Returns the row of a node of another mesh, from its publisher. `silent_s` is given for an expired mesh:
        seconds without news from it. Its nodes are then out of sight, which is no death."""
        row = self.row(member, now, others=0)
        row["source"] = "directory"
        row["rtt_ms"] = None
        row["period_ms"] = REMOTE_PERIOD_MS
        row["expired"] = silent_s is not None
        if row["evidence"] is not None:
            row["evidence"] = self._remote_evidence(member, now)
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
            **_patches(None),
            **metric_fields(),
            "disk_mount": None,
            "daemons": _daemons(None),
        }

    def _remote_evidence(self, member: RemoteNode, now: float) -> Row:
        """Returns the evidence for a death in another mesh, with the witnesses that its publisher names."""
        assert member.evidence is not None
        return _evidence(member, list(member.by_names), now)

    def evidence(self, member: Member, now: float) -> Row | None:
        """Returns the evidence that a node is dead, or None while it is not."""
        if member.evidence is None or member.state is not State.DEAD:
            return None
        return _evidence(member, [self.resolve(node) for node in member.evidence_by], now)

    def missing_row(self, entry: Entry, now: float, wall_ms: int) -> Row:
        """Returns the row of a missing node, as it was last known."""
        member = away_member(entry, now, wall_ms)
        gone = entry.known.gone
        row = self.row(member, now, others=0)
        evidence: Row | None = None
        if gone is not None:
            evidence = {"kind": gone.evidence.value, "by": list(gone.by), "text": evidence_text(entry)}
        return {**row, "away": True, "evidence": evidence, "reason": None, "fresh": None}

    def remote_missing_row(self, member: RemoteNode, now: float) -> Row:
        """Returns the row of a missing node of another mesh, from its publisher."""
        row = self.remote_row(member, now, silent_s=None)
        how = member.evidence or Evidence.LEFT
        by = list(member.by_names)
        evidence: Row = {
            "kind": how.value,
            "by": by,
            "text": departure_text(how, by, dead=member.state is State.DEAD),
        }
        return {**row, "away": True, "evidence": evidence, "reason": None, "fresh": None}


def stamp(member: Member) -> tuple[object, ...]:
    """Returns a value that changes whenever watchers should get a member's row again."""
    return member.change_key, member.vitals, member.vitals_at, int(member.last_seen)


def spawned_row(node: str, name: str, mesh: str, kind: str, addr: str | None, age_s: float) -> Row:
    """Returns the row of a node that this home has started and that gossip doesn't know yet. Only facts about its
    process are known."""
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
        **_patches(None),
        "last_seen_ms": None,
        "tags": {},
        "evidence": None,
        **_machine(None),
        "away": False,
        "workstation": None,
        "level": None,
        "max_role": None,
        "restriction": None,
        "behind_nat": None,
        "causes": [],
    }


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
        if order.until_ms > wall_ms()
    ]


def _causes(record: Record, *, gone: bool) -> list[Row] | None:
    """Returns the causes of a node's state; None if its version doesn't send them."""
    if record.causes is None:
        return None
    if gone:
        return []
    return [{"code": cause.code, "detail": cause.detail} for cause in record.causes]


def _ms(seconds: float) -> int:
    return max(0, round(seconds * 1000))


def _share(permille: int | None) -> float | None:
    return None if permille is None else permille / 1000


def _machine(machine: HostFacts | None) -> Row:
    """Returns the host facts of a row. They are None for nodes whose build doesn't send them."""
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


def _patches(vitals: Vitals | None) -> Row:
    counts = vitals and vitals.patches
    return {
        "patches": counts.pending if counts else None,
        "security_patches": counts.security if counts else None,
        "reboot_needed": counts.reboot_needed if counts else None,
    }


def _daemons(vitals: Vitals | None) -> Row:
    if vitals is None:
        return {"running": None, "total": None}
    return {"running": vitals.daemons_running, "total": vitals.daemons_total}
