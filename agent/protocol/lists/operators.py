"""The list of the operator keys that are authorized in a mesh."""

from collections.abc import Iterable
from typing import Annotated, TypedDict

import msgspec

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh, NodeId, Row
from agent.protocol.ops.message import ROLES
lazy from agent.protocol.ops.operator_lines import Line, parse_operators

MESH = "mesh"
OWN = "own"
ADDED = "added"
COPIED = "copied"


class Revocation(TypedDict, total=False):
    by: str | None
    at_ms: int | None
    op_id: str | None
    upto: list[int | str] | None


class ListedOperator(Listed, frozen=True, kw_only=True):
    fingerprint: Annotated[str, Doc("fingerprint of the key", kind="word")]
    role: Annotated[str | None, Doc("role; null if revoked", choices=ROLES)] = None
    comment: Annotated[str | None, Doc("name of the key, such as ops@laptop")] = None
    line: Annotated[str | None, Doc("the key as in `authorized_keys`, with its conditions")] = None
    by: Annotated[str | None, Doc("who granted the role; null for an initial key")] = None
    at_ms: Annotated[int | None, Doc("when the role was granted")] = None
    last: Annotated[
        list[int | str] | None, Doc("the `position` of the key's latest command in `qd audit`")
    ] = None
    revoked: Annotated[
        Revocation | None,
        Doc(
            "the revocation. Keys: `by`, `at_ms`, `op_id`, `upto` (audit `position` of the key's last valid command)"
        ),
    ] = None
    expires_at_ms: Annotated[int | None, Doc("when the key expires")] = None
    sources: Annotated[list[str] | None, Doc("allowed client addresses; null allows all")] = msgspec.field(
        default=None, name="from"
    )
    mesh: Mesh = None
    granted_by: Annotated[list[str] | None, Doc("fingerprints of the granting keys")] = None
    node: Annotated[
        str | None, Doc("with `--all`: the host that accepts the key; null for mesh-wide keys")
    ] = None
    node_id: NodeId = None
    source: Annotated[
        str | None,
        Doc(
            "origin of the key; `own` means the host's own key. `added` means added manually. A `copied` key may have "
            "come from another machine",
            choices=(MESH, OWN, ADDED, COPIED),
        ),
    ] = None

    @staticmethod
    def derived(row: Row) -> Row:
        line = row.get("line")
        keys = parse_operators(line)[0] if isinstance(line, str) else []
        if not keys:
            return {}
        key = keys[0]
        return {
            "expires_at_ms": None if key.expires_s is None else round(key.expires_s * 1000),
            "from": None if key.sources is None else list(key.sources),
        }


def roster_lines(keys: Iterable[ListedOperator]) -> list[Line]:
    """Parses the authorization line of each mesh-wide operator key. Keys that belong to one node are skipped."""
    return parse_operators("\n".join(key.line for key in keys if key.line and key.node is None))[0]


OPERATORS = ListSpec(
    "operators",
    ListedOperator,
    "the operator keys of a mesh, including revoked ones",
    identity=("mesh", "fingerprint", "node_id", "line"),
    fan_out="nodes",
    other_meshes=None,
    single_key="operators",
)
