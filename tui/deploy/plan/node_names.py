"""Chooses the names of new nodes, without I/O. A reinstalled host reuses its former node's name if that node is down."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from agent.protocol.lists.nodes import ListedNode
from discovery.identity import NODE_NAME
from tui.keys.known_hosts import KnownHost

NAME_MAX = 120
"""Maximum length of a node name derived from a hostname. Leaves room for a suffix such as `-2`."""


@dataclass(frozen=True)
class KnownNode:
    id: str
    name: str
    away: bool
    """True if the node is a server that has left or died, so its name can be reused. Never for consoles or workstations."""
    hostname: str | None
    address: str
    kind: str
    tags: Mapping[str, str]
    max_role: str | None
    is_remembered: bool = False
    """True if the entry comes from the operator's local host list, because no reachable agent lists the node."""
    read_only: bool = False


def known_nodes(rows: Iterable[ListedNode]) -> list[KnownNode]:
    """Returns the nodes in the rows of `qd nodes --all`."""
    return [
        KnownNode(
            id=row.id,
            name=row.name,
            away=(row.away or row.state in ("dead", "leaving")) and row.is_host,
            hostname=row.host,
            address=(row.addr or "").rpartition(":")[0].strip("[]"),
            kind=row.kind,
            tags=row.tags,
            max_role=row.max_role,
            read_only=row.read_only,
        )
        for row in rows
    ]


def remembered_nodes(
    hosts: Iterable[KnownHost], listed: Collection[KnownNode], connected: Mapping[str, tuple[str, str]]
) -> list[KnownNode]:
    """Returns an offline node for each locally stored host that is missing from the mesh's node list, `listed`.

    `connected` maps the ssh name of each host being deployed to its hostname and address.
    """
    names = {node.name for node in listed}
    found = []
    for host in hosts:
        if host.name not in names:
            hostname, address = connected.get(host.login.host if host.login else "", (None, ""))
            node = KnownNode(
                id=host.id,
                name=host.name,
                away=True,
                hostname=hostname,
                address=address,
                kind=host.kind,
                tags=dict(host.tags),
                max_role=host.max_role,
                is_remembered=True,
                read_only=host.read_only,
            )
            found.append(node)
    return found


def former_name(nodes: Iterable[KnownNode], hostname: str, address: str) -> str | None:
    """Returns the name of the offline node that had this hostname and address; None unless exactly one matches.

    The name may differ from the hostname, by a numeric suffix or through `--name`.
    """
    names = {
        node.name for node in nodes if node.away and (node.hostname, node.address) == (hostname, address)
    }
    return names.pop() if len(names) == 1 else None


def node_name(hostname: str, taken: Collection[str], away: Collection[str] = ()) -> str:
    """Derives an unused node name from a hostname: in lower case, with a suffix such as `-2` if it is `taken`.

    `away` has the names of nodes that are down. The host `web` may reuse the name `web` from `away`, but not `web-2`,
    which could have belonged to any host with that hostname.
    """
    text = "".join(c if c.isascii() and (c.isalnum() or c in "._-") else "-" for c in hostname.lower())
    base = text.strip("._-")[:NAME_MAX] or "host"
    name = base
    number = 2
    while name in taken or (name != base and name in away):
        name = f"{base}-{number}"
        number += 1
    assert NODE_NAME.fullmatch(name)
    return name
