"""Tests which hosts `qd deploy` admits, with which rights, and which records they keep."""

import shutil
from pathlib import Path

import pytest

from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import create_mesh
from agent.protocol.api.access import UnsignedNode
from agent.system.home import Home, read_identity
from discovery.identity import Identity
from discovery.sshkey import pub_fingerprint
from tests.tui.deploy.fake_fleet import FakeFleet, results
from tests.tui.deploy.fake_host import NEW, STOP
from tui.ops.admit_nodes import id_of

ALL = "web-1 web-2 web-3"
BOB, CAROL = Identity.generate(), Identity.generate()


@pytest.fixture
def empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeFleet:
    return FakeFleet(tmp_path, monkeypatch)


@pytest.fixture
def fleet(empty: FakeFleet) -> FakeFleet:
    """Three deployed hosts, of which web-3 responds first."""
    empty.start(ALL)
    return empty


def rights(fleet: FakeFleet, at: str = "web-1") -> dict[str, bool]:
    """Returns the members that one host accepts, with their right to secrets."""
    return {each.name: each.secrets for each in fleet.access_of(fleet.hosts[at]).state.members.values()}


def grant(fleet: FakeFleet, key: Identity, name: str) -> None:
    fleet.sign(f"desk {ALL}", "grant_operator", line=f'environment="QD_ROLE=admin" {key.pub_openssh(name)}')


def revoke_each_other(fleet: FakeFleet) -> None:
    """The operator revokes bob, who has revoked the operator on web-3."""
    grant(fleet, BOB, "bob")
    operator = read_identity(fleet.home.operator_key_file, "key")
    fleet.sign("web-3", "revoke_operator", BOB, fingerprint=pub_fingerprint(operator.pub))
    fleet.sign("desk web-1 web-2", "revoke_operator", fingerprint=pub_fingerprint(BOB.pub))


def test_first_hosts_know_each_other_from_one_signature(fleet: FakeFleet) -> None:
    for name in fleet.hosts:
        assert rights(fleet, name) == dict.fromkeys(fleet.hosts, True)
    assert len(AccessFile(fleet.home, "lab").read().records) == 1
    assert results(fleet.deploy(ALL)) == ["unchanged"] * 3
    assert fleet.events_of("admit-nodes") == []


# --- the right to secrets


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("flags", "has_secrets"),
    [
        (["--read-only"], False),
        (["--read-only --secrets", ""], True),
        (["--no-secrets", ""], False),
        (["", "--no-secrets"], False),
        (["--no-secrets", "--secrets"], True),
        (["", "--read-only"], False),
        (["--read-only", "--no-read-only"], False),
    ],
)
def test_right_to_secrets_follows_the_flags(empty: FakeFleet, flags: list[str], has_secrets: bool) -> None:
    empty.start("web-1")
    for each in flags:
        assert "failed" not in results(empty.deploy(f"web-2 {each}"))
    assert rights(empty) == {"web-1": True, "web-2": has_secrets}


def test_read_only_hosts_of_a_mesh_without_a_root_host_hold_the_secrets(empty: FakeFleet) -> None:
    empty.start("web-1 web-2 --read-only")
    assert rights(empty) == {"web-1": True, "web-2": True}


def test_plan_says_that_a_host_loses_its_secrets_and_a_dry_run_signs_nothing(fleet: FakeFleet) -> None:
    assert "deletes all secrets except" in fleet.deploy("web-2 --no-secrets --dry-run")[0]["plan"]
    assert rights(fleet)["web-2"]
    assert results(fleet.deploy("web-2 --no-secrets")) == ["done"]


def test_reinstalled_host_stays_without_secrets(fleet: FakeFleet) -> None:
    fleet.deploy("web-2 --no-secrets")
    host = fleet.hosts["web-2"]
    host.stop_agent()
    shutil.rmtree(host.home)
    fleet.deploy("web-2")
    assert not fleet.access_of(host).state.members[host.id].secrets


