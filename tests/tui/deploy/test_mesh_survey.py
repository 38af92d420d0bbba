"""Tests which host supplies the keys in `qd deploy`, and which hosts get them."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from agent.process.home import Home
from discovery.errors import Refused
from discovery.identity import Identity
from tests.tui.deploy.fake_fleet import FakeFleet, results
from tests.tui.deploy.fake_host import NEW, OLD, STOP, write
from tui.keys.known_hosts import KnownHosts

ALL = "web-1 web-2 web-3"
THIEF = "SHA256:thief"


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeFleet:
    """Three deployed hosts. web-3 responds first, and the operator's own copy of the key is never rotated."""
    fleet = FakeFleet(tmp_path, monkeypatch)
    fleet.start(ALL)
    return fleet


def loaded_keys(fleet: FakeFleet) -> set[str]:
    return {host.loaded_key for host in fleet.hosts.values()}


@pytest.mark.parametrize("named", ["web-3", ALL])
@pytest.mark.parametrize("state", ["running", "stopped", "refusing", "thief's ring", "thief's rotation"])
@pytest.mark.slow_variants
def test_host_that_missed_a_rotation_gets_the_current_key(fleet: FakeFleet, named: str, state: str) -> None:
    key = fleet.rotate_key("web-1 web-2", 2)
    if state == "stopped":
        fleet.hosts["web-3"].stop_agent()
    elif state == "refusing":
        fleet.rotate_key("web-3", 8, signer=None)
        fleet.refusing = {"web-3"}
    elif state == "thief's ring":
        fleet.rotate_key("web-3", 8, signer=None)
    elif state == "thief's rotation":
        fleet.rotate_key("web-3", 8, signer=THIEF)
        fleet.admin_chains["web-2"].revoked.append(THIEF)

    assert "gets the mesh key of web-2" in fleet.deploy("web-3 --dry-run")[0]["plan"]
    assert fleet.events_of("invite") == []
    assert results(fleet.deploy(named))[-1] == "done"

    assert loaded_keys(fleet) == {key}
    assert fleet.events_of("invite", "join") == ["web-2 invite", "web-3 join"]


def test_two_outdated_hosts_do_not_outvote_one_current_host(fleet: FakeFleet) -> None:
    key = fleet.rotate_key("web-1", 2)
    assert results(fleet.deploy(ALL)) == ["unchanged", "done", "done"]
    assert loaded_keys(fleet) == {key}


def test_machine_without_keys_or_host_list_finds_the_current_hosts(fleet: FakeFleet) -> None:
    key = fleet.rotate_key("web-1 web-2", 2)
    shutil.rmtree(fleet.home.mesh_dir("lab"))
    KnownHosts(fleet.home).path.unlink()
    assert results(fleet.deploy("web-3")) == ["done"]
    assert loaded_keys(fleet) == {key}


def test_new_host_gets_no_key_from_an_outdated_host(fleet: FakeFleet) -> None:
    fleet.undeploy("web-2")
    key = fleet.rotate_key("web-1", 2)
    assert results(fleet.deploy("web-2")) == ["done"]
    assert fleet.hosts["web-2"].loaded_key == key


def test_older_agent_never_runs_with_the_new_key(fleet: FakeFleet) -> None:
    key = fleet.rotate_key("web-1 web-2", 2)
    host = fleet.hosts["web-3"]
    fleet.version = NEW
    host.failing_self_test = {NEW}
    assert results(fleet.deploy("web-3")) == ["failed"]
    assert host.agent.version == OLD
    assert host.key_file.read_text() != key

    host.failing_self_test.clear()
    assert results(fleet.deploy("web-3")) == ["done"]
    assert (host.agent.version, host.loaded_key) == (NEW, key)


def test_stopped_host_keeps_its_key_if_only_an_outdated_host_responds(fleet: FakeFleet) -> None:
    key = fleet.rotate_key("web-1 web-2", 2)
    for name in ("web-1", "web-2"):
        fleet.hosts[name].stop_agent()
    fleet.deploy("web-1")
    assert fleet.hosts["web-1"].loaded_key == key


def test_two_signed_rotations_that_conflict_change_nothing(fleet: FakeFleet) -> None:
    fleet.rotate_key("web-1 web-2", 2)
    fleet.rotate_key("web-3", 4, signer=THIEF)
    with pytest.raises(Refused, match="web-2 and web-3: each replaced the mesh key"):
        fleet.deploy(ALL)
    assert fleet.events_of("put", "invite") == []


@pytest.mark.parametrize("is_running", [True, False])
def test_stolen_host_gets_no_keys_until_it_is_undeployed(fleet: FakeFleet, is_running: bool) -> None:
    key = fleet.rotate_key("web-1 web-2", 2)
    host = fleet.hosts["web-3"]
    for name in ("web-1", "web-2"):
        fleet.admin_chains[name].stolen.append(host.id)
    if not is_running:
        host.stop_agent()
        write(host.key_file)

    (row,) = fleet.deploy("root@web-3")
    assert row["reason"].endswith("reinstall it, or first run `qd undeploy root@web-3`")
    assert fleet.steps_of("web-3") == "connect look stand"

    fleet.undeploy("web-3")
    host.id = "id-reinstalled"
    assert results(fleet.deploy("web-3")) == ["done"]
    assert host.loaded_key == key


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
