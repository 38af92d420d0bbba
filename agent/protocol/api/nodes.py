"""Methods that list and look up nodes."""

from typing import NotRequired, TypedDict

from agent.protocol.api.lists import Row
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
    level: int
    role: str | None
    """The caller's role."""
    nonce: str
    """A nonce for the caller's first op on this agent."""
    wall_ms: int
    key: str
    """Fingerprint of the caller's key."""
    access: NotRequired[bytes]
    """Digest of the agent's access set. An agent that is too old for this version has none."""


HELLO = Method("hello", Empty, Hello)
"""Identifies the connected agent."""


class NodesRequest(TypedDict, total=False):
    mesh: str | None
    all: bool
    """Include the rows of missing nodes."""


class AwaySummary(TypedDict):
    count: int
    named: list[tuple[str, float | None]]
    """Name and `since_ms` of the first few missing nodes."""


class NodesResponse(TypedDict):
    rows: list[Row]
    """Undecoded rows of `ListedNode`."""
    answered_by: str
    meshes: list[str]
    away: AwaySummary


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
