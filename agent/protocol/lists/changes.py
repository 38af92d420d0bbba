"""The list of what changed on hosts."""

from typing import Annotated

import msgspec

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, NodeId, Row
from agent.protocol.ops.message import OPS_WITH_COMMAND

KINDS = (
    *("package", "boot", "kernel", "unit", "file", "image", "clock", "address", "disk", "agent", "spec"),
    *("command", "copy"),
)


def _may_quote_command(row: Row) -> bool:
    """Returns True if a row of the list `changes` may contain a command line.

    That applies to rows of the kind `command` whose operation, `op`, is unknown or takes a command line.
    """
    return row.get("kind") == "command" and row.get("op") in (None, *OPS_WITH_COMMAND)


class ListedChange(Listed, frozen=True, kw_only=True):
    at_ms: Annotated[int, Doc("time of the change, by the host's clock")]
    node: Annotated[str | None, Doc("name of the host")] = None
    mesh: Mesh = None
    kind: Annotated[str, Doc("what changed", choices=KINDS)]
    subject: Annotated[
        str | None, Doc("the package, unit, container, file or command line", "operate", _may_quote_command)
    ]
    before: Annotated[str | None, Doc("previous state; null for an addition")] = msgspec.field(name="from")
    to: Annotated[str | None, Doc("new state; null for a removal")]
    by: Annotated[str | None, Doc("the operator, for changes made through Quarterdeck")] = None
    text: Annotated[str | None, Doc("description of the change", "operate", _may_quote_command)]
    node_id: NodeId
    op: Annotated[str | None, Doc("for a command: `run`, `drain`, `undo` …", kind="word")] = None


class RelatedChange(ListedChange, frozen=True, kw_only=True):
    """A change made shortly before a host's problem began. The node's detail page lists it as a possible cause."""

    before_ms: int | None = None
    """Time from the change to the problem."""
    affects: tuple[str, ...] = ()
    """Failed services whose package or command line refers to the changed object."""
    well_on: tuple[str, ...] = ()
    """Healthy nodes on other hosts that had the same change."""
    ill_on: tuple[str, ...] = ()
    """Unhealthy nodes on other hosts that had the same change."""


CHANGES = ListSpec(
    "changes",
    ListedChange,
    "what changed on hosts: packages, files, units, images, commands",
    identity=("node_id", "at_ms", "kind", "subject", "to"),
    fan_out="nodes",
    other_meshes=None,
    rest="`qd changes {node} --skip {count}` lists earlier ones",
)
