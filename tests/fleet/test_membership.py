"""Who is a member: real agents that are restored, removed, or have only the mesh key."""

import json
import shutil
import time
from pathlib import Path

import pytest

from agent.chain.admin.access_record import signed_record
from agent.mesh.access.authority import SPREAD_MS
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.keyring import KeyFile
from agent.system.home import read_identity
from agent.system.runtime.event_log import wall_ms
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.machines import (
    MESH,
    Machine,
    Site,
    fingerprint,
    lock_out,
    members,
    restart,
    role_at,
    wait_for_members,
    wait_for_role,
)
from tests.waiting import wait_until

SPEC = '[[daemon]]\nname = "shop"\ncommand = ["sleep", "900"]\non = "node=web-2"\n'


def mesh_key(machine: Machine) -> bytes:
    return KeyFile(machine.files.mesh_key_file(MESH), MESH).read(wall_ms()).ring.primary


def restore(host: Machine, snapshot: Machine) -> None:
    host.own.stop()
    shutil.rmtree(host.home)
    shutil.copytree(snapshot.home, host.home)


def revoke_owner(site: Site, host: Machine, thiefs_key: Path) -> None:
    fields = {"fingerprint": fingerprint(site.desk.key), "last": [2**50, 0, "0" * 16, 0]}
    thief = read_identity(thiefs_key, "key")
    record = signed_record(thief, "revoke_operator", MESH, fields, wall_ms() - 60_000)
    assert AccessFile(host.files, MESH).add([record]).added


def running_daemons(host: Machine) -> int:
    return host.rows(host.own)[host.name]["daemons"]["running"]


@pytest.mark.main_path
def test_host_restored_from_before_a_lock_out_rejoins_by_itself_and_refuses_the_key(site: Site) -> None:
    web_1, web_2 = site.deploy("web-1", "web-2")
    key = site.new_key("bob")
    site.desk.grant(key, "admin")
    wait_for_role([web_2.own], key, "admin")
    snapshot = site.copy(web_2, "snapshot")
    lock_out(site.desk, "operators", "revoke", "bob")
    site.desk.set_secret("db", "after the theft")

    restore(web_2, snapshot)
    assert mesh_key(web_2) != mesh_key(web_1)
    web_2.own.start()

    wait_for_members(web_1.own, web_2.own)
    assert role_at(web_1.own, key) is role_at(web_2.own, key) is None
    wait_until(lambda: web_2.has_secret("after the theft"), "the restored host has the new secret")


def test_command_of_a_revoked_key_on_a_restored_host_is_reported_until_acknowledged(site: Site) -> None:
    (web_1,) = site.deploy("web-1")
    bob = site.copy(site.desk, "bob")
    key = site.new_key("bob")
    site.desk.grant(key, "admin")
    shutil.copy(key, bob.key)
    shutil.copy(f"{key}.pub", f"{bob.key}.pub")
    command = ("run", "--yes", "web-1", "--", "true")

    def status() -> str:
        return site.desk.qd("status").stdout

    with AlertReceiver() as phone:
        site.desk.ok("contacts", "add", "phone", phone.url, "--no-test")
        bob.ok(*command)
        snapshot = site.copy(web_1, "snapshot")
        site.desk.ok("operators", "revoke", "bob", "--yes")
        spread_s = time.monotonic() + SPREAD_MS / 1000
        assert "no running host reports" in site.desk.qd("ack", "revoked-key").stderr
        restore(web_1, snapshot)
        web_1.own.start().wait("node.ready")
        wait_until(lambda: time.monotonic() > spread_s, "the revocation is no longer new")
        bob.ok(*command)

        wait_until(lambda: "`qd forget web-1 --stolen`" in status(), status)
        phone.wait("revoked key on web-1 was used: bob changed this host")
        restart(web_1.own)
        wait_until(lambda: "`qd ack revoked-key`" in status(), status)
        assert site.desk.qd("status").returncode == 1
        site.desk.ok("ack", "revoked-key")
        wait_until(lambda: "revoked key" not in status(), status)


@pytest.mark.parametrize("has_new_mesh_key", [True, False])
def test_restored_host_on_which_the_thief_revoked_the_owner_gets_no_secret_and_notifies(
    site: Site, has_new_mesh_key: bool
) -> None:
    web_1, web_2 = site.deploy("web-1", "web-2")
    key = site.new_key("bob")
    site.desk.grant(key, "admin")
    wait_for_role([web_2.own], key, "admin")
    snapshot = site.copy(web_2, "snapshot")
    if has_new_mesh_key:
        lock_out(site.desk, "operators", "revoke", "bob")
    else:
        site.desk.ok("operators", "revoke", "bob", "--yes")
    restore(web_2, snapshot)
    revoke_owner(site, web_2, key)
    site.desk.set_secret("db", "after the theft")

    with AlertReceiver() as phone:
        site.desk.ok("contacts", "add", "phone", phone.url, "--no-test")
        web_2.own.start()
        assert phone.wait("a revoked key may still work")["title"].startswith("revocation refused: ")

    doctor = web_1.qd("doctor")
    assert doctor.returncode == 1 and "may still work here or on web-2" in doctor.stdout
    assert (role_at(web_1.own, site.desk.key), role_at(web_1.own, key)) == ("admin", None)
    assert not web_2.has_secret("after the theft")


@pytest.mark.parametrize("is_online", [True, False])
def test_removed_host_learns_of_it_and_stops_its_daemons(site: Site, is_online: bool) -> None:
    web_1, web_2 = site.deploy("web-1", "web-2")
    (site.folder / "spec.toml").write_text(SPEC)
    site.desk.ok("apply", str(site.folder / "spec.toml"), "--yes")
    wait_until(lambda: running_daemons(web_2) == 1, "the daemon runs")
    if not is_online:
        web_2.own.stop()

    lock_out(site.desk, "forget", "web-2")
    if not is_online:
        web_2.own.start().wait("node.ready")

    wait_until(lambda: AccessFile(web_2.files, MESH).read().state.removed, "web-2 has stored its removal")
    wait_until(lambda: running_daemons(web_2) == 0, "the daemon has stopped")
    assert (members(web_1.own), members(web_2.own)) == ({"web-1"}, {"web-2"})
    assert mesh_key(web_2) != mesh_key(web_1)


def test_mesh_key_alone_gives_nothing_until_an_admin_admits_the_node(site: Site) -> None:
    (web_1,) = site.deploy("web-1")
    site.desk.set_secret("db", "only for members")
    copy = site.enrol("copy", admitted=False)
    copy.start_node("copy", peers=[web_1.own]).wait("node.ready")

    wait_until(lambda: "copy" in site.desk.ok("admit"), "the node is listed as waiting")
    assert "qd admit copy" in site.desk.qd("doctor").stdout
    assert [row["name"] for row in json.loads(copy.ok("nodes", "--json"))] == ["copy"]
    node_key = copy.files.node_dir(MESH, "copy") / "identity_ed25519"
    assert role_at(web_1.own, node_key, "member") is role_at(web_1.own, node_key, "node") is None
    assert not copy.has_secret("only for members")

    site.desk.ok("admit", "copy", "--yes")

    wait_for_members(web_1.own, copy.own)
    wait_until(lambda: copy.has_secret("only for members"), "the admitted node has the secret")
