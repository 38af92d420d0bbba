"""Steps that create meshes, and that add, start and stop machines."""

import asyncio
import shutil
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from agent.chain.admin.access_record import signed_record
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import create_mesh, join_mesh
from agent.system.home import make_identity
from agent.system.runtime.event_log import wall_ms
from discovery import versions
from tests.sim.access.model import ADMIN, Grant, Invitation, Machine, Mesh, Node, Operator, Roster
from tests.sim.access.scene import RELOAD_S, Scene
from tests.stored import deployed
from tui.keys.known_agents import KnownAgents
from tui.ops.mesh_keys import local_join_bundle, replace_possibly_stolen_key

MESHES_MAX = 2
CONNECTED_MAX = 4
"""A mesh with this many connected nodes gets no new hosts, because each node makes all later steps slower."""
INVITATION_H = 18
KNOCK_S = 5.0
"""Time in which a node without an admission has called a member."""
COPYING_RELEASES = ("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0")

# --- meshes


def create_first_mesh(scene: Scene) -> None:
    is_laptop = scene.chance(0.75)
    founder = scene.new_machine(scene.new_name("laptop" if is_laptop else "host"), is_laptop=is_laptop)
    _create_mesh(scene, founder, "alpha")


def create_second_mesh(scene: Scene) -> None:
    scene.require(len(scene.model.meshes) < MESHES_MAX)
    old = [node.machine for node in scene.model.nodes if node.needs_upgrade]
    founder = scene.choose(machine for machine in scene.model.trusted_machines() if machine not in old)
    _create_mesh(scene, founder, "beta")


def _create_mesh(scene: Scene, founder: Machine, name: str) -> None:
    scene.log.append(f"{founder.name} creates the mesh {name}")
    create_mesh(scene.world.home(founder), name)
    mesh = Mesh(name, founder.own_key, [Roster({founder.own_key: ADMIN})])
    scene.model.meshes.append(mesh)
    founder.lines.setdefault(founder.own_key, ADMIN)
    scene.add_mesh(founder, mesh)
    if founder.is_laptop:
        _deploy_first_host(scene, Operator(founder, founder.own_key), mesh)
    else:
        scene.start(Node(founder, mesh))


def open_released_mesh(scene: Scene) -> None:
    """Begins with the folders that a release really wrote, and upgrades one host. See `tests.stored.deployed`."""
    model = scene.model
    world = scene.world
    version, layout = scene.choose(COPYING_RELEASES), scene.choose(deployed.LAYOUTS)
    scene.log.append(f"{version} has deployed a mesh, in the layout {layout}; one host is upgraded")
    with tarfile.open(deployed.HERE / version / deployed.ARCHIVE) as archive:
        archive.extractall(world.folder)
    unpacked = world.folder / "deployed"

    names = sorted(home.name for home in (unpacked / layout).iterdir())
    machines = {name: scene.new_machine(name, is_laptop=name == deployed.DESK) for name in names}
    founder = machines.get(deployed.DESK) or machines["web-1"]
    mesh = Mesh(deployed.MESH, founder.own_key, [Roster({founder.own_key: ADMIN})])
    model.meshes.append(mesh)
    for name, machine in machines.items():
        (unpacked / layout / name).rename(world.folder / name)
        scene.add_mesh(machine, mesh)
        if not machine.is_laptop:
            # 0.1.0 didn't store the members of its mesh.
            is_known = version != "0.1.0"
            model.nodes.append(Node(machine, mesh, needs_upgrade=True, is_known_to_peers=is_known))
    if version == "0.1.0":
        _sign_admissions(scene, Operator(founder, founder.own_key), model.nodes)
    # The model has only the lines that a person added, and none of their copies.
    for key, host, grant in (
        (deployed.COPIED_KEY, "web-1", Grant("operate")),
        (deployed.LOCAL_KEY, "web-3", ADMIN),
    ):
        model.personal_keys.append(key)
        world.add_operator_key(key, unpacked / "keys" / key)
        machines[host].lines[key] = grant
    scene.start(scene.choose(model.nodes))


def rebuild(scene: Scene) -> None:
    """Loses every machine of a mesh except one laptop, and deploys a new host from that laptop's configuration."""
    model = scene.model
    world = scene.world
    mesh = scene.choose(model.meshes)
    admin = scene.choose(admin for admin in model.permanent_admins(mesh) if admin.machine.is_laptop)
    laptop = admin.machine
    has_old_host = any(node.needs_upgrade for node in model.nodes)
    scene.require(not has_old_host and len(mesh.roster.revoked) > 0)
    scene.update_records(admin, mesh)
    scene.log.append(f"{laptop.name} rebuilds {mesh.name} from its backup")

    for node in [node for node in model.nodes if node.mesh is mesh]:
        scene.stop(node)
        if not node.is_locked_out or node.machine in model.trusted_machines():
            model.nodes.remove(node)
            world.node_keys.pop(node, None)
    for machine in model.trusted_machines():
        home = world.home(machine)
        shutil.rmtree(home.state / mesh.name, ignore_errors=True)
        if machine is not laptop and mesh in machine.meshes:
            machine.meshes.remove(mesh)
            shutil.rmtree(home.mesh_dir(mesh.name))
    _deploy_first_host(scene, admin, mesh)


