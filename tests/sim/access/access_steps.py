"""Steps that change which keys a mesh or a host accepts."""

from discovery.sshkey import pub_fingerprint
from tests.sim.access.model import ADMIN, Grant, Mesh, Node, Operator, Roster
from tests.sim.access.scene import Scene
from tests.sim.access.world import CommandResult

TIME_STEP_H = 12
KEY_LIFETIME_H = 6
RETIREMENT_CHECK_S = 6.0
"""Time in which a node notices that an old mesh key has retired."""


def grant(scene: Scene) -> None:
    admin, via = scene.choose_admin()
    roster = via.mesh.roster
    key = _choose_key(scene, exclude={*roster.grants, *roster.revoked})
    _grant(scene, admin, via, key, ADMIN if scene.chance(0.6) else _random_grant(scene))


def limit(scene: Scene) -> None:
    """Grants an operator another role or other limits."""
    admin, via = scene.choose_admin()
    key = _choose_operator(scene, via.mesh)
    new_grant = _random_grant(scene)
    _require_admin(scene, via.mesh, via.mesh.roster.with_grant(key, new_grant))
    _grant(scene, admin, via, key, new_grant)


def revoke(scene: Scene) -> None:
    """Revokes an operator, or any other key."""
    admin, via = scene.choose_admin()
    mesh = via.mesh
    keys = scene.world.operator_keys
    if scene.chance(0.75):
        key = _choose_operator(scene, mesh)
    else:
        key = scene.choose(key for key in keys if key not in mesh.roster.revoked)
    _require_admin(scene, mesh, mesh.roster.without(key))
    scene.log.append(f"{admin} revokes {key}, through {via}")
    (result,) = _run_revoke(scene, admin, via, key).json()
    granted = {pub_fingerprint(keys[other].pub) for other in mesh.granted_by(key)}
    assert set(result["granted"]) == granted, (
        f"the command doesn't list exactly {mesh.granted_by(key)} as granted"
    )
    mesh.revoke([key])


def remove_last_admin(scene: Scene) -> None:
    admin, via = scene.choose_admin()
    others = via.mesh.roster.without(admin.key).operators.values()
    scene.require(all(other.role_at(scene.model.now_h, from_office=True) != "admin" for other in others))
    scene.log.append(f"{admin}, the last admin, tries to revoke and to demote that key, through {via}")
    for result in (
        _run_revoke(scene, admin, via, admin.key),
        _run_grant(scene, admin, via, admin.key, Grant("operate")),
    ):
        assert "last_admin" in result.stdout, f"not refused: {result}"


def add_line(scene: Scene) -> None:
    machine = scene.choose(node.machine for node in scene.model.nodes if not node.machine.is_stolen)
    key = _choose_key(scene, exclude={machine.own_key, *machine.lines})
    line = _random_grant(scene)
    scene.log.append(f"a person adds {key} to the file of {machine.name}: {line}")
    with scene.world.home(machine).operators_file.open("a") as file:
        file.write(f"{scene.world.key_line(key, line)}\n")
    machine.lines[key] = line


def remove_line(scene: Scene) -> None:
    machine = scene.choose(node.machine for node in scene.model.nodes if node.is_connected)
    key = scene.choose(machine.lines)
    scene.log.append(f"a person removes {key} from the file of {machine.name}")
    encoded_key = scene.world.operator_keys[key].pub_openssh(key).split()[1]
    path = scene.world.home(machine).operators_file
    path.write_text(
        "".join(row for row in path.read_text().splitlines(keepends=True) if encoded_key not in row)
    )
    del machine.lines[key]


def pass_time(scene: Scene) -> None:
    """Expires all grants with an expiry, all old mesh keys, and the invitations that have seen this step before."""
    scene.log.append(f"{TIME_STEP_H} hours pass")
    scene.model.now_h += TIME_STEP_H
    scene.world.loop.clock.suspend(TIME_STEP_H * 3600)
    scene.world.run_for(RETIREMENT_CHECK_S)


def _random_grant(scene: Scene) -> Grant:
    role = scene.choose(("observe", "operate", "admin"))
    expires_h = scene.model.now_h + KEY_LIFETIME_H if scene.chance(0.5) else None
    return Grant(role, expires_h, office_only=scene.chance(0.25))


def _choose_key(scene: Scene, exclude: set[str]) -> str:
    """Returns a personal key or the key of a trusted machine. Sometimes creates a personal key."""
    model = scene.model
    keys = [*model.personal_keys, *(machine.own_key for machine in model.trusted_machines())]
    keys = [key for key in keys if key not in exclude]
    if keys and scene.chance(0.75):
        return scene.choose(keys)
    key = scene.new_name("ops")
    model.personal_keys.append(key)
    scene.world.create_personal_key(key)
    return key


def _choose_operator(scene: Scene, mesh: Mesh) -> str:
    """Returns an operator. Prefers the oldest, because a mesh's first key is stored in the most places."""
    operators = list(mesh.roster.operators)
    return operators[0] if scene.chance(0.4) else scene.choose(operators)


def _require_admin(scene: Scene, mesh: Mesh, roster: Roster) -> None:
    """Skips a change after which the history couldn't go on."""
    scene.require(scene.model.permanent_admins(mesh, roster) != [])


def _grant(scene: Scene, admin: Operator, via: Node, key: str, new_grant: Grant) -> None:
    scene.log.append(f"{admin} gives {key} {new_grant}, through {via}")
    _run_grant(scene, admin, via, key, new_grant).json()
    via.mesh.grant(key, new_grant, admin.key)


def _run_grant(scene: Scene, admin: Operator, via: Node, key: str, new_grant: Grant) -> CommandResult:
    line = scene.world.key_line(key, new_grant)
    return scene.world.qd_as(admin, via, "operators", "grant", line, "--role", new_grant.role, "--yes")


def _run_revoke(scene: Scene, admin: Operator, via: Node, key: str) -> CommandResult:
    fingerprint = pub_fingerprint(scene.world.operator_keys[key].pub)
    return scene.world.qd_as(admin, via, "operators", "revoke", fingerprint, "--yes")
