"""Decides whether replicated data survives the removal of nodes by `qd undeploy`. Does no I/O."""

from collections.abc import Collection, Iterable

from agent.protocol.lists.chains import ListedChain, is_system_chain
from agent.protocol.lists.nodes import ListedNode
from agent.storage.member_fitness import CONSOLE


def replica_targets(rows: Iterable[ListedNode], leaving: Collection[str]) -> set[str]:
    """Returns the names of the nodes that can accept replicas, excluding the node ids in `leaving`."""
    return {
        row.name
        for row in rows
        if row.id not in leaving
        and row.state in ("alive", "degraded")
        and row.kind != CONSOLE
        and not row.cordoned
        and row.max_role in (None, "admin")
        and row.maintenance == "active"
    }


def chains_lost(
    rows: Iterable[ListedNode], chains: Iterable[ListedChain], leaving: Collection[str]
) -> list[str]:
    """Returns the names of the chains (replicated logs) that would be lost by removing the node ids in `leaving`."""
    rows = list(rows)
    running = {row.id: row.name for row in rows if row.id in leaving and row.is_up}
    can_move = bool(replica_targets(rows, leaving))

    def is_lost(chain: ListedChain) -> bool:
        if not chain.holders:  # Only running nodes are listed, and a stopped one can't hand its copy over.
            return len(running) < len(leaving)
        return not can_move and {*chain.holders} <= {*running.values()}

    return [chain.name for chain in chains if not is_system_chain(chain.kind, chain.name) and is_lost(chain)]


def replicas_moved(node: str, chains: Iterable[ListedChain], targets: Collection[str]) -> bool:
    """Returns True if every chain (replicated log) on `node` has enough replicas on the nodes in `targets`.

    The required count is capped at the number of targets. Otherwise a drain in a small mesh would never finish.
    """
    return all(
        len({*chain.holders} & {*targets}) >= min(int(chain.desired or 1), len(targets))
        for chain in chains
        if not is_system_chain(chain.kind, chain.name) and node in chain.holders
    )
