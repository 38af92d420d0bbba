"""The fields of a node's row that screens read. `qd nodes --help` explains them; an older node lacks some."""

from __future__ import annotations

import msgspec


class Evidence(msgspec.Struct, frozen=True):
    kind: str = ""
    by: tuple[str, ...] = ()
    text: str = ""


class PlannedWork(msgspec.Struct, frozen=True):
    by: str = ""
    age_ms: float = 0.0
    reason: str | None = None
    ends_in_ms: float | None = None


class WaitingOrder(msgspec.Struct, frozen=True):
    op: str = ""
    by: str = ""
    until_ms: float | None = None


class DaemonCounts(msgspec.Struct, frozen=True):
    running: int | None = None
    total: int | None = None


class NodeFields(msgspec.Struct, frozen=True):
    source: str = ""
    connection: str = ""
    """How the console is connected to it, if it stands in for the console's own node."""
    reason: str | None = None
    evidence: Evidence | None = None
    since_ms: float | None = None
    last_seen_ms: float | None = None
    rtt_ms: float | None = None
    suspect: bool | None = None
    udp: bool | None = None
    behind_nat: bool | None = None

    host: str | None = None
    addr: str | None = None
    os: str | None = None
    uptime_ms: float | None = None
    capacity: dict[str, float | None] | None = None
    tags: dict[str, str] = {}
    workstation: bool | None = None
    max_role: str | None = None

    cpu: float | None = None
    disk: float | None = None
    disk_mount: str | None = None
    daemons: DaemonCounts | None = None
    failures: float | None = None
    patches: float | None = None
    security_patches: float | None = None
    reboot_needed: bool | None = None

    build: str | None = None
    fresh: bool | None = None
    wire: int | None = None
    incompatible: bool | None = None
    incarnation: int | None = None

    maintenance: str | None = None
    maintenance_until_ms: float | None = None
    deadline_ms: float | None = None
    cordoned: bool | None = None
    overdue: bool | None = None
    planned: PlannedWork | None = None
    orders: tuple[WaitingOrder, ...] = ()
