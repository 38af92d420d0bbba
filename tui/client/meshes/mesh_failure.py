"""Builds the placeholder rows that tables show for an unreachable mesh, from the hosts stored on this machine."""

from discovery.errors import QuarterdeckError
from discovery.member import addr_text
from tui.client.meshes.mesh_connections import is_denied
from tui.model.fleet.merged_rows import MeshFailure
lazy from agent.protocol.api.lists import Row
lazy from agent.rpc.nodes.member_rows import spawned_row
lazy from tui.client.meshes.mesh_dialer import MeshDialer


def describe_failure(dialer: MeshDialer, mesh: str, error: QuarterdeckError | None) -> MeshFailure:
    """Returns the display state of a mesh without a connection, with a placeholder row per known host.

    If `error` is None, the state is `connecting`, without rows.
    """
    if error is None:
        return MeshFailure("connecting", "")

    rows: list[Row] = []
    for host in dialer.known_hosts(mesh):
        addr = None if host.addr is None else addr_text(host.addr)
        blank = spawned_row(host.id, host.name, mesh, host.kind, addr, 0.0)
        rows.append({**blank, "source": "directory", "since_ms": None, "tags": dict(host.tags)})
    return MeshFailure("refused" if is_denied(error) else "unreachable", str(error), rows)
