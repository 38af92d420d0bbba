"""Reads the replicas from a node's page."""

from __future__ import annotations

from collections.abc import Mapping

from agent.core.api.engine_snapshot import ReplicaStatus
from agent.core.api.node_page import NodePage
from agent.core.formatting import finite_number
from agent.core.safe_text import clean
from agent.views.node_row import NodeRow

REPLICAS_MAX = 1_000


def held_chains(doc: NodePage | None, row: NodeRow) -> list[tuple[str, str]]:
    """Returns (chain, description) for each replica that the node holds, by name.

    Names that clean text can't show unchanged are left out, because the user couldn't identify them.
    """
    given = doc.get("replicas") if isinstance(doc, Mapping) else None
    found: dict[str, str] = {}
    for replica in given[:REPLICAS_MAX] if isinstance(given, list) else ():
        if not isinstance(replica, Mapping):
            continue
        chain = replica.get("chain")
        holders = replica.get("holders")
        names = [clean(holder) for holder in holders] if isinstance(holders, list) else None
        if not isinstance(chain, str) or not chain or clean(chain) != chain:
            continue
        if names is None or row.name in names or row.id in names:
            found[chain] = _known(replica, names)
    return sorted(found.items())


def _known(replica: ReplicaStatus, holders: list[str] | None) -> str:
    desired, leader = finite_number(replica.get("desired")), clean(replica.get("leader"))
    count = finite_number(replica.get("held"))
    if count is None and holders is not None:
        count = len(holders)
    held = (
        ""
        if count is None
        else f"{count:.0f} of {desired:.0f} held"
        if desired is not None
        else f"{count:.0f} held"
    )
    return ", ".join(part for part in (held, f"leader {leader}" if leader else "") if part)


def chain_text(chain: str, known: Mapping[str, str]) -> str:
    """Returns a chain with the number of its replicas: `orders (2 of 3 held now)`."""
    held = known.get(chain, "").partition(",")[0]
    return f"{chain} ({held} now)" if held.endswith("held") else chain
