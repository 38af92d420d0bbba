"""Tests `qd operators revoke KEY --stolen`."""

import shlex
from datetime import datetime
from pathlib import Path

import pytest

from agent.mesh.admission.bootstrap import local_nodes
from agent.system.home.own_keys import public_file
from tests.fleet.machines import (
    MESH,
    PATIENT,
    Site,
    address,
    expiring,
    fingerprint,
    lock_out,
    members,
    role_at,
    wait_for_members,
    wait_for_role,
)
from tests.fleet.terminal import Terminal
from tests.fleet.theft import accepted_logins, assert_locked_out, assert_new_secret_stays_with, mesh_keys
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

REVOKE = ("operators", "revoke")


def test_stolen_signer_is_replaced_while_the_thief_runs_nodes(site: Site) -> None:
    desk = site.desk
    web_1, web_2 = site.deploy("web-1", "web-2")
    hosts = [web_1.own, web_2.own]
    copy = site.copy(desk)
    token = copy.qd_json("invite")["token"]
    console = copy.start_node("thief-console", *PATIENT, peers=hosts, kind="console")
    host = copy.start_node("thief-host", *PATIENT, peers=hosts)
    wait_for_members(*hosts, console, host)

    report = lock_out(desk, *REVOKE, "desk")

    assert report["new_key"] == str(desk.key)
    assert report["revoked"] == [fingerprint(copy.key)]
    assert report["hosts"] == ["web-1", "web-2"]
    assert [role_at(agent, desk.key) for agent in hosts] == ["admin", "admin"]
    assert copy.qd("join", token).returncode == 1
    assert_new_secret_stays_with(desk, [web_1, web_2], [copy], "new")
    assert_locked_out([copy], hosts)
    assert mesh_keys(desk) == mesh_keys(web_1), "the desk can add hosts with the new key"


def test_granted_keys_are_revoked_transitively_except_the_signer_and_kept_keys(site: Site) -> None:
    desk = site.desk
    (web_1,) = site.deploy("web-1")
    granters = {
        "stolen": None,
        "child": "stolen",
        "grandchild": "child",
        "signer": "stolen",
        "kept": "stolen",
        "child-of-kept": "kept",
        "unrelated": None,
    }
    keys = {name: site.new_key(name) for name in granters}
    for name, granter in granters.items():
        desk.grant(keys[name], "admin", "--operator-key", str(keys[granter] if granter else desk.key))
    operate = site.new_key("operate")
    desk.grant(operate, "operate")
    words = (*REVOKE, "stolen", "--keep", "kept", "--operator-key", str(keys["signer"]))
    revoked = {fingerprint(keys[name]) for name in ("stolen", "child", "grandchild")}

    def state() -> object:
        files = {path: path.read_bytes() for path in desk.files.config.rglob("*") if path.is_file()}
        return desk.qd_json("audit"), mesh_keys(web_1), files

    before = state()
    refused = desk.qd(*REVOKE, "stolen", "--stolen", "--yes", "--operator-key", str(operate))
    assert refused.returncode == 4
    assert "admin" in refused.stderr
    assert set(lock_out(desk, *words, "--dry-run")["revoked"]) == revoked
    assert lock_out(desk, *REVOKE, "desk", "--dry-run")["dry_run"] is True
    assert state() == before

    report = lock_out(desk, *words)

    assert set(report["revoked"]) == revoked
    assert report["new_key"] is None
    admins = {name for name, key in keys.items() if role_at(web_1.own, key) == "admin"}
    assert admins == {"signer", "kept", "child-of-kept", "unrelated"}


def test_since_keeps_earlier_grants_and_removes_the_nodes_admitted_later(site: Site) -> None:
    desk = site.desk
    (web_1,) = site.deploy("web-1")
    earlier, later = site.new_key("earlier"), site.new_key("later")
    desk.grant(earlier, "admin")
    since = datetime.now().isoformat()
    desk.grant(later, "admin")
    thiefs = site.enrol("web-9")
    wait_for_members(web_1.own, thiefs.start_node("web-9", *PATIENT, peers=[web_1.own]))

    report = lock_out(desk, *REVOKE, "desk", "--since", since)

    assert report["left_out"] == ["web-9"]
    assert [role_at(web_1.own, key) for key in (earlier, later)] == ["admin", None]
    assert_locked_out([thiefs], [web_1.own])


def test_stolen_key_that_the_configuration_names_is_replaced_there_too(site: Site) -> None:
    desk = site.desk
    site.deploy("web-1")
    ssh_key = desk.key.rename(site.folder / "id_ed25519")
    public_file(desk.key).unlink()
    (desk.files.config / "config.toml").write_text(f'operator_key = "{ssh_key}"\n')

    assert lock_out(desk, *REVOKE, "desk")["new_key"] == str(desk.key)

    desk.ok("run", "web-1", "--yes", "--", "true")


def test_last_unexpired_admin_is_replaced_with_a_key_beside_the_machines_own(site: Site) -> None:
    desk = site.desk
    (web_1,) = site.deploy("web-1")
    last = site.new_key("last")
    desk.grant(last, "admin")
    desk.grant(desk.key, "admin", options=expiring())
    wait_for_role([web_1.own], desk.key, None)
    refused = web_1.qd(*REVOKE, "last", "--stolen", "--yes")
    assert refused.returncode == 4, "root on a host is no admin of the mesh"

    report = lock_out(desk, *REVOKE, "last", "--operator-key", str(last))

    assert role_at(web_1.own, Path(report["new_key"])) == "admin"
    assert role_at(web_1.own, last) is None
    assert any(f"--operator-key {report['new_key']}" in step for step in report["next_steps"])


