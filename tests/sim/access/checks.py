"""Compares the decisions of the running nodes with the model."""

import itertools

from agent.mesh.admission.keyring import KeyFile
from agent.protocol.ops.message import NAMESPACE, build_op, new_ulid
from agent.system.runtime.event_log import wall_ms
from discovery import sshsig
from discovery.errors import Refused
from discovery.identity import Identity, id_text
from discovery.links import Login
from discovery.member import Addr
from discovery.sshkey import pub_fingerprint
from tests.sim.access.clock import START_S
from tests.sim.access.model import Grant, Machine, Mesh, Model, Node, Operator
from tests.sim.access.network import OFFICE, public_line
from tests.sim.access.world import World

ELSEWHERE = ("203.0.113.9", 50000)
AUDITOR = Machine("auditor", is_laptop=True, own_key="", lines={})
"""The machine that runs `qd operators --all`. It has no keys of its own."""


class Checks:
    def __init__(self, model: Model, world: World) -> None:
        self._model = model
        self._world = world

    def replication_lag(self) -> str | None:
        """Returns what a connected node hasn't received yet, or None if all of them agree."""
        for mesh in self._model.meshes:
            for node, peer in itertools.permutations(self._model.connected(mesh), 2):
                ours, theirs = self._world.running[node].components, self._world.running[peer].components
                if theirs.resources.context.id not in ours.gossip.swim.present:
                    return f"{node} doesn't see {peer}"
                if ours.network.keys.ring.order != theirs.network.keys.ring.order:
                    return f"{node} has another mesh key than {peer}"
                if ours.network.access.access.digest != theirs.network.access.access.digest:
                    return f"{node} has other access records than {peer}"
        return None

    def check_all(self) -> None:
        for node in self._world.running:
            self._check_operator_logins(node)
            self._check_client_logins(node)
            self._check_mesh_logins(node)
            self._check_no_defects(node)
            if node.is_connected:
                self._check_member_logins(node)
            if node.is_console:
                self._check_console_runs_nothing(node)
        for mesh in self._model.meshes:
            self._check_thieves_lack_mesh_key(mesh)
            self._check_listing(mesh)

    # --- logins

    def _login(self, node: Node, key: Identity, username: str, source: Addr = OFFICE) -> Login | None:
        try:
            return self._world.running[node].components.api.link_auth.authorise(
                public_line(key.pub), username, source
            )
        except Refused:
            return None

    def _check_operator_logins(self, node: Node) -> None:
        for (name, key), source in itertools.product(self._world.operator_keys.items(), (OFFICE, ELSEWHERE)):
            login = self._login(node, key, "op", source)
            role = login.role if login else None
            expected = self._model.operator_roles(node, name, from_office=source == OFFICE)
            assert role in expected, f"{node} gives {name} from {source[0]} the role {role}, not {expected}"

    def _check_client_logins(self, node: Node) -> None:
        own_key = self._world.client_key(node.machine)
        accepted = [pub for pub, key in self._world.client_keys.items() if self._login(node, key, "home")]
        assert accepted == [own_key], f"{node} doesn't accept exactly its own client key"
        if not node.machine.is_stolen:
            stolen = [self._world.client_key(each) for each in self._model.machines if each.is_stolen]
            assert own_key not in stolen, f"a thief has the client key of {node}"

    def _check_mesh_logins(self, node: Node) -> None:
        for mesh, identity in self._world.mesh_identities.items():
            login = self._login(node, identity, "mesh")
            role = login.role if login else None
            expected = self._model.mesh_role(node, mesh)
            assert role == expected, (
                f"{node} gives the identity key of {mesh.name} the role {role}, not {expected}"
            )

    def _check_member_logins(self, node: Node) -> None:
        for other, key in self._world.node_keys.items():
            is_accepted = self._login(node, key, "member") is not None
            if other.is_locked_out or other.mesh is not node.mesh:
                assert not is_accepted, f"{node} accepts {other} as a member"
            elif other.is_connected and other is not node:
                assert is_accepted, f"{node} refuses {other} as a member"

    # --- other ways in

    def _check_thieves_lack_mesh_key(self, mesh: Mesh) -> None:
        """The mesh key grants nothing, but its holder can read and disturb gossip."""
        for node in self._model.nodes:
            if node.mesh is mesh and node.is_locked_out and node.machine.is_stolen:
                assert not self.has_valid_mesh_key(node), f"{node} has a valid mesh key"

    def has_valid_mesh_key(self, node: Node) -> bool:
        host = self._model.connected_hosts(node.mesh)[0]
        valid = self._world.running[host].components.network.keys.secrets()
        return not set(valid).isdisjoint(self._stored_mesh_keys(node))

    def _stored_mesh_keys(self, node: Node) -> list[bytes]:
        file = KeyFile(self._world.home(node.machine).mesh_key_file(node.mesh.name), node.mesh.name)
        return file.read(wall_ms()).ring.secrets()

    def _check_console_runs_nothing(self, node: Node) -> None:
        """Asks only for the decision on an admin's `run`, so no program starts even if that decision is wrong."""
        admins = [
            key
            for key in self._world.operator_keys
            if self._model.operator_roles(node, key, True) == {"admin"}
        ]
        if not admins:
            return
        key = self._world.operator_keys[admins[0]]
        processor = self._world.running[node].components.workload.ops
        login = self._login(node, key, "op")
        message = build_op(
            "run",
            mesh=node.mesh.name,
            target=id_text(self._world.node_keys[node].id),
            op_id=new_ulid(wall_ms(), bytes(10)),
            nonce=processor.challenge(login)["nonce"],
            now_ms=wall_ms(),
            fields={"argv": ["true"]},
        )
        code = None
        try:
            signature = sshsig.sign(message, key, NAMESPACE)
            self._world.loop.run_until_complete(
                processor.begin_attended(message, signature, login, OFFICE[0])
            )
        except Refused as error:
            code = error.code
        assert code == "console", (
            f"the console of {node} responds to `run` of {admins[0]} with the code {code}"
        )

    def _check_no_defects(self, node: Node) -> None:
        events = self._world.running[node].components.resources.context.events.recent()
        defects = [event["reason"] for event in events if event["kind"] == "node.defect"]
        assert not defects, f"{node} has failed: {defects}"

    # --- qd operators --all

    def _check_listing(self, mesh: Mesh) -> None:
        model = self._model
        world = self._world
        readers = (
            (host, key)
            for host in reversed(model.connected_hosts(mesh))
            for key in world.operator_keys
            if model.operator_roles(host, key, from_office=True) != {None}
        )
        host, key = next(readers)
        result = world.qd_as(Operator(AUDITOR, key), host, "operators", "--all")
        names = {pub_fingerprint(identity.pub): name for name, identity in world.operator_keys.items()}
        listed = {(row["node"], names[row["fingerprint"]], _listed_grant(row)) for row in result.json()}

        expected = {(None, key, grant) for key, grant in mesh.roster.operators.items()}
        expected |= {(None, key, None) for key in mesh.roster.revoked}
        for node in model.connected(mesh):
            expected |= {(node.machine.name, *line) for line in node.local_grants(mesh.roster).items()}
        assert listed == expected, (
            f"`qd operators` on {host} adds {listed - expected}, and omits {expected - listed}"
        )
        self._check_offline_hosts_are_named(mesh, result.stderr)

    def _check_offline_hosts_are_named(self, mesh: Mesh, notes: str) -> None:
        for node in self._model.nodes:
            is_missing = node.is_known_to_peers and not (
                node.is_connected or node.is_console or node.is_locked_out
            )
            if node.mesh is mesh and is_missing:
                is_named = node.machine.name in notes
                assert is_named, f"`qd operators` doesn't name {node} as offline: {notes}"


def _listed_grant(row: dict) -> Grant | None:
    if row["revoked"]:
        return None
    expires_h = row["expires_at_ms"] and (row["expires_at_ms"] // 1000 - START_S) // 3600
    return Grant(row["role"], expires_h, office_only=row["from"] == [OFFICE[0]])
