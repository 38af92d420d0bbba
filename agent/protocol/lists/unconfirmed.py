"""The list of changes that hosts undo unless an operator confirms them."""

from typing import Annotated

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, NodeId
from agent.protocol.ops.exec_args import AccessAddress


class ListedUnconfirmed(Listed, frozen=True, kw_only=True):
    node: Annotated[str | None, Doc("the node on which the change is pending")] = None
    node_id: NodeId = None
    mesh: Mesh = None
    id: Annotated[str, Doc("id of the change, the same on all hosts of one command", kind="word")]
    op: Annotated[str, Doc("the command", choices=("copy", "run", "apply"))]
    what: Annotated[str | None, Doc("the file, the command line or the spec", "operate")] = None
    by: Annotated[str | None, Doc("who made the change")] = None
    fingerprint: Annotated[str | None, Doc("the key that signed it", kind="word")] = None
    age_ms: Annotated[int | None, Doc("time since it was made")] = None
    left_ms: Annotated[int | None, Doc("time until it is undone")] = None
    ways_in: Annotated[
        list[AccessAddress] | None,
        Doc("connections that the operator's machine could open before the change: service, host, port"),
    ] = None


UNCONFIRMED = ListSpec(
    "unconfirmed",
    ListedUnconfirmed,
    "changes that are undone unless they are confirmed",
    identity=("node_id", "id", "op", "what", "age_ms"),
    fan_out="nodes",
    other_meshes=None,
    timeout_s=1.0,
    command="",
    single_key="rows",
)
