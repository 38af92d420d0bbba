"""Steps that create meshes, and that add, start and stop machines."""

from __future__ import annotations

import asyncio
import shutil
import tarfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from agent.core.api.admission import JoinBundle
from agent.mesh.admission.bootstrap import create_mesh, join_mesh
from discovery import versions
from tests.sim.access.model import ADMIN, Grant, Invitation, Machine, Mesh, MeshFolder, Node, Operator, Roster
from tests.sim.access.scene import RELOAD_S, Scene
from tests.stored import deployed
from tui.ops.mesh_keys import fetch_join_bundle, local_join_bundle
from tui.ops.scope import Scope

MESHES_MAX = 2
CONNECTED_MAX = 4
"""A mesh with this many connected nodes gets no new hosts, because each node makes all later steps slower."""
INVITATION_H = 18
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
    mesh = Mesh(name, [Roster({founder.own_key: ADMIN})])
    scene.model.meshes.append(mesh)
    founder.lines.setdefault(founder.own_key, ADMIN)
    scene.add_folder(founder, mesh, MeshFolder(mesh.key, mesh.roster))
    if founder.is_laptop:
        _deploy_first_host(scene, founder, mesh)
    else:
        scene.start(Node(founder, mesh))


def open_released_mesh(scene: Scene) -> None:
    """Begins with the folders that a release really wrote, and upgrades one host. See `tests.stored.deployed`."""
    model = scene.model
    world = scene.world
    version, layout = scene.choose(COPYING_RELEASES), scene.choose(deployed.LAYOUTS)
    scene.log.append(f"{version} has deployed a mesh, in the layout {layout}; one host is upgraded")
    with tarfile.open(deployed.HERE / version / deployed.ARCHIVE) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # not in Debian 12's Python
        archive.extractall(world.folder)
    unpacked = world.folder / "deployed"

    names = sorted(home.name for home in (unpacked / layout).iterdir())
    machines = {name: scene.new_machine(name, is_laptop=name == deployed.DESK) for name in names}
    founder = machines.get(deployed.DESK) or machines["web-1"]
    mesh = Mesh(deployed.MESH, [Roster({founder.own_key: ADMIN})])
    model.meshes.append(mesh)
    for name, machine in machines.items():
        (unpacked / layout / name).rename(world.folder / name)
        scene.add_folder(machine, mesh, MeshFolder(mesh.key, mesh.roster))
        if not machine.is_laptop:
            # 0.1.0 didn't store the members of its mesh.
            is_known = version != "0.1.0"
            model.nodes.append(Node(machine, mesh, needs_upgrade=True, is_known_to_peers=is_known))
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
    laptop = scene.choose(
        machine
        for machine in model.trusted_machines()
        if machine.is_laptop and mesh in machine.folders and machine.folders[mesh].key == mesh.key
    )
    backup = laptop.folders[mesh].backup
    has_admin = any(admin.machine is laptop for admin in model.permanent_admins(mesh, backup))
    has_old_host = any(node.needs_upgrade for node in model.nodes)
    scene.require(has_admin and not has_old_host and len(mesh.roster.revoked) > 0)
    scene.log.append(f"{laptop.name} rebuilds {mesh.name} from its backup")

    for node in [node for node in model.nodes if node.mesh is mesh]:
        scene.stop(node)
        if not node.is_locked_out:
            model.nodes.remove(node)
            world.node_keys.pop(node, None)
    for machine in model.trusted_machines():
        home = world.home(machine)
        shutil.rmtree(home.state / mesh.name, ignore_errors=True)
        if machine is not laptop and machine.folders.pop(mesh, None):
            shutil.rmtree(home.mesh_dir(mesh.name))
    mesh.rosters.append(backup)
    mesh.granters.clear()
    laptop.folders[mesh].local_admins = frozenset()
    _deploy_first_host(scene, laptop, mesh)


def rotate_key(scene: Scene) -> None:
    admin, via = scene.choose_admin()
    mesh = via.mesh
    keep_old = len(mesh.valid_keys) < 4 and scene.chance(0.4)
    retire = "6h" if keep_old else "1s"
    scene.log.append(f"{admin} rotates the key of {mesh.name}, with --retire {retire}")
    command = ("rotate-key", "--retire", retire, "--yes")
    others = [node for node in scene.model.connected_hosts(mesh) if node is not via]
    if others and mesh.roster.revoked:
        with _another_version(scene, others[0]):
            assert "old_build" in scene.world.qd_as(admin, via, *command).stderr
    scene.world.qd_as(admin, via, *command).json()
    if admin.machine.folders[mesh].key < mesh.key:
        scene.replace_keys(admin.machine, own_key=None)
    receivers = [admin.machine, *(node.machine for node in scene.model.connected(mesh))]
    scene.model.replace_mesh_key(mesh, receivers, keep_old=keep_old)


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


