"""The list of the specs that were applied to a mesh."""

from typing import Annotated

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh


class ListedSpec(Listed, frozen=True, kw_only=True):
    id: Annotated[str, Doc("id of the spec", kind="word")]
    at_ms: Annotated[int, Doc("when the spec was applied")]
    by: Annotated[str, Doc("who issued the command")]
    in_force: Annotated[bool, Doc("true for the active spec")]
    changes: Annotated[str | None, Doc("names of the changed, added and removed entries")]
    undone: Annotated[bool, Doc("true if the spec wasn't confirmed in time and was rolled back")] = False
    mesh: Mesh = None
    sha256: Annotated[str, Doc("SHA-256 of the text", kind="word")]
    fingerprint: Annotated[str | None, Doc("fingerprint of the signing key", kind="word")] = None
    windows: Annotated[tuple[str, ...], Doc("names of the active spec's `[[patch]]` entries")] = ()


SPECS = ListSpec(
    "specs",
    ListedSpec,
    "the specs that were applied, and what each changed",
    identity=("id",),
    fan_out="none",
    other_meshes=None,
    single_key="specs",
)
