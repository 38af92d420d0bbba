"""Reads from this machine's files which meshes it is configured for. Makes no network request."""

from __future__ import annotations

from dataclasses import dataclass

from agent.process.home import Home, RunEntry
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHosts


@dataclass(frozen=True)
class MeshConfig:
    local: tuple[str, ...] = ()
    """Meshes with an agent that runs in this home."""
    deployed: tuple[str, ...] = ()
    """Meshes with known hosts, by name. One that doesn't answer is a problem."""
    forgotten: tuple[str, ...] = ()
    """Meshes with known hosts that haven't answered since `qd meshes forget`."""
    joined: tuple[str, ...] = ()
    """Meshes whose key this home has."""

    @property
    def names(self) -> list[str]:
        """The meshes that lists cover. The first is the default for commands without `--mesh`."""
        return list(dict.fromkeys([*self.local, *self.deployed]))


def read_mesh_config(home: Home) -> MeshConfig:
    forgotten = KnownHosts(home).forgotten_meshes()
    return MeshConfig(
        local=tuple(dict.fromkeys(entry.mesh for entry in local_agents(home))),
        deployed=tuple(mesh for mesh in meshes_with_hosts(home) if mesh not in forgotten),
        forgotten=tuple(forgotten),
        joined=tuple(home.meshes()),
    )


def local_agents(home: Home, mesh: str | None = None) -> list[RunEntry]:
    """Returns the agents of this home that may answer a command for `mesh`, or for any mesh.

    An open console must not change the result of a command, so its node counts only where there is no alternative.
    """
    entries = home.running()
    permanent = [entry for entry in entries if not entry.ends_with_console]
    if len(permanent) == len(entries):
        return entries
    served = {*meshes_with_hosts(home), *(entry.mesh for entry in permanent)}
    if not served:
        return entries
    if mesh is None or mesh in served:
        return permanent
    return [entry for entry in entries if entry in permanent or entry.mesh == mesh]


def meshes_with_hosts(home: Home) -> list[str]:
    """Returns the meshes of which this machine knows a host, by name."""
    known = KnownHosts(home).meshes()
    others = [mesh for mesh in home.meshes() if mesh not in known]
    if not others or not KnownAgents(home).addresses():
        return known
    from tui.client.nearby_agents import hosts_of

    return sorted([*known, *(mesh for mesh in others if hosts_of(home, mesh))])
