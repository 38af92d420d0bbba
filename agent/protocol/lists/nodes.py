"""Declares the row of a node, as `qd nodes --json` prints it.

`agent/rpc/nodes/member_rows.py` builds the rows as plain maps. They are forwarded, merged and printed in that form, which
preserves their key order and the keys of newer versions. Code that needs a row's values decodes it with
`ListedNode.decode`.
"""

from typing import Annotated

import msgspec

from agent.protocol.lists.list_spec import Doc, Listed, Row


class StateCause(msgspec.Struct, frozen=True):
    """A machine-readable reason for a node's state."""

    code: str = ""
    detail: str = ""


class DeathEvidence(msgspec.Struct, frozen=True):
    """The observations that explain why a node is considered dead, and the nodes that made them."""

    kind: str = ""
    by: tuple[str, ...] = ()
    """Names of the nodes that detected the loss."""
    text: str = ""


class Capacity(msgspec.Struct, frozen=True):
    cpu: Annotated[float | None, Doc("CPU cores that daemons can reserve")] = None
    memory: Annotated[float | None, Doc("bytes of memory that daemons can reserve")] = None


class DaemonCounts(msgspec.Struct, frozen=True):
    running: Annotated[int | None, Doc("number of running daemons")] = None
    total: Annotated[int | None, Doc("number of daemons")] = None


class PlannedOutage(msgspec.Struct, frozen=True):
    """A cordon, drain or maintenance that an operator started."""

    op: str = ""
    by: str = ""
    at_ms: float | None = None
    age_ms: float = 0.0
    reason: str | None = None
    ends_in_ms: float | None = None


class PendingOrder(msgspec.Struct, frozen=True):
    """A command that is queued until the node is back online."""

    id: str = ""
    op: str = ""
    by: str = ""
    until_ms: float | None = None


