"""Reads from this machine's files which meshes it is configured for. Makes no network request."""

from dataclasses import dataclass

from agent.system.home import Home, RunEntry
from tui.keys.known_hosts import KnownHosts


@dataclass(frozen=True)
class MeshConfig:
    """The names of the meshes that this machine is configured for, grouped by how they are configured."""

    local: tuple[str, ...] = ()
    """Meshes with a running local agent."""
    deployed: tuple[str, ...] = ()
    """Meshes for which this machine has stored hosts, sorted by name.

    If such a mesh is unreachable, that is reported as a problem.
    """
    forgotten: tuple[str, ...] = ()
    """Meshes that the operator dismissed with `qd meshes forget`, and that haven't responded since."""
    joined: tuple[str, ...] = ()
    """Meshes whose membership key is stored on this machine."""

    @property
    def names(self) -> list[str]:
        """The meshes that queries cover. The first is the default for commands without `--mesh`."""
        return list(dict.fromkeys([*self.local, *self.deployed]))


def read_mesh_config(home: Home) -> MeshConfig:
    forgotten = KnownHosts(home).forgotten_meshes()
    return MeshConfig(
        local=tuple(dict.fromkeys(entry.mesh for entry in local_agents(home))),
        deployed=tuple(mesh for mesh in KnownHosts(home).meshes() if mesh not in forgotten),
        forgotten=tuple(forgotten),
        joined=tuple(home.meshes()),
    )


def local_agents(home: Home, mesh: str | None = None) -> list[RunEntry]:
    """Returns the running local agents that may serve a command for `mesh`, or for any mesh if `mesh` is None.

    An open console must not change the result of a command, so the console's temporary node is included only if there
    is no alternative.
    """
    entries = home.running()
    permanent = [entry for entry in entries if not entry.ends_with_console]
    if len(permanent) == len(entries):
        return entries
    reachable_without_console = {*KnownHosts(home).meshes(), *(entry.mesh for entry in permanent)}
    if not reachable_without_console:
        return entries
    if mesh is None or mesh in reachable_without_console:
        return permanent
    return [entry for entry in entries if entry in permanent or entry.mesh == mesh]