def deploy(scene: Scene) -> None:
    admin, via = scene.choose_admin()
    _require_room(scene, via.mesh)
    host = _choose_newcomer(scene, via.mesh, is_laptop=False)
    is_too_old_at_first = scene.chance(0.3)
    detour = ", first with an agent that is too old" if is_too_old_at_first else ""
    scene.log.append(f"{admin} deploys {host.name} through {via}{detour}")
    bundle = _fetch_bundle(scene, admin, via)
    _install(scene, host, via.mesh, bundle, via.folder.for_new_host())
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


def redeploy(scene: Scene) -> None:
    """Gives the mesh key to a machine that has missed it. Its node may be running."""
    admin, via = scene.choose_admin()
    mesh = via.mesh
    machine = scene.choose(
        machine
        for machine in scene.model.trusted_machines()
        if mesh in machine.folders and machine.folders[mesh].key not in mesh.valid_keys
    )
    scene.log.append(f"{admin} gives {machine.name} the new mesh key, through {via}")
    _install(scene, machine, mesh, _fetch_bundle(scene, admin, via), via.folder)


def invite(scene: Scene) -> None:
    admin, via = scene.choose_admin()
    scene.log.append(f"{admin} gets an invitation from {via}")
    token = scene.world.qd_as(admin, via, "invite", "--ttl", f"{INVITATION_H}h").json()["token"]
    scene.model.invitations.append(
        Invitation(token, via, admin.key, via.mesh.key, scene.model.now_h + INVITATION_H)
    )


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
    scene.add_folder(machine, inviter.mesh, inviter.folder.for_new_host())
    if not is_laptop:
        scene.start(Node(machine, inviter.mesh))


def clone(scene: Scene) -> None:
    """Copies the disk of a host, and runs `qd rekey` on the copy."""
    model = scene.model
    world = scene.world
    mesh = scene.choose(model.meshes)
    _require_room(scene, mesh)
    original = scene.choose(
        node.machine for node in model.connected_hosts(mesh) if len(node.machine.folders) == 1
    )
    name = scene.new_name("clone")
    scene.log.append(f"{original.name} is cloned as {name}, which runs `qd rekey`")
    machine = scene.copy_machine(original, name)
    home = world.home(machine)
    home.node_dir(mesh.name, original.name).rename(home.node_dir(mesh.name, name))
    world.qd(machine, "rekey", name).json()
    is_listed = machine.own_key in mesh.roster.operators
    scene.replace_keys(machine, own_key=None if is_listed else f"root@{name}")
    scene.start(Node(machine, mesh))


def _require_room(scene: Scene, mesh: Mesh) -> None:
    scene.require(len(scene.model.connected(mesh)) < CONNECTED_MAX)


def _choose_newcomer(scene: Scene, mesh: Mesh, *, is_laptop: bool) -> Machine:
    """Returns a new machine, or an upgraded one that doesn't have this mesh."""
    old = [node.machine for node in scene.model.nodes if node.needs_upgrade]
    existing = [
        machine
        for machine in scene.model.trusted_machines()
        if machine.is_laptop == is_laptop and mesh not in machine.folders and machine not in old
    ]
    if existing and scene.chance(0.5):
        return scene.choose(existing)
    return scene.new_machine(scene.new_name("laptop" if is_laptop else "host"), is_laptop=is_laptop)


def _deploy_first_host(scene: Scene, laptop: Machine, mesh: Mesh) -> None:
    host = _choose_newcomer(scene, mesh, is_laptop=False)
    scene.log[-1] += f", and deploys {host.name}"
    bundle = local_join_bundle(scene.world.home(laptop), mesh.name)
    _install(scene, host, mesh, bundle, laptop.folders[mesh])
    scene.start(Node(host, mesh))


def _fetch_bundle(scene: Scene, admin: Operator, via: Node) -> JoinBundle:
    """Gets the data for a host from a running agent, as `qd deploy` does."""
    world = scene.world
    scope = Scope(
        world.home(admin.machine), world.address(via), via.mesh.name, world.key_file(admin.key), True, {}
    )

    async def fetch() -> JoinBundle:
        async with await scope.attach() as client:
            return await fetch_join_bundle(scope, client)

    return world.loop.run_until_complete(fetch())


def _install(scene: Scene, machine: Machine, mesh: Mesh, bundle: JoinBundle, source: MeshFolder) -> None:
    join_mesh(scene.world.home(machine), mesh.name, bundle, [])
    scene.add_folder(machine, mesh, source)


# --- starting and stopping


def stop_node(scene: Scene) -> None:
    model = scene.model
    node = scene.choose(
        node for node in model.nodes if node.is_running and model.connected_hosts(node.mesh) != [node]
    )
    scene.log.append(f"{node} goes offline")
    scene.stop(node)


def start_host(scene: Scene) -> None:
    """Starts any stopped host, also one that is locked out or has missed a mesh key."""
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
    laptop = scene.choose(machine for machine in model.trusted_machines() if machine.is_laptop)
    mesh = scene.choose(laptop.folders)
    earlier = [node for node in model.nodes_on(laptop) if node.mesh is mesh]
    node = earlier[0] if earlier else Node(laptop, mesh, is_console=True)
    scene.require(not node.is_running and node.folder.key in mesh.valid_keys)
    scene.log.append(f"{laptop.name} opens a console of {mesh.name}")
    scene.start(node)
