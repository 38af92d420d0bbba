"""Chooses the names of new nodes. A host that was set up again gets the name of its former node, if that is away. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from agent.views.node_kinds import is_host
from discovery.identity import NODE_NAME
from tui.keys.known_hosts import KnownHost

NAME_MAX = 120
"""Longest hostname that is used for a node, which leaves room for a number."""


@dataclass(frozen=True)
class KnownNode:
    """A node that the mesh knows."""

    id: str
    name: str
    away: bool
    """True for the node of a host that has left or died. A console or workstation that is off never gives up its name."""
    hostname: str | None
    address: str
    kind: str
    tags: Mapping[str, str]
    max_role: str | None
    is_remembered: bool = False
    """True if no node that answers lists it, and this is what the operator's machine last saw of it."""


def known_nodes(rows: Iterable[Mapping[str, Any]]) -> list[KnownNode]:
    """Returns the nodes in the rows of `qd nodes --all`."""
    return [
        KnownNode(
            row["id"],
            row["name"],
            (row["away"] or row["state"] in ("dead", "leaving")) and is_host(row),
            row["host"],
            str(row["addr"] or "").rpartition(":")[0].strip("[]"),
            row["kind"],
            row["tags"],
            row["max_role"],
        )
        for row in rows
    ]


def remembered_nodes(
    hosts: Iterable[KnownHost], listed: Collection[KnownNode], met: Mapping[str, tuple[str, str]]
) -> list[KnownNode]:
    """Returns the stored hosts whose names aren't `listed`, as nodes that are away. `met` has the hostname and address of
    each host of this command, by its name for ssh."""
    names = {node.name for node in listed}
    found = []
    for host in hosts:
        if host.name not in names:
            hostname, address = met.get(host.login.host if host.login else "", (None, ""))
            tags = dict(host.tags)
            found.append(
                KnownNode(host.id, host.name, True, hostname, address, host.kind, tags, host.max_role, True)
            )
    return found


def former_name(nodes: Iterable[KnownNode], hostname: str, address: str) -> str | None:
    """Returns the name of the one node that is away from a host with this hostname and this address. It may have had a
    number or a name of its own."""
    names = {
        node.name for node in nodes if node.away and (node.hostname, node.address) == (hostname, address)
    }
    return names.pop() if len(names) == 1 else None


def node_name(hostname: str, taken: Collection[str], away: Collection[str] = ()) -> str:
    """Returns the hostname in lower case, with `-2` for a second equal one. A node that is `away` gives up the plain name
    only: a number says nothing about which host had it."""
    text = "".join(c if c.isascii() and (c.isalnum() or c in "._-") else "-" for c in hostname.lower())
    base = text.strip("._-")[:NAME_MAX] or "host"
    name, number = base, 2
    while name in taken or (name != base and name in away):
        name, number = f"{base}-{number}", number + 1
    assert NODE_NAME.fullmatch(name)
    return name
