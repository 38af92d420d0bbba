"""The choice of the nodes that hold replicas of a chain, by rendezvous hashing. All nodes compute the same
result, and few replicas move when a node leaves. Pure."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from agent.chain.verify import NODE_CHAIN
from discovery.bounded_dict import BoundedDict
from discovery.identity import id_text

REPLICAS_PER_CHAIN = 3
CACHED_CHAINS_MAX = 256
"""Number of chains whose holders are cached: those that a node holds, and a few that others ask for."""


def node_chain(node: int) -> str:
    """Returns the name of a node's own action chain."""
    return NODE_CHAIN + id_text(node)


def holders(chain: str, live: Iterable[int], count: int = REPLICAS_PER_CHAIN) -> list[int]:
    """Returns the `count` nodes that hold a chain, best first. A node doesn't hold its own chain."""
    able = [node for node in set(live) if node_chain(node) != chain]
    return sorted(able, key=lambda node: _weight(chain, node), reverse=True)[:count]


class ReplicaPlacement:
    """A cache of `holders` for a mesh that changes little. A new node costs one hash per chain. A node that
    leaves costs one hash per node for each chain that it held."""

    def __init__(self) -> None:
        self._live: set[int] = set()
        self._known = BoundedDict[str, list[int]](CACHED_CHAINS_MAX)

    def holders(self, chain: str, live: set[int]) -> list[int]:
        """Returns the nodes that hold a chain, of those that are present."""
        if live != self._live:
            self._update_members(live)
        found = self._known.get(chain)
        if found is None:
            found = self._known[chain] = holders(chain, live)
        return found

    def _update_members(self, live: set[int]) -> None:
        gone, come = self._live - live, live - self._live
        self._live = live
        for chain, held in list(self._known.items()):
            if not gone.isdisjoint(held):
                del self._known[chain]
            elif come:
                self._known[chain] = holders(chain, [*held, *come])


def _weight(chain: str, node: int) -> tuple[bytes, int]:
    return hashlib.sha256(f"{chain}\0{node:016x}".encode()).digest(), node