def rotate_key(scene: Scene) -> None:
    admin, via = scene.choose_admin()
    mesh = via.mesh
    retire_h = 6 if scene.chance(0.3) else 0
    retire = f"{retire_h}h" if retire_h else "1s"
    scene.log.append(f"{admin} rotates the key of {mesh.name}, with --retire {retire}")
    command = ("rotate-key", "--retire", retire, "--yes")
    others = [node for node in scene.model.connected_hosts(mesh) if node is not via]
    if others and mesh.roster.revoked:
        with _another_version(scene, others[0]):
            assert "old_build" in scene.world.qd_as(admin, via, *command).stderr
    scene.world.qd_as(admin, via, *command).json()
    scene.model.replace_mesh_key(mesh, retire_h)


@contextmanager
def _another_version(scene: Scene, node: Node) -> Iterator[None]:
    """Makes a running node advertise the previous version."""

    async def advertise(level: int) -> None:
        pool = scene.world.running[node].components.gossip.pool
        pool.swim.update_self(time.monotonic(), level=level)
        pool.flush()
        await asyncio.sleep(RELOAD_S)

    scene.world.loop.run_until_complete(advertise(versions.LEVEL - 1))
    yield
    scene.world.loop.run_until_complete(advertise(versions.LEVEL))


# --- new machines


def add_host(scene: Scene) -> None:
    admin, via = scene.choose_admin()
    _require_room(scene, via.mesh)
    host = _choose_newcomer(scene, via.mesh, is_laptop=False)
    is_too_old_at_first = scene.chance(0.3)
    detour = ", first with an agent that is too old" if is_too_old_at_first else ""
    scene.log.append(f"{admin} invites {host.name} through {via}{detour}")
    _invite_and_join(scene, admin, via, host)
    node = Node(host, via.mesh)
    if is_too_old_at_first:
        _run_too_old_agent(scene, node, via)
    scene.start(node)


def _run_too_old_agent(scene: Scene, node: Node, seed: Node) -> None:
    world = scene.world
    with mock.patch.object(versions, "LEVEL", versions.OLDEST_PEER_LEVEL - 1):
        world.start(node)
    world.run_for(RELOAD_S)
    node_id = world.node_keys[node].id
    assert not any(node_id in each.components.gossip.swim.members for each in world.running.values())
    assert node_id in [
        record.id for record in world.running[seed].components.gossip.swim.kept_out(time.monotonic())
    ]
    world.stop(node)


def readmit(scene: Scene) -> None:
    """Invites an honest host that a lock-out has removed."""
    admin, via = scene.choose_admin()
    node = scene.choose(
        node
        for node in scene.model.nodes
        if node.mesh is via.mesh and node.is_locked_out and not (node.is_console or node.machine.is_stolen)
    )
    scene.log.append(f"{admin} invites {node} again, through {via}")
    scene.stop(node)
    old_id = scene.world.stored_id(node)
    for machine in scene.model.trusted_machines():
        KnownAgents(scene.world.home(machine)).drop_nodes({old_id})  # as "host key changed" advises
    _invite_and_join(scene, admin, via, node.machine)
    node.is_locked_out = False
    # The node gets a new key, and the invitations that it has issued name the old one.
    scene.model.invitations = [each for each in scene.model.invitations if each.node is not node]
    scene.start(node)


def _invite_and_join(scene: Scene, admin: Operator, via: Node, machine: Machine) -> None:
    token = scene.world.qd_as(admin, via, "invite").json()["token"]
    scene.world.qd(machine, "join", token).json()
    scene.add_mesh(machine, via.mesh)


def invite(scene: Scene) -> None:
    admin, via = scene.choose_admin()
    scene.log.append(f"{admin} gets an invitation from {via}")
    token = scene.world.qd_as(admin, via, "invite", "--ttl", f"{INVITATION_H}h").json()["token"]
    scene.model.invitations.append(Invitation(token, via, admin.key, scene.model.now_h + INVITATION_H))


def join(scene: Scene) -> None:
    """Uses any invitation, also one that must not work any more."""
    model = scene.model
    invitation = scene.choose(
        each for each in model.invitations if each.node.is_connected and not each.is_used
    )
    inviter = invitation.node
    is_laptop = len(model.connected(inviter.mesh)) >= CONNECTED_MAX or scene.chance(0.7)
    machine = _choose_newcomer(scene, inviter.mesh, is_laptop=is_laptop)
    scene.log.append(f"{machine.name} uses the invitation that {invitation.author} got from {inviter}")
    result = scene.world.qd(machine, "join", invitation.token)
    if not model.invitation_works(invitation):
        assert result.status != 0, "the invitation still works"
        assert "invitation_" in result.stderr, result.stderr
        model.invitations.remove(invitation)
        return
    result.json()
    invitation.is_used = True
    scene.add_mesh(machine, inviter.mesh)
    if not is_laptop:
        scene.start(Node(machine, inviter.mesh))


