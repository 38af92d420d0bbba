"""The list of the checks that hosts suggest for their listening ports.

It isn't in `LISTS`, because reading it opens connections, so views, alerts and incident files must not poll it.
"""

from typing import Annotated

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, Node, NodeId


class Suggestion(Listed, frozen=True, kw_only=True):
    node: Node = None
    node_id: NodeId = None
    mesh: Mesh = None
    service: Annotated[str, Doc("the daemon, unit or container that listens")]
    port: Annotated[int, Doc("its port on the host")]
    url: Annotated[str, Doc("the address to check from this host")]
    status: Annotated[int | None, Doc("the HTTP status that the check must expect")] = None
    note: Annotated[str, Doc("advice for the reader")] = ""
    off: Annotated[str, Doc("the reason why the check would not be up; empty if it is")] = ""
    server_name: Annotated[str, Doc("the virtual host to request; empty for the default site")] = ""


SUGGESTIONS = ListSpec(
    "suggestions",
    Suggestion,
    "checks for the ports that have none; only with `Query.refresh`, and of a workstation only with `Query.all`",
    identity=("node_id", "service", "url", "server_name"),
    role="operate",
    other_meshes=None,
    refresh_s=30.0,
    command="suggest",
)