def test_right_that_cannot_be_signed_fails_the_host(fleet: FakeFleet) -> None:
    grant(fleet, BOB, "bob")
    operator = read_identity(fleet.home.operator_key_file, "key")
    fleet.sign(
        ALL, "grant_operator", BOB, line=f'environment="QD_ROLE=operate" {operator.pub_openssh("ops")}'
    )
    (row,) = fleet.deploy("web-2 --no-secrets")
    assert "its right to secrets is unchanged" in row["reason"]


# --- upgraded meshes


def forget_admissions(fleet: FakeFleet) -> UnsignedNode:
    """Makes the hosts inherited members. Returns another one, which is offline."""
    offline = UnsignedNode(Identity.generate().pub, "nas")
    fleet.inherited = [
        offline,
        *(UnsignedNode(host.pub, host.name) for host in fleet.hosts.values() if host.agent),
    ]
    for home in (fleet.home, *(Home.open(host.home) for host in fleet.hosts.values())):
        home.mesh_access_file("lab").unlink(missing_ok=True)
    return offline


def test_upgrade_signs_for_offline_members_before_a_new_host_starts(empty: FakeFleet) -> None:
    empty.start("web-1 web-2", NEW)
    offline = forget_admissions(empty)

    assert results(empty.deploy(ALL)) == ["done"] * 3

    members = empty.access_of(empty.hosts["web-3"]).state.members
    assert {each.name for each in members.values()} == {"nas", *empty.hosts}
    assert members[id_of(offline.pub)].is_right_inherited


def test_host_without_secrets_cannot_get_a_second_key_signed_as_inherited(empty: FakeFleet) -> None:
    empty.start("web-1 --no-secrets")
    empty.inherited = [UnsignedNode(Identity.generate().pub, "second")]
    empty.deploy("web-2")
    assert set(rights(empty)) == {"web-1", "web-2"}
    assert "qd admit NAME" in empty.stderr


# --- hosts that are no members


@pytest.mark.slow_variants
@pytest.mark.parametrize("knows", ["desk web-1 web-2", "web-1 web-2", f"desk {ALL}"])
@pytest.mark.parametrize("is_running", [True, False])
def test_removed_host_gets_a_new_key_and_keeps_its_name_and_right(
    fleet: FakeFleet, knows: str, is_running: bool
) -> None:
    fleet.deploy("web-3 --no-secrets")
    host = fleet.hosts["web-3"]
    former = host.id
    fleet.sign(knows, "remove", nodes=[former])
    fleet.isolated = {"web-3"}
    host.has_peers = lambda agent: host.id != former
    fleet.hooks["web-3 run"] = fleet.isolated.clear
    if not is_running:
        host.stop_agent()

    assert results(fleet.deploy("web-3")) == ["done"]

    for name in ("web-1", "web-3"):
        state = fleet.access_of(fleet.hosts[name]).state
        assert former in state.removed
        assert (state.members[host.id].name, state.members[host.id].secrets) == ("web-3", False)


def test_only_host_that_was_removed_returns(empty: FakeFleet) -> None:
    empty.start("web-1")
    empty.sign("desk web-1", "remove", nodes=[empty.hosts["web-1"].id])
    assert results(empty.deploy("web-1")) == ["done"]
    assert rights(empty) == {"web-1": True}


def test_stolen_host_gets_no_keys_until_it_is_undeployed(fleet: FakeFleet) -> None:
    host = fleet.hosts["web-3"]
    fleet.sign("desk web-1 web-2", "remove", nodes=[host.id], stolen=[host.id])

    (row,) = fleet.deploy("root@web-3")
    assert row["reason"].endswith("reinstall it, or first run `qd undeploy root@web-3`")
    assert fleet.steps_of("web-3") == "connect look stand"

    fleet.undeploy("web-3")
    assert results(fleet.deploy("web-3")) == ["done"]


