"""The method that lists meshes."""

from typing import NotRequired, TypedDict

from discovery.rpc import Empty, Method

type StateCounts = dict[str, int]
"""Number of nodes by the name of their state, and their `total`."""


class PublisherInfo(TypedDict):
    id: str | None
    name: str | None
    addr: str | None


class ImpostorInfo(TypedDict):
    """A possible impostor: a publisher that announces a mesh under a known mesh's name, but with a different key."""

    pub: str
    publisher: str
    addr: str | None
    age_ms: int


class MeshInfo(TypedDict):
    """The row of a mesh, as `qd meshes --json` prints it."""

    mesh: str
    publisher: PublisherInfo
    epoch: int | None
    version: int | None
    expires_in_ms: int | None
    expired: bool
    nodes: StateCounts
    hosts: NotRequired[StateCounts | None]
    cpu: float | None
    mem: float | None
    age_ms: int | None
    home: bool
    pub: str | None
    impostors: list[ImpostorInfo]
    backbone: str | None
    route: str | None
    rtt_ms: float | None
    listed: bool | None
    """True if the mesh shares the rows of its nodes. None for the agent's own mesh."""
    reason: str | None
    access: NotRequired[str | None]
    """Set by a client that has no data from the mesh: `connecting`, `unreachable` or `refused`."""
    cut_from: NotRequired[list[str]]
    """The other meshes that have lost contact with this mesh. Set by a client that can still reach it."""


class MeshesResponse(TypedDict):
    meshes: list[MeshInfo]


MESHES = Method("meshes", Empty, MeshesResponse)
"""Lists the meshes in the agent's view, its own first."""
