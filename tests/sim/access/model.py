"""Says who may command each node, according to docs/guides/access.md. It shares no code with the product.

Keys have names here; `world.World` has the real ones. Time is counted in hours.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

ROLES = (None, "observe", "operate", "admin")


class Grant(NamedTuple):
    """The role and limits of a key, in a mesh or in a host's file."""

    role: str
    expires_h: int | None = None
    office_only: bool = False

    def role_at(self, now_h: int, from_office: bool) -> str | None:
        has_expired = self.expires_h is not None and self.expires_h <= now_h
        return None if has_expired or (self.office_only and not from_office) else self.role

    @property
    def is_permanent_admin(self) -> bool:
        return self.role == "admin" and self.expires_h is None


ADMIN = Grant("admin")


@dataclass(frozen=True)
class Roster:
    """The operators of a mesh. `grants` also has the revoked keys."""

    grants: dict[str, Grant]
    revoked: frozenset[str] = frozenset()

    @property
    def operators(self) -> dict[str, Grant]:
        return {key: grant for key, grant in self.grants.items() if key not in self.revoked}

    def with_grant(self, key: str, grant: Grant) -> Roster:
        return replace(self, grants={**self.grants, key: grant})

    def without(self, key: str) -> Roster:
        return replace(self, revoked=self.revoked | {key})


@dataclass(eq=False)
class Mesh:
    name: str
    first_key: str
    rosters: list[Roster]
    """Every roster so far; the last one is in force."""
    granters: dict[str, set[str]] = field(default_factory=dict)
    """The keys that have granted each key a role."""

    @property
    def roster(self) -> Roster:
        return self.rosters[-1]

    def grant(self, key: str, grant: Grant, signer: str) -> None:
        self.rosters.append(self.roster.with_grant(key, grant))
        self.granters.setdefault(key, set()).add(signer)

    def revoke(self, keys: Iterable[str]) -> None:
        for key in keys:
            self.rosters.append(self.roster.without(key))

    def granted_by(self, key: str, trusted: str | None = None) -> list[str]:
        """Returns the operators that got a role from a key, directly or through keys other than `trusted`."""
        reached = [key]
        for granter in reached:
            granted = [other for other, granters in self.granters.items() if granter in granters]
            reached += [other for other in granted if other not in reached and other != trusted]
        return [other for other in reached[1:] if other in self.roster.operators]


@dataclass(eq=False)
class Machine:
    name: str
    is_laptop: bool
    own_key: str
    lines: dict[str, Grant]
    """The lines of `authorized_operators`: the own key, and what a person added."""
    meshes: list[Mesh] = field(default_factory=list)
    former_keys: set[str] = field(default_factory=set)
    is_stolen: bool = False


@dataclass(eq=False)
class Node:
    machine: Machine
    mesh: Mesh
    is_console: bool = False
    is_running: bool = False
    needs_upgrade: bool = False
    is_locked_out: bool = False
    is_known_to_peers: bool = False
    known_rosters: int = 1
    """The number of rosters when this node was last connected."""

    def __str__(self) -> str:
        return f"{self.machine.name} in {self.mesh.name}"

    @property
    def is_connected(self) -> bool:
        return self.is_running and not self.is_locked_out

    def local_grants(self, roster: Roster) -> dict[str, Grant]:
        """Returns the lines of the machine's file that are in effect."""
        overridden = roster.revoked | ({self.machine.own_key} & roster.grants.keys())
        return {key: grant for key, grant in self.machine.lines.items() if key not in overridden}


class Operator(NamedTuple):
    """A person at a machine, with the key that they sign with."""

    machine: Machine
    key: str

    def __str__(self) -> str:
        return f"{self.key} on {self.machine.name}"


@dataclass(eq=False)
class Invitation:
    token: str
    node: Node
    author: str
    expires_h: int
    is_used: bool = False


@dataclass
class Model:
    now_h: int = 0
    meshes: list[Mesh] = field(default_factory=list)
    machines: list[Machine] = field(default_factory=list)
    nodes: list[Node] = field(default_factory=list)
    invitations: list[Invitation] = field(default_factory=list)
    personal_keys: list[str] = field(default_factory=list)
    """Operator keys that belong to a person, and not to a machine's configuration folder."""

    # --- expected decisions

    def operator_roles(self, node: Node, key: str, from_office: bool) -> set[str | None]:
        """Returns the correct roles of a key on a node. A connected node has exactly one. A node that is cut off may have
        missed any number of the changes since it was last connected."""
        rosters = [node.mesh.roster] if node.is_connected else node.mesh.rosters[node.known_rosters - 1 :]
        return {self._role(node, roster, key, from_office) for roster in rosters}

    def _role(self, node: Node, roster: Roster, key: str, from_office: bool) -> str | None:
        grants = filter(None, (roster.operators.get(key), node.local_grants(roster).get(key)))
        roles = [grant.role_at(self.now_h, from_office) for grant in grants]
        return max(roles, key=ROLES.index, default=None)

    def mesh_role(self, node: Node, caller: Mesh) -> str | None:
        """Returns the role of a mesh's identity key. Only another mesh of the same machine and founders may observe."""
        is_neighbour = caller is not node.mesh and caller in node.machine.meshes
        return "observe" if is_neighbour and caller.first_key == node.mesh.first_key else None

    def invitation_works(self, invitation: Invitation) -> bool:
        is_open = not invitation.is_used and self.now_h < invitation.expires_h
        grant = invitation.node.mesh.roster.operators.get(invitation.author)
        return is_open and grant is not None and grant.role_at(self.now_h, from_office=True) == "admin"

    # --- queries

    def trusted_machines(self) -> list[Machine]:
        return [machine for machine in self.machines if not machine.is_stolen]

    def connected(self, mesh: Mesh) -> list[Node]:
        return [node for node in self.nodes if node.mesh is mesh and node.is_connected]

    def connected_hosts(self, mesh: Mesh) -> list[Node]:
        return [node for node in self.connected(mesh) if not node.is_console]

    def nodes_on(self, machine: Machine) -> list[Node]:
        return [node for node in self.nodes if node.machine is machine]

    def admins(self, mesh: Mesh, roster: Roster | None = None) -> list[Operator]:
        """Returns each way to sign as an admin, on the machines that have the mesh."""
        grants = (roster or mesh.roster).operators
        return [
            Operator(machine, key)
            for machine in self.trusted_machines()
            for key in (machine.own_key, *self.personal_keys)
            if mesh in machine.meshes and key in grants and grants[key].role_at(self.now_h, True) == "admin"
        ]

    def permanent_admins(self, mesh: Mesh, roster: Roster | None = None) -> list[Operator]:
        grants = (roster or mesh.roster).grants
        return [admin for admin in self.admins(mesh, roster) if grants[admin.key].is_permanent_admin]

    # --- changes

    def replace_mesh_key(self, mesh: Mesh, retire_h: int = 0) -> None:
        """Ends the mesh's invitations when the old key retires."""
        for invitation in self.invitations:
            if invitation.node.mesh is mesh:
                invitation.expires_h = min(invitation.expires_h, self.now_h + retire_h)

    def replicate(self) -> None:
        """Gives the connected nodes their mesh's current roster."""
        for node in self.nodes:
            if node.is_connected:
                node.is_known_to_peers = True
                node.known_rosters = len(node.mesh.rosters)
