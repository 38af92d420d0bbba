"""Declares and decodes the row of a node, as `qd nodes --json` prints it.

`agent/rpc/member_rows.py` builds the rows as plain maps. They are forwarded, merged and printed in that form, which
preserves their key order and the keys of newer versions. Code that needs a row's values decodes it with `decode_node`.
"""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec.structs import force_setattr

from agent.core.lists.decode_row import decode_row
from agent.core.lists.list_spec import Doc, Row
from agent.core.lists.typed_row import typed_row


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
    cpu: Annotated[float | None, Doc("cores for daemons")] = None
    memory: Annotated[float | None, Doc("bytes of memory for daemons")] = None


class DaemonCounts(msgspec.Struct, frozen=True):
    running: Annotated[int | None, Doc("number of running daemons")] = None
    total: Annotated[int | None, Doc("total number of its daemons")] = None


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


class ListedNode(msgspec.Struct, frozen=True, kw_only=True):
    """The decoded row of a node. A field that the agent omitted, or sent with an invalid value, has its default.

    The JSON reference lists the fields that have a `Doc`, in this order. Some keys are available only in `data`:

    - the metrics that `HOST_METRICS` declares;
    - `history`, the recent CPU usage in thousandths, which a watch frame includes only when it has changed;
    - `python`, which only the node's page has.
    """

    id: Annotated[str, Doc("16 hex digits, derived from the node's key")] = ""
    name: Annotated[str, Doc("its name")] = ""
    mesh: Annotated[str, Doc("its mesh")] = ""
    kind: Annotated[str, Doc("`gateway`, `broker`, `compute`, `registry`, `console`, or a custom kind")] = ""

    state: Annotated[
        str | None,
        Doc(
            "`joining`, `alive`, `degraded`, `updating`, `draining`, `leaving`, `dead`; null: its mesh can't "
            "be reached"
        ),
    ] = None
    since_ms: Annotated[float | None, Doc("time in this state")] = None
    reason: Annotated[
        str | None, Doc("why it is in this state, or which services of its host have failed")
    ] = None
    causes: Annotated[
        tuple[StateCause, ...] | None,
        Doc(
            "machine-readable reasons: an array of `code` (`daemon_down`, `daemon_unhealthy`, `disk`, "
            "`memory`, `cpu`, `clock`, `service`, `file_system`, `stopping`, `drained` …) and `detail`, such "
            "as the daemon's name; null: an older version, or its tags leave no room"
        ),
    ] = None
    source: Annotated[
        str, Doc("how the responding node knows: `self`, `gossip`, `directory` (of another mesh), `spawned`")
    ] = ""
    evidence: Annotated[
        DeathEvidence | None,
        Doc("how it was lost: `kind` (`exited`, `silent`, `left`), `by` (the nodes that noticed it), `text`"),
    ] = None

    cpu: Annotated[float | None, Doc("CPU use of its host, 0 to 1")] = None
    mem: Annotated[float | None, Doc("memory use of its host, 0 to 1")] = None
    disk: Annotated[
        float | None, Doc("use of the fullest local file system of its host, by space or inodes, 0 to 1")
    ] = None
    disk_mount: Annotated[
        str | None,
        Doc("the folder of that file system; null: `disk` is that of the node's state, as up to 0.3.0"),
    ] = None
    vitals_age_ms: Annotated[float | None, Doc("age of these metrics")] = None
    capacity: Capacity | None = None
    daemons: DaemonCounts = DaemonCounts()
    failures: Annotated[float | None, Doc("number of recent failures, and of currently failed services")] = (
        None
    )

    addr: Annotated[str | None, Doc("its address, `HOST:PORT`")] = None
    host: Annotated[str | None, Doc("hostname of its machine; null: an older version doesn't report it")] = (
        None
    )
    os: Annotated[str | None, Doc("operating system of its machine")] = None
    uptime_ms: Annotated[float | None, Doc("time since that machine started")] = None
    patches: Annotated[
        float | None,
        Doc("number of pending upgrades of its host; null: not known, and `qd patches` shows why"),
    ] = None
    security_patches: Annotated[float | None, Doc("number of these upgrades that are security fixes")] = None
    reboot_needed: Annotated[bool | None, Doc("true if its host needs a reboot; null: not known")] = None

    away: Annotated[
        bool, Doc("with `--all`: true if the node is away, until it is back or `qd forget` removes it")
    ] = False
    workstation: Annotated[
        bool | None, Doc("true for an operator's own machine, which filters exclude; null: an older version")
    ] = None
    level: Annotated[
        int | None,
        Doc(
            "feature level of its version: 3 for 0.3.0, 4 for 0.4.0; null: the responding agent doesn't know"
        ),
    ] = None
    max_role: Annotated[
        str | None, Doc("the highest role that any key has there; null: the responding agent doesn't know")
    ] = None
    restriction: Annotated[
        str | None,
        Doc("`console` for the node of an open console, `read_only` for a read-only host; else null"),
    ] = None
    read_only: Annotated[bool, Doc("true if its agent only monitors the host, and refuses to change it")] = (
        False
    )
    tags: Annotated[dict[str, str], Doc("its labels, by name")] = {}

    rtt_ms: Annotated[float | None, Doc("round-trip time from the responding node")] = None
    behind_nat: Annotated[
        bool | None, Doc("true if it is behind a NAT router; null: the responding agent doesn't know")
    ] = None
    udp: Annotated[bool | None, Doc("true if UDP works between it and the responding node")] = None
    last_seen_ms: Annotated[float | None, Doc("time since the responding node heard of it")] = None
    period_ms: Annotated[
        float | None,
        Doc("how often `cpu`, `mem` and `disk` are updated; they are outdated after three periods"),
    ] = None
    suspect: Annotated[bool | None, Doc("true if it doesn't respond, and other nodes are checking")] = None
    incarnation: Annotated[int | None, Doc("a counter that increases with every start")] = None

    cordoned: Annotated[bool | None, Doc("true if it gets no new work")] = None
    planned: Annotated[
        PlannedOutage | None,
        Doc(
            "the command that took it out of service: `op` (`cordon`, `drain`, `maintenance`), `by`, `at_ms`,"
            " `age_ms`, `reason`, `ends_in_ms` (time until its planned end); null: none did"
        ),
    ] = None
    orders: Annotated[
        tuple[PendingOrder, ...],
        Doc("commands queued until it is back, as in `qd orders`: an array of `id`, `op`, `by`, `until_ms`"),
    ] = ()
    overdue: Annotated[bool | None, Doc("true if it is out of service beyond the planned end")] = None
    maintenance: Annotated[
        str | None,
        Doc(
            "`active`, `entering_maintenance`, `maintenance`, `drain_failed`, `exiting_maintenance`, "
            "`recovery`"
        ),
    ] = None
    maintenance_until_ms: Annotated[float | None, Doc("time until the deadline of its maintenance")] = None
    deadline_ms: Annotated[float | None, Doc("time until the deadline of a drain, maintenance or update")] = (
        None
    )

    build: Annotated[str | None, Doc("the running build, 12 hex digits")] = None
    fresh: Annotated[
        bool | None, Doc("false: another build is installed on its host (`STALE`); null: not known")
    ] = None
    wire: Annotated[int | None, Doc("version of the protocol between nodes")] = None
    incompatible: Annotated[bool | None, Doc("true if it runs an incompatible version of the protocol")] = (
        None
    )
    expired: Annotated[bool, Doc("true if its whole mesh can't be reached")] = False

    access: str | None = None
    """Set by a client that has no data from the node's mesh: `connecting`, `unreachable` or `refused`."""
    connection: str = ""
    """Set by a console in the row of the remote host that it is connected to. Describes that connection."""
    data: Row = {}
    """The row as it was received, for `--json`, filters and `supports`. Its text is not safe to print."""

    @property
    def is_host(self) -> bool:
        """False for a console or a workstation."""
        return is_host_row(self.data)

    @property
    def is_up(self) -> bool:
        """True if the node is known to be running."""
        return self.state not in (None, "dead", "leaving")


def decode_node(row: Row, *, clean_text: bool = True) -> ListedNode:
    """Decodes a row from an agent of any version. The result has finite numbers, and text that is safe to print.

    `clean_text=False` leaves the values unchanged. Use it only for an agent's own rows, in output that has its own
    escaping.
    """
    node = typed_row(ListedNode, row) if clean_text else decode_row(ListedNode, row)
    force_setattr(node, "data", row)  # `replace` would copy every field
    return node


def is_host_row(row: Row) -> bool:
    """Returns True if a raw row of `qd nodes` describes a server, as opposed to a console or a workstation.

    This is the same rule as `Record.is_host`.
    """
    return row.get("kind") != "console" and row.get("workstation") is not True
