"""RPC methods that return the full details of one node (`NodePage`), such as its daemons, peers and failures."""

from typing import NotRequired, TypedDict

from agent.protocol.api.engine_snapshot import (
    AvoidedPeer,
    EmittedAction,
    HeldBackStep,
    LifecycleStatus,
    MaintenanceStatus,
    PeerStatus,
    RecentFailure,
    ReplicaStatus,
)
from agent.protocol.api.lists import Row
from agent.system.runtime.event import Event
from discovery.rpc import Method

type ListRows = list[dict[str, object]]
"""Rows of a list in wire form. Decode them as the list's struct to read their fields."""


class CodeInfo(TypedDict):
    folder: str
    version: str | None
    others: list[str]
    """Folders of other installed copies."""


class SelfTestInfo(TypedDict):
    ok: bool
    reason: str | None
    at_ms: int
    build: str


class DiskUse(TypedDict):
    path: str
    used: float
    """Share from 0 to 1, of its space or its inodes."""


class ReportedLine(TypedDict):
    at_ms: int | None
    source: str
    text: str


class LastCommand(TypedDict):
    at_ms: int
    by: str | None
    text: str
    undo_at_ms: NotRequired[int | None]
    """When the host rolls the command back, if it waits for a confirmation."""


class LastVitals(TypedDict):
    at_ms: int
    cpu: float | None
    mem: float | None
    disk: float | None


class LastSeen(TypedDict, total=False):
    """The last known condition of a dead node's host. Lists that the caller may not read are None."""

    age_ms: int | None
    mem: float | None
    cpu: float | None
    load: float | None
    disk: float | None
    disks: list[DiskUse]
    processes: ListRows | None
    """Rows of the list `processes`."""
    lines: list[ReportedLine] | None
    commands: list[LastCommand] | None
    services: ListRows | None
    """Units and containers, as rows of the list `services`. None if the host didn't report them."""
    failures: ListRows | None
    """The host's rows of the list `failures`, without those in the page's `recent_failures`. None if unknown."""


class NodePage(TypedDict):
    """Everything known about a node. Values that only the node itself knows are None if it didn't respond."""

    node: Row
    daemons: ListRows | None
    """Rows of the list `daemons`."""
    replicas: list[ReplicaStatus] | None
    peers: list[PeerStatus] | None
    avoid_list: list[AvoidedPeer] | None
    local_maintenance: MaintenanceStatus
    recently_emitted: list[EmittedAction] | None
    recent_failures: list[RecentFailure] | None
    stats: dict[str, int] | None
    answered_by: str
    told_by: str
    """The node that supplied the data."""
    age_ms: int | None
    why: list[Event]
    """Recent events about the node."""
    did: list[Event] | None
    """Recent events about the node's daemons and their placement."""
    wants: list[EmittedAction] | None
    held_back: list[HeldBackStep] | None
    local: LifecycleStatus | None
    backpressure: bool | None
    counters: dict[str, int] | None
    code: CodeInfo | None
    self_test: SelfTestInfo | None
    changes: NotRequired[ListRows | None]
    """Rows of the list `changes`, from the hour before the node's problem began."""
    last_vitals: NotRequired[LastVitals | None]
    last_seen: NotRequired[LastSeen]


class NodeRequest(TypedDict):
    id: str
    whole_report: NotRequired[bool]
    """Makes the client add a ticket, without which other nodes return only an excerpt of a dead node's last report."""


NODE = Method("node", NodeRequest, NodePage)
"""Returns the page of a node in the agent's view."""


class LastRequest(TypedDict):
    name: str
    mesh: NotRequired[str | None]
    """Selects the agent in a client of several meshes."""
    whole_report: NotRequired[bool]


LAST = Method("last", LastRequest, NodePage)
"""Returns the page of a dead node that is no longer in view, from the copies on other nodes."""
