"""Reads the replicas from a node's page."""

from collections.abc import Mapping

from agent.protocol.api.engine_snapshot import ReplicaStatus
from agent.protocol.api.node_page import NodePage
from agent.text.formatting import finite_number
from agent.views.fleet.node_row import NodeRow
from discovery.text import clean

REPLICAS_MAX = 1_000


def held_chains(doc: NodePage | None, row: NodeRow) -> list[tuple[str, str]]:
    """Returns sorted (name, description) pairs for the replicated logs (chains) that the node has a copy of.

    Omits names with unprintable characters, because the user couldn't identify them. Malformed parts of the response
    `doc` are skipped.
    """
    replicas = doc.get("replicas") if isinstance(doc, Mapping) else None
    descriptions: dict[str, str] = {}
    for replica in replicas[:REPLICAS_MAX] if isinstance(replicas, list) else ():
        if not isinstance(replica, Mapping):
            continue
        chain = replica.get("chain")
        holders = replica.get("holders")
        names = [clean(holder) for holder in holders] if isinstance(holders, list) else None
        if not isinstance(chain, str) or not chain or clean(chain) != chain:
            continue
        # Without a list of holders, assume that this node has a copy.
        if names is None or row.name in names or row.id in names:
            descriptions[chain] = _describe(replica)
    return sorted(descriptions.items())


def _describe(replica: ReplicaStatus) -> str:
    count = finite_number(replica.get("held"))
    desired = finite_number(replica.get("desired"))
    leader = clean(replica.get("leader"))
    phrases = []
    if count is not None:
        phrases.append(f"{count:.0f} held" if desired is None else f"{count:.0f} of {desired:.0f} held")
    if leader:
        phrases.append(f"leader {leader}")
    return ", ".join(phrases)


def chain_text(chain: str, descriptions: Mapping[str, str]) -> str:
    """Returns the name of a replicated log with its replica count, such as `orders (2 of 3 held now)`."""
    held = descriptions.get(chain, "").partition(",")[0]
    return f"{chain} ({held} now)" if held.endswith("held") else chain
