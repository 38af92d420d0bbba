"""The request and the responses that all lists share. Each `ListSpec` declares its methods with them."""

from typing import Annotated, Final, NotRequired, TypedDict

import msgspec

from agent.protocol.unanswered import UnansweredFields

ROWS_PER_NODE = 2000
type Count = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
type Row = dict[str, object]
"""A row in its wire form, for forwarding and `--json`. It keeps the keys that only a later version knows."""


class Query(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The parameters of a list request. All lists support `mesh` and `nodes`, and ignore fields that don't apply."""

    mesh: str | None = None
    nodes: tuple[Annotated[str, msgspec.Meta(pattern="^[0-9a-fA-F]+$")], ...] | None = None
    """Ids of the nodes to query; None for all."""
    all: bool = False
    """Includes the rows that are hidden by default."""
    brief: bool = False
    """Omits data that is expensive to collect, such as CPU use, memory use and causes. For callers that poll."""
    announced: bool = False
    """With `brief`: hosts announce all changes that matter to the caller, so unchanged hosts needn't be queried."""
    refresh: bool = False
    """Makes each host refresh its periodically collected data now. Requires the role `operate`."""
    since_ms: Count | None = None
    at_ms: Count | None = None
    """Requests the rows of this past time. With `since_ms`, selects the busiest moment between the two times.

    For `checks`: `uptime` and `history` cover the days from `since_ms` through this time.
    """
    skip: Count = 0
    """Number of each node's newest rows to leave out."""
    limit: Count | None = None
    by: str | None = None
    """The metric by which rows are ranked before `limit` is applied."""
    pid: Count | None = None
    """Only the process with this id."""
    path: Annotated[str, msgspec.Meta(max_length=16_384)] | None = None
    """The folder whose entries are listed."""
    same: tuple[tuple[str, str, str | None], ...] | None = None
    """Only changes with one of these values of `kind`, `subject` and `to`."""
    name: str | None = None
    """Only the check of this name, with its history. With `since_ms`, the daily summaries reach back to that time."""
    units: Annotated[tuple[str, ...], msgspec.Meta(max_length=ROWS_PER_NODE)] | None = None
    """Lists only these systemd units, even if they are hidden by default, such as a timer's service."""
    usage: bool = True
    """False omits the CPU and memory use of services, which costs each host two scans of its processes and a pause."""
    recovered: bool = False
    """For `failures`: includes the failures of services that have recovered.

    For `checks`: selects the checks that went down recently, with those state changes as their `history`.
    """

    def params(self) -> Row:
        params: Row = msgspec.to_builtins(self)
        return params


class AgentStart(TypedDict):
    agent_age_ms: int
    incomplete: bool
    """True while the agent starts or stops, and may not list all daemons."""


class OwnExtras(TypedDict, total=False):
    """Optional fields, besides the rows, in a single node's response to a list request. Most apply to one list."""

    absent: list[Row]
    """For the list `daemons`: the daemons that run nowhere, or ran on a dead node."""
    start: AgentStart
    """For the list `daemons`: the startup progress of the node's agent."""
    dead: list[Row]
    """For the list `failures`: the failures of dead nodes."""
    well: bool
    """`changes`: True if the node has no problem."""
    of_mesh: list[Row]
    """`unwatched`: the rows that are about the mesh, and not about the responding host."""
    now_ms: int | None
    """`contacts`: the host's time; None if the host knows that its clock is wrong."""
    own_key: str | None
    """`operators`: the fingerprint of the operator key that is stored on the host."""
    cut: dict[str, int]
    """The number of returned rows for each node whose rows were truncated. Set by lists with their own limit."""


ROW_KEYS: Final = ("rows", "absent", "dead", "of_mesh")
"""The keys of an `OwnListResponse` that hold rows, which must be redacted for the caller's role."""


class OwnListResponse(OwnExtras):
    """A single node's response to a list request, with only that node's rows."""

    rows: list[Row]
    notes: NotRequired[list[str]]
    unread: NotRequired[list[Row]]
    """The data sources that couldn't be read. Decode them with `UnreadSource.parse`."""


class ListExtras(TypedDict, total=False):
    """Optional fields, besides the rows, in a list response that covers all nodes. Most apply to one list."""

    starts: dict[str, AgentStart]
    """For the list `daemons`: the startup progress of each agent, by node name."""
    line_down: Row
    """For the list `checks`: the current uplink outage, as an encoded `LineDown`."""
    alert_gap: Row | None
    """For the list `contacts`: the reason why alerts may not be delivered. Decode it with `AlertGap.read`."""
    wall_ms: int
    """`specs`: the responding node's time."""
    own_keys: dict[str, str]
    """`operators`, with `all`: the fingerprint of the operator key that is stored on each host, by node id. An empty
    string stands for no key."""
    first_keys: dict[str, str]
    """`operators`, with `all`: the same, as each other node reported it first."""
    forgotten: dict[str, str]
    """`operators`, with `all`: the names of the forgotten and the removed nodes, by node id."""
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
