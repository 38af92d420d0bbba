"""The list of the specs that were applied to a mesh."""

from __future__ import annotations

from typing import Annotated

from agent.core.lists.list_spec import Doc, Listed, ListSpec, Mesh


class ListedSpec(Listed, frozen=True, kw_only=True):
    id: Annotated[str, Doc("id of the `qd apply` that set it", kind="word")]
    at_ms: Annotated[int, Doc("when it was applied")]
    by: Annotated[str, Doc("who signed it")]
    in_force: Annotated[bool, Doc("true for the active spec")]
    changes: Annotated[str | None, Doc("names of what it changed, added and removed; null: not known")]
    undone: Annotated[bool, Doc("true if it was applied with `--confirm`, and not confirmed in time")] = False
    mesh: Mesh = None
    sha256: Annotated[str, Doc("SHA-256 of its text", kind="word")]
    fingerprint: Annotated[str | None, Doc("the key that signed it", kind="word")] = None
    windows: Annotated[tuple[str, ...], Doc("for the active spec: names of its `[[patch]]` entries")] = ()


SPECS = ListSpec(
    "specs",
    ListedSpec,
    "the specs that were applied, and what each changed",
    identity=("id",),
    fan_out="none",
    other_meshes=None,
    single_key="specs",
)
