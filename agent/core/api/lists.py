"""The request and the responses that all lists share. Each `ListSpec` declares its methods with them."""

from typing import Annotated, Final, NotRequired, TypedDict

import msgspec

from agent.core.unanswered import UnansweredFields
from discovery.rpc import Empty, Method

ROWS_PER_NODE = 2000
Count = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
Row = dict[str, object]
"""A row in its wire form, for forwarding and `--json`. It keeps the keys that only a later version knows."""


class Query(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Selects rows. Each list takes `mesh` and `nodes`, and ignores those of the others that mean nothing to it."""

    mesh: str | None = None
    nodes: tuple[Annotated[str, msgspec.Meta(pattern="^[0-9a-fA-F]+$")], ...] | None = None
    """Ids of the nodes to ask; None for all."""
    all: bool = False
    """Also the rows that are left out by default."""
    brief: bool = False
    """Only what a node knows at little cost, for callers that ask all day: no use of processor and memory, no causes."""
    announced: bool = False
    """With `brief`: hosts announce every change that the caller looks at, so that those without news needn't be asked."""
    refresh: bool = False
    """Has each host read at once what it otherwise reads now and then. Needs the role `operate`."""
    since_ms: Count | None = None
    at_ms: Count | None = None
    """A moment of the past. With `since_ms`: the busiest one between the two."""
    skip: Count = 0
    """Number of each node's newest rows to leave out."""
    limit: Count | None = None
    by: str | None = None
    """The figure that decides which rows are within `limit`."""
    path: Annotated[str, msgspec.Meta(max_length=16_384)] | None = None
    """The folder whose entries are listed."""
    same: tuple[tuple[str, str, str | None], ...] | None = None
    """Only changes with one of these values of `kind`, `subject` and `to`."""
    name: str | None = None
    """Only the check of this name, with its history. With `since_ms`, the daily summaries reach back to that time."""
    units: Annotated[tuple[str, ...], msgspec.Meta(max_length=ROWS_PER_NODE)] | None = None
    """Of the units only these, also if `all` would leave them out, as the job of a timer."""
    usage: bool = True
    """False omits the CPU and memory use of services, which costs each host two scans of its processes and a pause."""
    recovered: bool = False
    """For `failures`: also those of services that have recovered. For `checks`: only those that went down recently, with
    these changes as their `history`."""

    def params(self) -> Row:
        params: Row = msgspec.to_builtins(self)
        return params


class AgentStart(TypedDict):
    agent_age_ms: int
    incomplete: bool
    """True while the agent starts or stops, and may not list all daemons."""


class OwnExtras(TypedDict, total=False):
    """The keys that particular lists add to the response of one node."""

    absent: list[Row]
    """`daemons`: those that run nowhere, or ran on a dead node."""
    start: AgentStart
    """`daemons`: how far the node's agent has started."""
    dead: list[Row]
    """`failures`: those of dead nodes."""
    well: bool
    """`changes`: True if the node has no problem."""
    of_mesh: list[Row]
    """`unwatched`: the rows that are about the mesh, and not about the responding host."""
    now_ms: int | None
    """`contacts`: the host's time; None if the host knows that its clock is wrong."""
    own_key: str | None
    """`operators`: the fingerprint of the operator key that is stored on the host."""
    cut: dict[str, int]
    """The number of listed rows, for each node that has more. Set by a list that has a limit of its own."""


ROW_KEYS: Final = ("rows", "absent", "dead", "of_mesh")
"""The keys of an `OwnListResponse` that hold rows, which must be redacted for the caller's role."""


class OwnListResponse(OwnExtras):
    """The rows of one node."""

    rows: list[Row]
    notes: NotRequired[list[str]]
    unread: NotRequired[list[Row]]
    """Read with `Unread.parse`."""


class ListExtras(TypedDict, total=False):
    """The keys that particular lists add to the response for all nodes."""

    starts: dict[str, AgentStart]
    """`daemons`: how far each agent has started, by node name."""
    line_down: Row
    """`checks`: an encoded `LineDown`."""
    alert_gap: Row | None
    """`contacts`: read with `AlertGap.read`."""
    wall_ms: int
    """`specs`: the responding node's time."""
    own_keys: dict[str, str]
    """`operators`, with `all`: the fingerprint of the operator key that is stored on each host, by node id. An empty
    string stands for no key. Hosts whose version doesn't report the key are left out."""
    forgotten: dict[str, str]
    """`operators`, with `all`: the names of the forgotten nodes, by node id."""
    stolen: list[str]
    """`operators`, with `all`: the ids of the nodes that were locked out as stolen."""
    pending_meshes: list[str]
    """Set by a client: the meshes that have yet to respond, in a partial listing of several."""


class ListResponse(ListExtras, UnansweredFields, total=False):
    """A whole list, or one part of a streamed list. Read with `Listing.join`."""

    rows: list[Row]
    operators: list[Row]
    """Replaces `rows` in the list `operators`."""
    specs: list[Row]
    """Replaces `rows` in the list `specs`."""
    answered_by: str
    notes: list[Row]
    unread: list[Row]


DEAD_FAILURES = Method("dead_failures", Empty, OwnListResponse)
"""Returns the failures of dead nodes. Only needed between agents if one runs 0.1.0."""
