"""Methods that list and look up nodes."""

from typing import NotRequired, TypedDict

from discovery.rpc import Empty, Method, StreamMethod


class NodeIdentity(TypedDict):
    id: str
    name: str
    mesh: str
    kind: str


class AgentIdentity(NodeIdentity):
    build: str
    wire: int


class Hello(AgentIdentity):
    state: str
    level: NotRequired[int | None]
    role: str | None
    """The caller's role."""
    nonce: str
    """A nonce for the caller's first op on this agent."""
    wall_ms: int


HELLO = Method("hello", Empty, Hello)
"""Identifies the connected agent."""


class DaemonCounts(TypedDict):
    running: int | None
    total: int | None


class DeathEvidence(TypedDict):
    kind: str
    by: list[str]
    """Names of the witnesses."""
    text: str


class PlannedOutage(TypedDict):
    """A cordon, drain or maintenance that an operator began."""

    op: str
    by: str | None
    at_ms: int
    age_ms: int
    reason: str | None
    ends_in_ms: int | None


class PendingOrder(TypedDict):
    """A command that waits for the node to return."""

    id: str
    op: str
    by: str | None
    until_ms: int


class StateCause(TypedDict):
    code: str
    detail: str


class Capacity(TypedDict):
    """The cores and bytes of memory that a node has for daemons."""

    cpu: float | None
    memory: int | None


class PythonInfo(TypedDict):
    version: str
    path: str
    bundled: bool


class Pressure(TypedDict):
    cpu: float | None
    mem: float | None
    io: float | None


class HostMetrics(TypedDict, total=False):
    """The metrics that `agent.core.host_metrics` describes."""

    load: float | None
    swap: float | None
    pressure: Pressure | None
    temperature: float | None
    net_in_bytes_s: float | None
    net_out_bytes_s: float | None
    read_bytes_s: float | None
    write_bytes_s: float | None


class MachineInfo(TypedDict, total=False):
    host: str | None
    os: str | None
    uptime_ms: int | None


class NodeDetails(HostMetrics, MachineInfo, total=False):
    """The keys of a node's row that older versions, or some kinds of rows, omit."""

    patches: int | None
    security_patches: int | None
    reboot_needed: bool | None
    disk_mount: str | None
    planned: PlannedOutage | None
    orders: list[PendingOrder]
    overdue: bool
    period_ms: int
    """Expected interval between updates of this row."""
    vitals_age_ms: int | None
    incarnation: int
    suspect: bool
    away: bool
    reason: str | None
    causes: list[StateCause] | None
    deadline_ms: int | None
    capacity: Capacity | None
    workstation: bool | None
    level: int | None
    max_role: str | None
    restriction: str | None
    udp: bool | None
    behind_nat: bool | None
    incompatible: bool
    expired: bool
    history: list[int | None]
    """Recent CPU use in thousandths. A watch frame has it only when it has changed."""
    python: PythonInfo | None
    """Only on the node's page."""
    access: str
    """Set by a client that has no data from the node's mesh: `connecting`, `unreachable` or `refused`."""
    connection: str
    """Set by a console on the remote host that it is connected to."""


class NodeInfo(NodeIdentity, NodeDetails):
    """The row of a node, as `qd nodes --json` prints it. Unknown values are None."""

    state: str | None
    """None if the node's mesh is unreachable."""
    since_ms: int | None
    source: str
    cpu: float | None
    mem: float | None
    disk: float | None
    rtt_ms: float | None
    addr: str | None
    build: str | None
    fresh: bool | None
    """False if the agent runs other code than is installed."""
    wire: int | None
    maintenance: str | None
    maintenance_until_ms: int | None
    cordoned: bool | None
    daemons: DaemonCounts
    failures: int | None
    last_seen_ms: int | None
    tags: dict[str, str]
    evidence: DeathEvidence | None


class NodesRequest(TypedDict, total=False):
    mesh: str | None
    all: bool
    """Include the rows of missing nodes."""


class AwaySummary(TypedDict):
    count: int
    named: list[tuple[str, int | None]]
    """Name and `since_ms` of the first few missing nodes."""


class NodesResponse(TypedDict):
    rows: list[NodeInfo]
    answered_by: str
    meshes: list[str]
    away: NotRequired[AwaySummary]


NODES = StreamMethod("nodes", NodesRequest, NodesResponse)
"""Lists the nodes in the agent's view, in batches."""


class ResolveRequest(TypedDict):
    name: str
    missing: NotRequired[bool]
    """Search only the missing nodes."""


class ResolvedNode(NodeIdentity):
    state: NotRequired[str]
    """Absent for a missing node."""
    incarnation: NotRequired[int]
    """Only for a missing node."""


RESOLVE = Method("resolve", ResolveRequest, ResolvedNode)
"""Finds a node by its name, id or hostname."""