class ListedNode(Listed, frozen=True, kw_only=True):
    """The decoded row of a node. A field that the agent omitted, or sent with an invalid value, has its default.

    The JSON reference lists the fields that have a `Doc`, in this order. Some keys are available only in `data`:

    - the metrics that `HOST_METRICS` declares;
    - `history`, the recent CPU usage in thousandths, which a watch frame includes only when it has changed;
    - `python`, which only the node's page has.
    """

    id: Annotated[str, Doc("16 hex digits, derived from the node's key")] = ""
    name: Annotated[str, Doc("name of the node")] = ""
    mesh: Annotated[str, Doc("name of the mesh")] = ""
    kind: Annotated[str, Doc("`gateway`, `broker`, `compute`, `registry`, `console`, or a custom kind")] = ""

    state: Annotated[
        str | None,
        Doc(
            "`joining`, `alive`, `degraded`, `updating`, `draining`, `leaving` or `dead`; null if the mesh is "
            "unreachable"
        ),
    ] = None
    since_ms: Annotated[float | None, Doc("time in the current state")] = None
    reason: Annotated[str | None, Doc("the reason for the state, or the host's failed services")] = None
    causes: Annotated[
        tuple[StateCause, ...] | None,
        Doc(
            "machine-readable reasons for the state. Each has a `code` and a `detail`. Codes include `daemon_down`, "
            "`daemon_unhealthy`, `disk`, `memory`, `cpu`, `clock`, `service`, `file_system`, `stopping` and `drained`. May "
            "be null if tags fill the node's gossip message"
        ),
    ] = None
    source: Annotated[
        str, Doc("how the node was discovered: `self`, `gossip`, `spawned` or `directory` (another mesh)")
    ] = ""
    evidence: Annotated[
        DeathEvidence | None,
        Doc(
            "how the node disappeared. `kind` is `exited`, `silent` or `left`. `by` lists the nodes that noticed. `text` is"
            " a summary"
        ),
    ] = None

    cpu: Annotated[float | None, Doc("CPU usage, 0 to 1")] = None
    mem: Annotated[float | None, Doc("memory usage, 0 to 1")] = None
    disk: Annotated[float | None, Doc("space or inode usage of the fullest local file system, 0 to 1")] = None
    disk_mount: Annotated[
        str | None,
        Doc("mount point of the fullest file system"),
    ] = None
    vitals_age_ms: Annotated[float | None, Doc("age of the metrics")] = None
    capacity: Capacity | None = None
    daemons: DaemonCounts = DaemonCounts()
    failures: Annotated[float | None, Doc("number of recent failures and currently failed services")] = None

    addr: Annotated[str | None, Doc("address, as `HOST:PORT`")] = None
    host: Annotated[str | None, Doc("hostname")] = None
    os: Annotated[str | None, Doc("operating system")] = None
    uptime_ms: Annotated[float | None, Doc("time since boot")] = None
    patches: Annotated[
        float | None,
        Doc("number of pending upgrades"),
    ] = None
    security_patches: Annotated[float | None, Doc("number of pending security fixes")] = None
    reboot_needed: Annotated[bool | None, Doc("true if the host needs a reboot")] = None

    away: Annotated[bool, Doc("true if the node left or died, and hasn't returned (see `--all`)")] = False
    workstation: Annotated[bool | None, Doc("true for an operator's own machine")] = None
    level: Annotated[int | None, Doc("the agent's feature level, such as 9 for 0.9.0")] = None
    max_role: Annotated[str | None, Doc("the highest role that the host allows")] = None
    restriction: Annotated[
        str | None,
        Doc("why the node refuses changes: `read_only`, or `console` if `qd console` started it"),
    ] = None
    read_only: Annotated[bool, Doc("true if the agent refuses to change the host")] = False
    tags: Annotated[dict[str, str], Doc("tag values, by name")] = msgspec.field(default_factory=dict)

    rtt_ms: Annotated[float | None, Doc("round-trip time from the responding node")] = None
    behind_nat: Annotated[bool | None, Doc("true if the node is behind NAT")] = None
    udp: Annotated[bool | None, Doc("true if the responding node reaches this one over UDP")] = None
    last_seen_ms: Annotated[float | None, Doc("time since the node was last heard from")] = None
    period_ms: Annotated[
        float | None,
        Doc("update interval of `cpu`, `mem` and `disk`. Readings older than three intervals are outdated"),
    ] = None
    suspect: Annotated[bool | None, Doc("true if the node is unresponsive, but not yet declared dead")] = None
    incarnation: Annotated[int | None, Doc("a counter that increases with every start")] = None

    cordoned: Annotated[bool | None, Doc("true if the node gets no new work")] = None
    planned: Annotated[
        PlannedOutage | None,
        Doc(
            "the `cordon`, `drain` or `maintenance` command in effect. Keys: `op`, `by`, `at_ms`, `age_ms`, `reason`, "
            "`ends_in_ms`"
        ),
    ] = None
    orders: Annotated[
        tuple[PendingOrder, ...],
        Doc("commands queued for the node's return. Keys: `id`, `op`, `by`, `until_ms` (timestamp)"),
    ] = ()
    overdue: Annotated[bool | None, Doc("true if the node is out of service longer than planned")] = None
    maintenance: Annotated[
        str | None,
        Doc(
            "`active`, `entering_maintenance`, `maintenance`, `drain_failed`, `exiting_maintenance`, "
            "`recovery`"
        ),
    ] = None
    maintenance_until_ms: Annotated[float | None, Doc("time until the maintenance deadline")] = None
    deadline_ms: Annotated[float | None, Doc("time until the deadline of a drain, maintenance or update")] = (
        None
    )

    build: Annotated[str | None, Doc("the running build, 12 hex digits")] = None
    fresh: Annotated[bool | None, Doc("true if the running build is the installed one")] = None
    wire: Annotated[int | None, Doc("version of the protocol between nodes")] = None
    incompatible: Annotated[bool | None, Doc("true if the node's protocol version is incompatible")] = None
    expired: Annotated[bool, Doc("true if the node's whole mesh is unreachable")] = False
    user: Annotated[str | None, Doc("the user that the agent runs as")] = None

    access: str | None = None
    """Set by a client that has no data from the node's mesh: `connecting`, `unreachable` or `refused`."""
    connection: str = ""
    """Set by a console in the row of the remote host that it is connected to. Describes that connection."""

    @property
    def is_host(self) -> bool:
        """True for a server, and False for a console or a workstation."""
        return self.kind != "console" and not self.workstation

    @property
    def is_up(self) -> bool:
        """True if the node is known to be running."""
        return self.state not in (None, "dead", "leaving")


def is_host_row(row: Row) -> bool:
    """Returns True if a raw row of `qd nodes` describes a server, as opposed to a console or a workstation.

    This is the same rule as `Record.is_host`.
    """
    return row.get("kind") != "console" and row.get("workstation") is not True
