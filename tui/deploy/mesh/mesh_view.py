"""Reads the hosts and operators of a mesh, before `qd deploy` changes a host."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from agent.protocol.lists.listing import Query
from agent.protocol.lists.operators import OPERATORS, ListedOperator
from discovery.versions import is_too_old
from tui.client.all_nodes import list_all_nodes
from tui.client.client import Client
from tui.keys.known_hosts import KnownHost, update_from_row


@dataclass(frozen=True)
class MeshView:
    """A mesh's hosts and operators as one agent reports them. That agent may be too old to work with this version."""

    hosts: Sequence[KnownHost]
    """The hosts that this machine or the agent knows."""
    keys: Sequence[ListedOperator]
    """The rows of `qd operators --all`."""
    own_keys: Mapping[str, str]
    """Fingerprint of each host's own operator key, by node id."""
    stolen: Collection[str]
    """Ids of the nodes that were locked out, if the agent is too old to have an access set."""
    too_old: Collection[str]
    """Ids of the running hosts that can't run beside this version."""

    @property
    def revoked(self) -> set[str]:
        return {key.fingerprint for key in self.keys if key.revoked}


async def read_view(client: Client, known: Sequence[KnownHost]) -> MeshView:
    rows = [row for row in await list_all_nodes(client, client.mesh) if row.is_host]
    listed = [update_from_row(KnownHost(mesh=client.mesh, name=row.name, id=""), row) for row in rows]
    listing = await client.fetch(OPERATORS, Query(mesh=client.mesh, all=True))
    return MeshView(
        hosts=list({host.id: host for host in (*listed, *known)}.values()),
        keys=listing.rows,
        own_keys=listing.more.get("own_keys", {}),
        stolen=listing.more.get("stolen", ()) if is_too_old(client.hello) else (),
        too_old={row.id for row in rows if row.is_up and is_too_old(row.data)},
    )
