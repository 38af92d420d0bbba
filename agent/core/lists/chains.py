"""The list of the chains and stored files of a mesh."""

from __future__ import annotations

from typing import Annotated

from agent.core.lists.list_spec import Doc, Listed, ListSpec, Mesh, Row


class ListedChain(Listed, frozen=True, kw_only=True):
    held_back: Annotated[str | None, Doc("why there are too few copies")] = None
    name: Annotated[str, Doc("name of the chain or stored file")]
    kind: Annotated[str, Doc("an artifact is a stored file", words=("chain", "artifact"))]
    mesh: Mesh = None
    held: Annotated[int | None, Doc("number of nodes that have a complete copy")] = None
    desired: Annotated[int | None, Doc("number of copies wanted")] = None
    leader: Annotated[str | None, Doc("the node that manages its copies")] = None
    holders: Annotated[tuple[str, ...], Doc("live nodes that have a copy")] = ()
    size: Annotated[int | None, Doc("its size", kind="size")] = None
    hash: Annotated[str | None, Doc("SHA-256 of a stored file", kind="word")] = None
    stabilising_ms: Annotated[int, Doc("time until copies are moved again")] = 0
    pulls: Annotated[tuple[Row, ...], Doc("copies that are being made: `node`, `done`, `total`")] = ()
    records: Annotated[int | None, Doc("number of a chain's records")] = None
    missing: Annotated[int | None, Doc("number of a chain's records that its holders lack")] = None


CHAINS = ListSpec(
    "chains",
    ListedChain,
    "chains and stored files, and which nodes have copies",
    asks="nobody",
    other_meshes=None,
    for_alerts=True,
    single_key="rows",
)