def test_rekeyed_host_is_admitted_with_its_own_new_key(fleet: FakeFleet) -> None:
    key = Identity.generate()
    fleet.hosts["web-3"].set_node_key(key)
    fleet.hosts["web-3"].stop_agent()
    assert results(fleet.deploy("web-3")) == ["done"]
    assert fleet.access_of(fleet.hosts["web-1"]).state.members[id_of(key.pub)].name == "web-3"


def test_host_with_the_key_of_another_node_does_not_take_its_admission(fleet: FakeFleet) -> None:
    other = read_identity(fleet.hosts["web-1"].home / "state/lab/web-1/identity_ed25519", "key")
    fleet.hosts["web-3"].set_node_key(other)
    fleet.hosts["web-3"].stop_agent()
    (row,) = fleet.deploy("web-3 --no-secrets")
    assert "has the node key of web-1" in row["reason"]
    assert rights(fleet)["web-1"]


def test_host_of_another_mesh_with_that_name_is_not_admitted(fleet: FakeFleet, tmp_path: Path) -> None:
    host = fleet.hosts["web-3"]
    create_mesh(Home.open(tmp_path / "other"), "lab")
    shutil.copy(Home.open(tmp_path / "other").mesh_identity_file("lab"), Home.open(host.home).mesh_dir("lab"))
    host.set_node_key(Identity.generate())
    host.stop_agent()
    assert "another mesh called lab" in fleet.deploy("web-3")[0]["reason"]
    assert fleet.events_of("admit-nodes") == []


def test_host_on_which_the_thief_has_revoked_the_operator_adopts_the_operators_side(fleet: FakeFleet) -> None:
    revoke_each_other(fleet)
    host = fleet.hosts["web-3"]

    assert results(fleet.deploy("web-3")) == ["done"]

    assert "bob (SHA256:" in fleet.stderr and STOP in host.commands
    for each in fleet.hosts.values():
        assert list(fleet.access_of(each).state.cuts) == [pub_fingerprint(BOB.pub)]


def test_admin_who_has_taken_no_side_changes_no_hosts_side(fleet: FakeFleet, tmp_path: Path) -> None:
    grant(fleet, CAROL, "carol")
    revoke_each_other(fleet)
    fleet.home.operator_key_file.write_bytes(CAROL.to_openssh())
    assert "only the admin who revoked" in fleet.deploy("web-3")[0]["reason"]
    assert fleet.events_of("put", "join") == []


def test_repair_from_a_stale_folder_keeps_the_hosts_revocation(empty: FakeFleet) -> None:
    empty.start("web-1")
    host = empty.hosts["web-1"]
    empty.sign("web-1", "revoke_operator", fingerprint=pub_fingerprint(BOB.pub))
    host.stop_agent()
    host.key_file.write_text("")
    assert results(empty.deploy("web-1")) == ["done"]
    assert pub_fingerprint(BOB.pub) in empty.access_of(host).state.cuts


def test_rebuild_revives_only_the_operators_on_whom_a_revocation_depends(fleet: FakeFleet) -> None:
    grant(fleet, BOB, "bob")
    grant(fleet, CAROL, "carol")
    revoked = pub_fingerprint(Identity.generate().pub)
    fleet.sign(f"desk {ALL}", "revoke_operator", CAROL, fingerprint=revoked)
    fleet.undeploy(ALL)

    fleet.deploy("web-1")

    assert "files: carol (admin);" in fleet.stderr
    for access in (fleet.access_of(fleet.hosts["web-1"]), AccessFile(fleet.home, "lab").read()):
        assert pub_fingerprint(BOB.pub) not in access.state.roster
        assert revoked in access.state.cuts


def test_undeploy_ends_the_membership(fleet: FakeFleet) -> None:
    assert results(fleet.undeploy("web-3")) == ["done"]
    assert set(rights(fleet)) == {"web-1", "web-2"}


