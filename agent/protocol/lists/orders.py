"""The list of orders: commands that were queued for offline hosts."""

from typing import Annotated

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, NodeId

STATES = ("waiting", "done", "lapsed", "withdrawn")


class ListedOrder(Listed, frozen=True, kw_only=True):
    id: Annotated[str, Doc("id for `qd orders withdraw`", kind="word")]
    op: Annotated[str, Doc("the command: `cordon`, `drain`, `maintenance_enter`, `update` …", kind="word")]
    node: Annotated[str, Doc("name of the host")]
    by: Annotated[str, Doc("who issued the command")]
    made_at_ms: Annotated[int, Doc("when the command was queued")]
    until_ms: Annotated[int, Doc("deadline for the host to return", kind="time")]
    state: Annotated[
        str, Doc("state; an order lapses if the host refuses it or returns too late", choices=STATES)
    ]
    node_id: NodeId = None
    mesh: Mesh = None
    reason: Annotated[str | None, Doc("the host's response, or who withdrew the order")] = None


ORDERS = ListSpec(
    "orders",
    ListedOrder,
    "commands queued for offline hosts, including completed ones",
    identity=("id",),
    fan_out="none",
    other_meshes=None,
    single_key="rows",
)
