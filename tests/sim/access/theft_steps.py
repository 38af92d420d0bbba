"""Steps in which something is stolen, and an admin runs `--stolen`. The thief keeps trying in all later steps."""

from agent.mesh.admission.access_file import AccessFile
from discovery.sshkey import pub_fingerprint
from tests.sim.access.model import ADMIN, Machine, Mesh, Node, Operator
from tests.sim.access.scene import Scene


def steal_host(scene: Scene) -> None:
    model = scene.model
    mesh = scene.choose(model.meshes)
    hosts = model.connected_hosts(mesh)
    node = scene.choose(host for host in hosts if len(host.machine.meshes) == 1)
    machine = node.machine
    # A clone may store the same key. It is then left out too.
    copies = [other for other in model.machines if other.own_key == machine.own_key]
    via = scene.choose(host for host in hosts if host.machine not in copies)
    # A clone that once had the key counts as stolen too. Only a run file, which these nodes lack, would keep its node in.
    admin = scene.choose(
        admin
        for admin in model.permanent_admins(mesh)
        if admin.machine not in copies and machine.own_key not in admin.machine.former_keys
    )
    scene.require(all(len(other.meshes) == 1 for other in copies))
    is_online = scene.chance(0.7)
    scene.log.append(f"{node} is stolen, and is {'online' if is_online else 'offline'}; {admin} locks it out")
    if not is_online:
        scene.stop(node)
        scene.settle()
    scene.world.qd_as(admin, via, "forget", machine.name, "--stolen", "--yes").json()
    _record_lock_out(scene, mesh, admin, machine.own_key, copies)


def steal_laptop(scene: Scene) -> None:
    """Copies a laptop's folder. Its owner or another admin locks the copy out, which may already run a host."""
    model = scene.model
    mesh = scene.choose(model.meshes)
    laptop = scene.choose(
        machine for machine in model.trusted_machines() if machine.is_laptop and mesh in machine.meshes
    )
    key = laptop.own_key
    admin = scene.choose(
        admin for admin in model.permanent_admins(mesh) if admin.machine is not laptop or admin.key == key
    )
    scene.require(admin.machine is laptop or len(laptop.meshes) == 1)
    via = scene.choose(model.connected_hosts(mesh))
    is_thief_first = scene.chance(0.5) and Operator(laptop, key) in model.admins(mesh)
    if is_thief_first:
        scene.update_records(Operator(laptop, key), mesh)
    thief = scene.copy_machine(laptop, scene.new_name("thief"))
    thief.is_stolen = True
    thief_node = Node(thief, mesh)
    order = "before" if is_thief_first else "after"
    scene.log.append(
        f"{laptop.name} is copied to {thief.name}, which starts {order} {admin} locks it out of {mesh.name}"
    )
    if is_thief_first:
        scene.start_self_admitted(thief_node, Operator(thief, key))
        scene.settle()

    if admin.machine is laptop:
        _replace_own_key(scene, admin, via, thief)
    else:
        _revoke_stolen(scene, admin, via, key)
        _record_lock_out(scene, mesh, admin, key, [thief, laptop])
    if not is_thief_first:
        thief_node.is_locked_out = True
        scene.start(thief_node)


def steal_personal_key(scene: Scene) -> None:
    model = scene.model
    mesh = scene.choose(model.meshes)
    key = scene.choose(key for key in model.personal_keys if key in mesh.roster.operators)
    admin = scene.choose(admin for admin in model.permanent_admins(mesh) if admin.key != key)
    via = scene.choose(model.connected_hosts(mesh))
    scene.log.append(f"{key} is stolen; {admin} locks it out, through {via}")
    _revoke_stolen(scene, admin, via, key)
    _record_lock_out(scene, mesh, admin, key, [])


def _replace_own_key(scene: Scene, owner: Operator, via: Node, thief: Machine) -> None:
    """Locks out the key that signs the command. The laptop gets new keys, and its console's node key is the thief's."""
    laptop = owner.machine
    mesh = via.mesh
    for console in scene.model.nodes_on(laptop):
        if console.mesh is mesh:
            scene.stop(console)
            console.machine = thief
    _revoke_stolen(scene, owner, via, owner.key)
    new_key = scene.new_name(f"root@{laptop.name}")
    scene.replace_own_key(laptop, new_key)
    mesh.grant(new_key, ADMIN, owner.key)
    _record_lock_out(scene, mesh, Operator(laptop, new_key), owner.key, [thief])


def _revoke_stolen(scene: Scene, admin: Operator, via: Node, key: str) -> None:
    fingerprint = pub_fingerprint(scene.world.operator_keys[key].pub)
    scene.world.qd_as(admin, via, "operators", "revoke", fingerprint, "--stolen", "--yes").json()


def _record_lock_out(scene: Scene, mesh: Mesh, admin: Operator, key: str, stolen: list[Machine]) -> None:
    """The model takes the other removed nodes from the command, within the limits that the manual sets."""
    model = scene.model
    was_admin = key in mesh.roster.grants and mesh.roster.grants[key].role == "admin"
    mesh.revoke([key, *mesh.granted_by(key, trusted=admin.key)])
    for machine in stolen:
        machine.is_stolen = True
    removed = AccessFile(scene.world.home(admin.machine), mesh.name).read().state.removed
    for node in model.nodes:
        if node.machine in stolen:
            node.is_locked_out = True
        elif node.mesh is mesh and not node.is_locked_out:
            is_left_out = scene.world.stored_id(node) in removed
            if not node.is_console and node.is_running:
                assert not is_left_out, f"{node} responds, but was removed"
            elif not node.is_console and was_admin and node.machine is not admin.machine:
                assert is_left_out, f"{node} stays a member, although the thief may have had root there"
            node.is_locked_out = is_left_out
    model.replace_mesh_key(mesh)