def test_hosts_in_the_operators_own_folder_stay_until_their_node_keys_are_reported_stolen(site: Site) -> None:
    desk = site.desk
    (web_1,) = site.deploy("web-1")
    own_host = desk.start_node("desk", *PATIENT, peers=[web_1.own])
    wait_for_members(web_1.own, own_host)
    copy = site.copy(desk)
    assert accepted_logins(copy, web_1.own) == {"op", "member"}

    report = lock_out(desk, *REVOKE, "desk")

    assert report["hosts"] == ["desk", "web-1"]
    desk.ok("run", "desk", "web-1", "--yes", "--", "true")
    assert accepted_logins(copy, own_host) == set()
    desk.ok(*suggested_command(report["next_steps"], "qd forget"), "--yes")
    assert_locked_out([copy], [web_1.own])


def test_host_of_a_restored_folder_rejoins_without_readmitting_the_thief(site: Site) -> None:
    thief = site.desk
    (web_1,) = site.deploy("web-1")
    stolen_host = thief.start_node("desk", *PATIENT, peers=[web_1.own])
    wait_for_members(web_1.own, stolen_host)
    stolen_host.stop()
    restored = site.copy(thief, "restored")

    lock_out(restored, *REVOKE, "desk", "--via", address(web_1.own))

    assert local_nodes(restored.files, MESH).keys().isdisjoint(local_nodes(thief.files, MESH))
    restored_host = restored.start_node("desk", *PATIENT, peers=[web_1.own])
    assert_locked_out([thief], [web_1.own, restored_host])


def test_colleagues_restored_folder_joins_without_readmitting_the_thief(site: Site) -> None:
    desk = site.desk
    (web_1,) = site.deploy("web-1")
    thief = site.enrol("laptop")
    desk.grant(thief.key, "operate")
    flags = ("--workstation", *PATIENT)
    stolen_node = thief.start_node("laptop", *flags, peers=[web_1.own])
    wait_for_members(web_1.own, stolen_node)
    stolen_node.stop()
    restored = site.copy(thief, "restored")
    lock_out(desk, *REVOKE, fingerprint(thief.key))

    restored.ok("join", desk.qd_json("invite")["token"])

    restored_node = restored.start_node("laptop", *flags, peers=[web_1.own])
    assert_locked_out([thief], [web_1.own, restored_node])


def test_only_host_that_stores_the_key_stays_and_a_repeat_after_its_rekey_completes(site: Site) -> None:
    first_host = site.desk
    (agent,) = first_host.boot("web-1", flags=PATIENT)
    thief = site.copy(first_host)
    restored = site.copy(first_host, "restored")

    report = lock_out(restored, *REVOKE, "desk", "--via", address(agent), status=1)

    assert report["hosts"] == ["web-1"]
    assert "op" not in accepted_logins(thief, agent)
    agent.stop()
    first_host.ok(*suggested_command(report["problems"], "qd rekey"))
    agent.start().wait("node.ready")
    lock_out(restored, *REVOKE, "desk", "--via", address(agent))
    assert_locked_out([thief], [agent])


def test_open_console_of_the_operator_is_locked_out_with_its_copy_and_can_return(site: Site) -> None:
    desk = site.desk
    (web_1,) = site.deploy("web-1")
    with Terminal(desk.argv("console"), desk.env) as terminal:
        terminal.shows("web-1")
        wait_until(lambda: len(members(web_1.own)) == 2, "the console's node joins")
        copy = site.copy(desk)

        report = lock_out(desk, *REVOKE, "desk")

        assert_locked_out([copy], [web_1.own])
        desk.ok("run", "web-1", "--yes", "--", "true")
        terminal.keys("q")
        terminal.shows("LEFT ")
    wait_until(lambda: not desk.files.running(), "the console's node ends")
    desk.ok(*suggested_command(report["next_steps"], "qd rekey"))
    with Terminal(desk.argv("console"), desk.env) as terminal:
        wait_until(lambda: len(members(web_1.own)) == 2, "the console's node joins again")
        terminal.shows("web-1")
        terminal.keys("q")
        terminal.shows("LEFT ")
    wait_until(lambda: not desk.files.running(), "the console's node ends")


def test_report_has_the_command_for_another_mesh_with_the_same_key(site: Site) -> None:
    desk = site.desk
    (web_1,) = site.deploy("web-1")
    (db_1,) = site.deploy("db-1", mesh="beta")
    copy = site.copy(desk)

    report = lock_out(desk, *REVOKE, "desk", "--mesh", "alpha")

    assert_locked_out([copy], [web_1.own])
    assert role_at(db_1.own, copy.key) == "admin"
    desk.ok(*suggested_command(report["next_steps"], "qd operators revoke"), "--yes")
    assert_locked_out([copy], [web_1.own])
    assert_locked_out([copy], [db_1.own])
    for host in (web_1, db_1):
        desk.ok("run", host.name, "--yes", "--via", address(host.own), "--", "true")


def suggested_command(steps: list[str], start: str) -> list[str]:
    """Returns the arguments of the one suggested command that begins with `start`."""
    (command,) = [part for step in steps for part in step.split("`") if part.startswith(start)]
    return shlex.split(command)[1:]
