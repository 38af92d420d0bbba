"""Rows of `qd chains` for chains, made from what each live node says of those that it keeps."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any

from agent.chain.replication.rendezvous import REPLICAS_PER_CHAIN
from agent.chain.verify import NODE_CHAIN
from agent.core.lists.list_spec import Row
from agent.programs.copies.user_chains import is_user_chain

Kept = tuple[str, int | None, int, int]
"""Name, bytes, records and missing records of a chain that a node keeps."""


def kept_chains(rows: Sequence[Row]) -> list[Kept]:
    """Returns the chains that this node keeps, from the rows of its replicas."""
    return [
        (row["chain"], row["bytes"], row["records"], row["missing"])
        for row in rows
        if row["kept"] and row["records"]
    ]


def mesh_rows(
    kept_by_node: Mapping[int, Sequence[Kept]], mesh: str, name_of: Callable[[int], str], hosts: Set[int]
) -> list[Row]:
    """Returns the rows for the chains of the mesh itself. Only `hosts` keep those of other nodes. For users'
    chains see `with_size`."""
    live = set(kept_by_node)
    found: dict[str, dict[int, Kept]] = {}
    for holder, chains in kept_by_node.items():
        for chain in chains:
            found.setdefault(chain[0], {})[holder] = chain
    shown = []
    for name, holders in sorted(found.items()):
        if is_user_chain(name):
            continue
        writer = int(name.removeprefix(NODE_CHAIN), 16) if name.startswith(NODE_CHAIN) else None
        desired = len(live)
        if writer is not None:
            desired = min(REPLICAS_PER_CHAIN, len((live & hosts) - {writer})) + (writer in live)
        shown.append(
            _row(
                name if writer is None else f"{NODE_CHAIN}{name_of(writer)}",
                mesh,
                len(holders),
                desired,
                leader=None if writer is None or writer not in live else name_of(writer),
                holders=sorted(name_of(holder) for holder in holders),
                size=max((size for _, size, _, _ in holders.values() if size is not None), default=None),
                records=max(records for _, _, records, _ in holders.values()),
                missing=sum(missing for _, _, _, missing in holders.values()),
            )
        )
    return shown


def unheld_rows(unheld: Mapping[str, tuple[int, str]], mesh: str) -> list[Row]:
    """Returns the rows for chains of the spec that have no holder. `unheld`: their replica counts and the reasons."""
    return [_row(name, mesh, 0, count, held_back=why) for name, (count, why) in unheld.items()]


def with_size(row: Row, kept_by_node: Mapping[int, Sequence[Kept]]) -> Row:
    """Returns a row from `agent.programs.copies`, with the sizes that the holders reported if the row is a chain."""
    if row["kind"] != "chain":
        return row
    found = [chain for chains in kept_by_node.values() for chain in chains if chain[0] == row["name"]]
    size = max((size for _, size, _, _ in found if size is not None), default=0)
    records = max((records for _, _, records, _ in found), default=0)
    return {**row, "size": size, "records": records, "missing": sum(chain[3] for chain in found)}


def _row(name: str, mesh: str, held: int, desired: int, **more: Any) -> Row:
    row = {"name": name, "kind": "chain", "mesh": mesh, "held": held, "desired": desired, "leader": None}
    row |= {"holders": [], "size": None, "hash": None, "stabilising_ms": 0, "pulls": []}
    return row | {"records": 0, "missing": 0} | more
