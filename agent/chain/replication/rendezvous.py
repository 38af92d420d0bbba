"""The choice of the nodes that hold replicas of a chain, by rendezvous hashing.

All nodes compute the same result, and few replicas move when a node leaves. Pure.
"""

import hashlib
from collections.abc import Iterable

from agent.chain.verify import NODE_CHAIN
from discovery.bounded_dict import BoundedDict
from discovery.identity import id_text

REPLICAS_PER_CHAIN = 3
CACHED_CHAINS_MAX = 256
"""Maximum number of chains with a cached placement: enough for a node's own replicas and a few lookups."""


def node_chain(node: int) -> str:
    """Returns the chain name of a node's journal."""
    return NODE_CHAIN + id_text(node)


def holders(chain: str, live: Iterable[int], count: int = REPLICAS_PER_CHAIN) -> list[int]:
    """Returns the `count` nodes that replicate a chain, highest hash first.

    A node never replicates its own journal.
    """
    candidates = [node for node in set(live) if node_chain(node) != chain]
    return sorted(candidates, key=lambda node: _weight(chain, node), reverse=True)[:count]


class ReplicaPlacement:
    """Caches which nodes replicate each chain, and updates the cache incrementally as nodes join and leave.

    A new node is ranked only against each chain's current replicas. When a node leaves, all nodes are ranked again, but
    only for the chains that it replicated.
    """

    def __init__(self) -> None:
        self._live: set[int] = set()
        self._cache = BoundedDict[str, list[int]](CACHED_CHAINS_MAX)

    def holders(self, chain: str, live: set[int]) -> list[int]:
        """Returns the ids of the nodes among `live` that replicate a chain."""
        if live != self._live:
            self._update_members(live)
        holder_ids = self._cache.get(chain)
        if holder_ids is None:
            holder_ids = self._cache[chain] = holders(chain, live)
        return holder_ids

    def _update_members(self, live: set[int]) -> None:
        departed = self._live - live
        joined = live - self._live
        self._live = live
        for chain, holder_ids in list(self._cache.items()):
            if not departed.isdisjoint(holder_ids):
                del self._cache[chain]
            elif joined:
                self._cache[chain] = holders(chain, [*holder_ids, *joined])


def _weight(chain: str, node: int) -> tuple[bytes, int]:
    return hashlib.sha256(f"{chain}\0{node:016x}".encode()).digest(), node
