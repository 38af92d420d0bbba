"""The list of the chains and stored files of a mesh."""

from collections.abc import Iterator
from typing import Annotated, TypedDict

from agent.protocol.lists.list_spec import Doc, Listed, ListSpec, Mesh
from agent.protocol.lists.problem import Problem, Rank, Watch

ADMIN_CHAIN = "admin"
NODE_CHAIN_PREFIX = "node/"
"""Prefix of the name of each node's action chain."""


class ChainPull(TypedDict, total=False):
    """The progress of a copy that `node` is downloading."""

    node: str
    done: int
    total: int | None


class ListedChain(Listed, frozen=True, kw_only=True):
    held_back: Annotated[str | None, Doc("why there are too few copies")] = None
    name: Annotated[str, Doc("name of the chain or stored file")]
    kind: Annotated[str, Doc("kind; an artifact is a stored file", choices=("chain", "artifact"))]
    mesh: Mesh = None
    held: Annotated[int | None, Doc("number of complete copies")] = None
    desired: Annotated[int | None, Doc("number of copies wanted")] = None
    leader: Annotated[str | None, Doc("the node that manages the copies")] = None
    holders: Annotated[tuple[str, ...], Doc("live nodes that have a copy")] = ()
    size: Annotated[int | None, Doc("size", kind="size")] = None
    hash: Annotated[str | None, Doc("SHA-256 of a stored file", kind="word")] = None
    stabilising_ms: Annotated[int, Doc("time left in the pause after adding or removing a copy")] = 0
    pulls: Annotated[tuple[ChainPull, ...], Doc("copies in progress. Keys: `node`, `done`, `total`")] = ()
    records: Annotated[int | None, Doc("number of records in a chain")] = None
    missing: Annotated[int | None, Doc("number of records missing from a chain's copies")] = None


def is_system_chain(kind: str, name: str) -> bool:
    """Returns True for the chains that Quarterdeck creates itself, as opposed to users' chains."""
    return kind == "chain" and (name == ADMIN_CHAIN or name.startswith((NODE_CHAIN_PREFIX, "mesh/")))


def chain_problems(chain: ListedChain) -> Iterator[Problem]:
    """Yields a problem for a chain (replicated log) or stored file that has only one copy left, or none."""
    has_too_few_copies = chain.held is not None and chain.held < min(2, chain.desired or 0)
    if has_too_few_copies and not chain.pulls and not is_system_chain(chain.kind, chain.name):
        yield Problem(
            chain.name,
            None,
            None,
            Rank.WARNING if chain.held else Rank.FAILING,
            "down to one copy" if chain.held else "without any copy",
            chain.held_back or ("about to be replaced" if chain.held else "no copy is being made"),
            more="qd chains",
            retry_ms=chain.stabilising_ms if chain.held and chain.stabilising_ms else None,
        )


CHAINS = ListSpec(
    "chains",
    ListedChain,
    "chains and stored files, and which nodes have copies",
    fan_out="none",
    other_meshes=None,
    for_alerts=True,
    watch=Watch(chain_problems, noun="files", every_s=20),
    single_key="rows",
)
