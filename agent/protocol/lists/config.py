"""The effective settings of each node. The list is not in `LISTS`, because only `qd config` reads it."""

from typing import Annotated, Any

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, Node, NodeId

SOURCES = ("default", "spec", "file", "env", "flag")
JSON_KEYS = ("node", "mesh", "key", "value", "source")
"""The fields that `qd config --json` prints."""


class ListedSetting(Listed, frozen=True, kw_only=True):
    keeps_text = True  # `qd config --json` prints the decoded values

    node: Node = None
    mesh: Mesh = None
    key: Annotated[str, Doc("the name of the setting")]
    value: Annotated[Any, Doc("the effective value, with credentials masked; null if unset")] = None
    source: Annotated[
        str,
        Doc(
            "origin of the value; a list merged from the spec and a local source shows the local source",
            choices=SOURCES,
        ),
    ]
    merged: Annotated[bool, Doc("true if the spec adds to the host's own list")] = False
    node_id: NodeId = None


CONFIG = ListSpec(
    "config",
    ListedSetting,
    "the effective settings of each host, and their sources",
    identity=("node_id", "key"),
    role="operate",
    other_meshes=None,
)
