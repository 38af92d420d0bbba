"""The list of the keys that may command a mesh."""

from __future__ import annotations

from typing import Annotated, TypedDict

import msgspec

from agent.core.lists.list_spec import Doc, Listed, ListSpec, Mesh, Row
from agent.core.ops.message import ROLES


class Revocation(TypedDict, total=False):
    by: str | None
    at_ms: int | None
    op_id: str | None
    upto: list[int | str] | None


class ListedOperator(Listed, frozen=True, kw_only=True):
    fingerprint: Annotated[str, Doc("fingerprint of the key", kind="word")]
    role: Annotated[str | None, Doc("its role; null: revoked", words=ROLES)] = None
    comment: Annotated[str | None, Doc("name of the key, such as ops@laptop")] = None
    line: Annotated[str | None, Doc("the key as in `authorized_keys`, with its conditions")] = None
    by: Annotated[str | None, Doc("who granted it; null: it was there from the start")] = None
    at_ms: Annotated[int | None, Doc("when it was granted")] = None
    last: Annotated[list[int | str] | None, Doc("position of its newest record")] = None
    revoked: Annotated[
        Revocation | None, Doc("`by`, `at_ms`, `op_id`, `upto` (the last record that counts)")
    ] = None
    expires_at_ms: Annotated[int | None, Doc("when it expires; null: never")] = None
    sources: Annotated[list[str] | None, Doc("addresses from which it may be used; null: all")] = (
        msgspec.field(default=None, name="from")
    )
    mesh: Mesh = None

    @staticmethod
    def derived(row: Row) -> Row:
        from agent.core.ops.operators_file import parse_operators  # late: loads cryptography

        for key in parse_operators(line)[0] if isinstance(line := row.get("line"), str) else ():
            until_ms = None if key.expires_s is None else round(key.expires_s * 1000)
            return {"expires_at_ms": until_ms, "from": None if key.sources is None else list(key.sources)}
        return {}


OPERATORS = ListSpec(
    "operators",
    ListedOperator,
    "the operator keys of a mesh, including revoked ones",
    identity=("mesh", "fingerprint"),
    asks="nobody",
    other_meshes=None,
    single_key="operators",
)