def clone(scene: Scene) -> None:
    """Copies the disk of a host, and runs `qd rekey` on the copy, and admits it."""
    model = scene.model
    world = scene.world
    admin, via = scene.choose_admin()
    mesh = via.mesh
    _require_room(scene, mesh)
    original = scene.choose(
        node.machine for node in model.connected_hosts(mesh) if len(node.machine.meshes) == 1
    )
    name = scene.new_name("clone")
    scene.log.append(f"{original.name} is cloned as {name}, which runs `qd rekey`")
    machine = scene.copy_machine(original, name)
    home = world.home(machine)
    home.node_dir(mesh.name, original.name).rename(home.node_dir(mesh.name, name))
    world.qd(machine, "rekey", name).json()
    if machine.own_key not in mesh.roster.operators:
        scene.replace_own_key(machine, f"root@{name}")
    scene.start(Node(machine, mesh))
    world.run_for(KNOCK_S)
    if Operator(machine, machine.own_key) not in model.admins(mesh):
        world.qd_as(admin, via, "admit", name, "--yes").json()


def _require_room(scene: Scene, mesh: Mesh) -> None:
    scene.require(len(scene.model.connected(mesh)) < CONNECTED_MAX)


def _choose_newcomer(scene: Scene, mesh: Mesh, *, is_laptop: bool) -> Machine:
    """Returns a new machine, or an upgraded one that doesn't have this mesh."""
    old = [node.machine for node in scene.model.nodes if node.needs_upgrade]
    existing = [
        machine
        for machine in scene.model.trusted_machines()
        if machine.is_laptop == is_laptop and mesh not in machine.meshes and machine not in old
    ]
    if existing and scene.chance(0.5):
        return scene.choose(existing)
    return scene.new_machine(scene.new_name("laptop" if is_laptop else "host"), is_laptop=is_laptop)


def _deploy_first_host(scene: Scene, admin: Operator, mesh: Mesh) -> None:
    host = _choose_newcomer(scene, mesh, is_laptop=False)
    scene.log[-1] += f", and deploys {host.name}"
    replace_possibly_stolen_key(scene.world.home(admin.machine), mesh.name)
    bundle = local_join_bundle(scene.world.home(admin.machine), mesh.name)
    join_mesh(scene.world.home(host), mesh.name, bundle, [])
    scene.add_mesh(host, mesh)
    node = Node(host, mesh)
    _sign_admissions(scene, admin, [node])
    scene.start(node)


def _sign_admissions(scene: Scene, admin: Operator, nodes: list[Node]) -> None:
    """Does what `qd deploy` does if no agent responds. `disasters` runs the real command."""
    world = scene.world
    mesh = nodes[0].mesh.name
    admitted = []
    for node in nodes:
        name = node.machine.name
        key = make_identity(world.home(node.machine).node_dir(mesh, name) / "identity_ed25519", name)
        admitted.append({"pub": key.pub, "name": name, "secrets": True})
    record = signed_record(world.operator_keys[admin.key], "admit", mesh, {"nodes": admitted}, wall_ms())
    access = AccessFile(world.home(admin.machine), mesh).add([record]).access
    for node in nodes:
        AccessFile(world.home(node.machine), mesh).add(access.records)


# --- starting and stopping


def stop_node(scene: Scene) -> None:
    model = scene.model
    node = scene.choose(
        node for node in model.nodes if node.is_running and model.connected_hosts(node.mesh) != [node]
    )
    scene.log.append(f"{node} goes offline")
    scene.stop(node)


def start_host(scene: Scene) -> None:
    """Starts any stopped host, also one that was removed or has missed a mesh key."""
    node = scene.choose(
        node for node in scene.model.nodes if not (node.is_running or node.is_console or node.needs_upgrade)
    )
    scene.log.append(f"{node} starts")
    scene.start(node)


def upgrade(scene: Scene) -> None:
    node = scene.choose(node for node in scene.model.nodes if node.needs_upgrade)
    scene.log.append(f"{node} is upgraded")
    scene.start(node)


def open_console(scene: Scene) -> None:
    model = scene.model
    mesh = scene.choose(model.meshes)
    admin = scene.choose(
        admin
        for admin in model.admins(mesh)
        if admin.machine.is_laptop and admin.key == admin.machine.own_key
    )
    laptop = admin.machine
    earlier = [node for node in model.nodes_on(laptop) if node.mesh is mesh]
    node = earlier[0] if earlier else Node(laptop, mesh, is_console=True)
    scene.require(not node.is_running and not node.is_locked_out)
    scene.update_records(admin, mesh)
    scene.require(not _has_removed_node(scene, node))
    scene.log.append(f"{laptop.name} opens a console of {mesh.name}")
    scene.start_self_admitted(node, admin)


def _has_removed_node(scene: Scene, console: Node) -> bool:
    """Returns True if the console would reuse the key of a removed node that a release has left on the laptop."""
    home = scene.world.home(console.machine)
    if not home.node_dir(console.mesh.name, console.machine.name).exists():
        return False
    return scene.world.stored_id(console) in AccessFile(home, console.mesh.name).read().state.removed
