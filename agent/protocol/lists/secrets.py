"""The list of a mesh's secrets, without their values."""

from typing import Annotated

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh

Keys = Annotated[tuple[str, ...], Doc("fingerprints of the signing key and its CA, if any")]


class ListedSecret(Listed, frozen=True, kw_only=True):
    name: Annotated[str, Doc("name of the secret")]
    mesh: Mesh = None
    by: Annotated[str, Doc("who issued the command")]
    at_ms: Annotated[int, Doc("when the secret was set")]
    keys: Keys = ()


SECRETS = ListSpec(
    "secrets",
    ListedSecret,
    "the names of the secrets that a mesh keeps for its programs",
    identity=("mesh", "name"),
    fan_out="none",
    other_meshes=None,
)