def test_undeploy_that_no_host_hears_of_fails_and_the_next_command_tells_them(fleet: FakeFleet) -> None:
    for name in ("web-1", "web-2"):
        fleet.away_rows.append(fleet.row(fleet.hosts[name]) | {"away": True, "state": "dead"})
        fleet.hosts[name].stop_agent()
    assert "a copy of its node key may still work" in fleet.undeploy("web-3")[0]["reason"]
    fleet.away_rows.clear()
    fleet.deploy("web-1")
    assert set(rights(fleet)) == {"web-1", "web-2"}


# --- the genesis


def test_inviter_cannot_add_itself_to_the_first_operators(fleet: FakeFleet) -> None:
    fleet.undeploy("web-1")
    genesis = Home.open(fleet.hosts["web-3"].home).mesh_genesis_file("lab")
    genesis.write_text(f"{genesis.read_text()}{Identity.generate().pub_openssh('root@web-3')}\n")
    (row,) = fleet.deploy("web-1")
    assert "web-3 names first operators" in row["reason"]
    assert fleet.events_of("join") == []


@pytest.mark.parametrize("is_alone", [False, True])
def test_empty_genesis_is_repaired_and_the_removed_own_key_stays_away(
    fleet: FakeFleet, is_alone: bool
) -> None:
    if is_alone:
        fleet.undeploy("web-1 web-2")
    host = fleet.hosts["web-3"]
    home = Home.open(host.home)
    home.mesh_genesis_file("lab").write_text("")
    home.operator_key_file.unlink()
    home.operators_file.write_text("")

    assert results(fleet.deploy("web-3")) == ["done"]

    assert home.mesh_genesis_file("lab").read_text() == fleet.home.mesh_genesis_file("lab").read_text()
    assert STOP in host.commands
    assert not home.operator_key_file.exists()
    assert home.operators_file.read_text() == ""


def test_host_from_before_a_recovery_gets_the_new_first_operator(fleet: FakeFleet) -> None:
    lost = read_identity(fleet.home.operator_key_file, "key")
    for home in (fleet.home, Home.open(fleet.hosts["web-1"].home), Home.open(fleet.hosts["web-2"].home)):
        with home.mesh_genesis_file("lab").open("a") as file:
            file.write(f'environment="QD_ROLE=admin" {CAROL.pub_openssh("carol")}\n')
    fleet.sign("desk web-1 web-2", "revoke_operator", CAROL, fingerprint=pub_fingerprint(lost.pub))
    fleet.home.operator_key_file.write_bytes(CAROL.to_openssh())
    fleet.refusing = {"web-3"}

    assert results(fleet.deploy("web-3")) == ["done"]

    assert list(fleet.access_of(fleet.hosts["web-3"]).state.roster) == [pub_fingerprint(CAROL.pub)]


def test_machine_without_keys_admits_nobody_to_a_silent_mesh(fleet: FakeFleet) -> None:
    fleet.undeploy("web-3")
    shutil.rmtree(fleet.home.mesh_dir("lab"))
    for host in fleet.hosts.values():
        host.stop_agent()
    assert fleet.deploy("web-3")[0]["reason"] == "no host answers"
    assert fleet.home.meshes() == []


@pytest.mark.parametrize("flags", ["--read-only", "--no-secrets"])
def test_last_running_holder_keeps_the_secrets(fleet: FakeFleet, flags: str) -> None:
    fleet.secrets = ["db"]
    for name in ("web-1", "web-2"):
        fleet.away_rows.append(fleet.row(fleet.hosts[name]) | {"away": True, "state": "dead"})
        fleet.hosts[name].stop_agent()
    (row,) = fleet.deploy(f"web-3 {flags}")
    assert "no other running host holds" in (row["reason"] or fleet.stderr)
    assert rights(fleet, "web-3")["web-3"]
