"""Tests which operator keys a host accepts after invitations, grants, a rebuild and `qd rekey`."""

from pathlib import Path

import pytest

from agent.system.home.own_keys import public_file
from tests.fleet.machines import (
    MESH,
    PATIENT,
    Machine,
    Site,
    address,
    expiring,
    fingerprint,
    role_at,
    wait_for_members,
    wait_for_role,
)

pytestmark = pytest.mark.fleet


def invitation(machine: Machine, *flags: str) -> str:
    return str(machine.qd_json("invite", *flags)["token"])


def signed_by(key: Path) -> tuple[str, str]:
    return "--operator-key", str(key)


def test_invitation_ends_with_its_authors_role_and_with_the_mesh_key(site: Site) -> None:
    desk = site.desk
    (web_1,) = site.deploy("web-1")
    newcomer = site.machine("newcomer")
    authors = {name: site.new_key(name) for name in ("revoked", "demoted", "expired")}
    tokens = {}
    for name, key in authors.items():
        desk.grant(key, "admin")
        tokens[name] = invitation(desk, *signed_by(key))
    valid = invitation(desk)
    under_old_key = invitation(desk)

    desk.grant(authors["expired"], "admin", options=expiring())
    desk.grant(authors["demoted"], "operate")
    desk.ok("operators", "revoke", "revoked")
    wait_for_role([web_1.own], authors["expired"], None)
    for name, token in tokens.items():
        done = newcomer.qd("join", token)
        assert (done.returncode, "no longer an admin" in done.stderr) == (1, True), (name, done.stderr)
    site.machine("welcome").ok("join", valid)

    desk.ok("rotate-key", "--retire", "1s")
    web_1.own.wait("keys.rotated", stage="retired")
    done = newcomer.qd("join", under_old_key)
    assert done.returncode == 1
    assert "mesh key was replaced" in done.stderr
    assert newcomer.files.meshes() == []


def test_first_key_has_the_listed_role_on_every_host(site: Site) -> None:
    desk = site.desk
    (web_1,) = site.deploy("web-1")
    # The desk's own file lists the first key as admin.
    agents = [web_1.own, desk.start_node("desk", *PATIENT, peers=[web_1.own])]
    wait_for_members(*agents)
    second = site.new_key("second")
    desk.grant(second, "admin")
    wait_for_role(agents, second, "admin")

    desk.grant(desk.key, "observe", *signed_by(second))
    wait_for_role(agents, desk.key, "observe")
    assert desk.qd("run", "desk", "--yes", "--", "true").returncode == 4

    desk.grant(desk.key, "admin", *signed_by(second), options=expiring())
    wait_for_role(agents, desk.key, None)


def test_expired_line_of_a_host_does_not_block_a_grant(site: Site) -> None:
    (web_1,) = site.deploy("web-1")
    key = site.new_key("returning")
    with web_1.files.operators_file.open("a") as file:
        file.write(f'expiry-time="20200101",environment="QD_ROLE=admin" {public_file(key).read_text()}')
    assert role_at(web_1.own, key) is None
    site.desk.grant(key, "operate")
    assert role_at(web_1.own, key) == "operate"


def test_rebuild_from_a_backup_keeps_the_first_key_revoked(site: Site) -> None:
    desk = site.desk
    (web_1,) = site.deploy("web-1")
    second = site.new_key("second")
    desk.grant(second, "admin")
    desk.ok("operators", "revoke", "desk", *signed_by(second))
    restored = site.copy(desk, "restored")
    web_1.own.stop()

    rebuilt = restored.start_node("rebuilt", peers=[])

    assert role_at(rebuilt, desk.key) is None
    assert role_at(rebuilt, second) == "admin"
    joined = site.machine("web-2")
    joined.ok("join", invitation(restored, *signed_by(second)))
    new_host = joined.start_node("web-2", peers=[rebuilt])
    assert role_at(new_host, desk.key) is None
    assert role_at(new_host, second) == "admin"


def test_rekeyed_clone_shares_no_key_with_its_original_unless_the_mesh_lists_it(site: Site) -> None:
    (web_1,) = site.deploy("web-1")
    clone = site.copy(web_1, "clone")
    assert role_at(web_1.own, clone.key) == "admin"
    assert role_at(web_1.own, clone.files.client_key_file, "home") == "home"

    result = clone.qd_json("rekey", "web-1")

    assert role_at(web_1.own, clone.key) is None
    assert role_at(web_1.own, clone.files.client_key_file, "home") is None
    backups = {fingerprint(Path(backup)) for backup in result["backups"]}
    assert backups == {fingerprint(web_1.key), fingerprint(web_1.files.client_key_file)}
    cloned_node = clone.start_node("web-1", peers=[])
    assert role_at(cloned_node, clone.key) == "admin"
    assert role_at(cloned_node, web_1.key) is None

    site.desk.grant(web_1.key, "admin", "--via", address(web_1.own))
    web_1.own.stop()
    listed = fingerprint(web_1.key)
    done = web_1.qd("rekey", "web-1")
    assert done.returncode == 0
    assert fingerprint(web_1.key) == listed
    assert f"qd operators revoke {listed}" in done.stderr


def test_joining_a_colleagues_mesh_gives_the_colleague_nothing_in_a_later_mesh(site: Site) -> None:
    colleague = site.desk
    (web_1,) = site.deploy("web-1")
    laptop = site.machine("laptop")
    laptop.ok("join", invitation(colleague))
    laptop.ok("init", "--mesh", "beta")
    own_node = laptop.start_node("laptop", peers=[], mesh="beta")
    own_node.wait("node.ready")
    db_1 = site.machine("db-1")
    db_1.ok("join", invitation(laptop, "--mesh", "beta"))
    own_host = db_1.start_node("db-1", peers=[own_node], mesh="beta")

    for agent in (own_node, own_host):
        assert role_at(agent, laptop.key) == "admin"
        assert role_at(agent, colleague.key) is None
        assert role_at(agent, web_1.key) is None
        assert role_at(agent, colleague.files.mesh_identity_file(MESH), "mesh") is None


def test_join_refuses_an_inviter_whose_genesis_has_an_extra_key(site: Site) -> None:
    (web_1,) = site.deploy("web-1")
    with web_1.files.mesh_genesis_file(MESH).open("a") as genesis:
        genesis.write(f'environment="QD_ROLE=admin" {public_file(web_1.key).read_text()}')
    newcomer = site.machine("newcomer")

    done = newcomer.qd("join", invitation(site.desk))

    assert done.returncode != 0
    assert fingerprint(web_1.key) in done.stderr
    assert newcomer.files.meshes() == []
