"""The list of the busiest processes on hosts."""

from typing import Annotated

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, Node, NodeId
from agent.protocol.lists.services import Boot, Cpu, Host, Root

LIMIT = 20
LIMIT_MAX = 500
"""Maximum number of processes that a host lists."""


class ListedProcess(Listed, frozen=True, kw_only=True):
    node: Node = None
    pid: Annotated[int | None, Doc("process id")]
    user: Annotated[str | None, Doc("owner of the process")] = None
    cpu: Cpu = None
    mem_bytes: Annotated[int | None, Doc("memory usage, including shared memory")] = None
    since_ms: Annotated[int | None, Doc("age of the process")] = None
    command: Annotated[str | None, Doc("command line")] = None
    service: Annotated[str | None, Doc("the service that the process belongs to")] = None
    node_id: NodeId = None
    mesh: Mesh = None
    host: Host = None
    boot: Boot = None
    root: Root = None
    start_ticks: Annotated[int | None, Doc("when the process started, in clock ticks after the boot")] = None


PROCESSES = ListSpec(
    "processes",
    ListedProcess,
    "the processes that use the most CPU on each host",
    identity=("host", "boot", "pid", "start_ticks"),
    role="operate",
    command="top",
    rest=f"a filter or `qd top --limit` covers the {LIMIT_MAX} busiest",
)


class ListedUsage(ListedProcess, frozen=True, kw_only=True):
    at_ms: Annotated[int, Doc("the end of that minute, by the node's clock")]


USAGE = ListSpec(
    "usage",
    ListedUsage,
    "the services that used the most CPU and memory in the minute at `Query.at_ms`",
    identity=("node_id", "at_ms", "service", "command"),
    fan_out="nodes",
    role="operate",
    other_meshes=None,
    command="",
)
