"""Tests what `qd deploy` says about the keys that lose access, and that it doesn't lock out its own signer."""

import shlex
import shutil
from pathlib import Path

import pytest

from agent.system.home import Home
from agent.system.home.own_keys import key_fingerprint, public_file
from discovery.identity import Identity
from tests.tui.deploy.fake_fleet import TOO_OLD, FakeFleet, results
from tests.tui.deploy.fake_host import NEW
from tui.exit_codes import Fail

ALL = "web-1 web-2 web-3"
HEADER = "# Operators of mesh lab, as listed by the node that sent the invitation."
ADMIN = 'environment="QD_ROLE=admin"'
GUEST = f'environment="QD_ROLE=operate",from="192.0.2.0/24" {Identity.generate().pub_openssh("ops2")}'


def home_of(fleet: FakeFleet, name: str) -> Home:
    return Home.open(fleet.hosts[name].home)


def public_key(home: Home) -> str:
    return public_file(home.operator_key_file).read_text().strip()


def admin_line(home: Home) -> str:
    return f"{ADMIN} {public_key(home)}"


def grant(fleet: FakeFleet, line: str) -> None:
    for chain in fleet.admin_chains.values():
        chain.grants.append(line)


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeFleet:
    """Three hosts with the files that 0.6.0 leaves: web-1 has invited the others, after a person added a guest there."""
    fleet = FakeFleet(tmp_path, monkeypatch)
    fleet.version = TOO_OLD
    fleet.start(ALL, NEW)
    inherited = [HEADER, admin_line(fleet.home), admin_line(home_of(fleet, "web-1")), GUEST]
    home_of(fleet, "web-1").operators_file.write_text("\n".join(inherited))
    for name in ("web-2", "web-3"):
        home = home_of(fleet, name)
        home.operators_file.write_text("\n".join([*inherited, admin_line(home)]))
    return fleet


@pytest.mark.parametrize("option", ["--dry-run", "--yes"])
@pytest.mark.parametrize("is_mesh_down", [False, True])
def test_each_key_is_named_once_with_its_hosts_and_never_granted(
    fleet: FakeFleet, option: str, is_mesh_down: bool
) -> None:
    if is_mesh_down:
        for host in fleet.hosts.values():
            host.stop_agent()
    fleet.deploy(f"{ALL} {option}")
    assert fleet.stderr.count("loses the role") == 2
    assert "root@web-1 (a host's key) loses the role admin on web-2, web-3\n" in fleet.stderr
    assert "ops2 loses the role operate on web-2, web-3\n" in fleet.stderr
    assert f"qd operators grant {shlex.quote(GUEST)} --role operate" in fleet.stderr
    assert "usually not wanted" in fleet.stderr
    assert fleet.operations == []


def test_key_of_a_host_that_is_not_being_deployed_is_recognized(fleet: FakeFleet) -> None:
    for name in ("web-1", "web-3"):
        fleet.hosts[name].stop_agent()
    fleet.deploy("web-2 --dry-run")
    assert "root@web-1 (a host's key) loses the role admin on web-2\n" in fleet.stderr


@pytest.mark.parametrize("case", ["granted", "no admin", "upgraded"])
def test_nothing_is_said_if_nothing_is_lost(fleet: FakeFleet, case: str) -> None:
    if case == "granted":
        grant(fleet, GUEST)
        grant(fleet, admin_line(home_of(fleet, "web-1")))
    elif case == "no admin":
        grant(fleet, f'expiry-time="20200101Z",{admin_line(fleet.home)}')
    else:
        fleet.deploy(ALL)
    fleet.deploy(f"{ALL} --dry-run")
    assert "role" not in fleet.stderr


def test_own_key_loses_the_role_that_the_mesh_does_not_give_it(fleet: FakeFleet) -> None:
    grant(fleet, public_key(home_of(fleet, "web-3")))
    fleet.deploy(f"{ALL} --dry-run")
    assert "root@web-3 (a host's key) loses the role admin on web-3\n" in fleet.stderr


def test_undecided_key_stays_for_now(fleet: FakeFleet) -> None:
    home = home_of(fleet, "web-2")
    home.operators_file.write_text("\n".join([admin_line(home), HEADER, GUEST]))
    for name in ("web-1", "web-3"):
        fleet.hosts[name].stop_agent()
    assert results(fleet.deploy("web-2")) == ["done"]
    assert "ops2 may have been copied to web-2; it keeps the role operate there for now" in fleet.stderr
    assert "loses" not in fleet.stderr


@pytest.mark.parametrize("is_undecided", [False, True])
def test_deploy_stops_until_its_signer_is_granted(fleet: FakeFleet, is_undecided: bool) -> None:
    signer = home_of(fleet, "web-1")
    if is_undecided:
        home_of(fleet, "web-2").operators_file.write_text("\n".join([HEADER, admin_line(signer)]))
    line = f"{ALL} --yes --operator-key {signer.operator_key_file}"
    with pytest.raises(
        Fail, match=r"your own key, root@web-1, would lose access to web-2.*qd operators grant"
    ):
        fleet.deploy(line)
    assert fleet.running_versions() == [TOO_OLD] * 3
    assert fleet.events_of("put") == []

    grant(fleet, admin_line(signer))
    assert results(fleet.deploy(line)) == ["done"] * 3


def test_granted_key_of_a_reinstalled_host_is_named(fleet: FakeFleet) -> None:
    fleet.deploy(ALL)
    host = fleet.hosts["web-1"]
    fingerprint = str(key_fingerprint(home_of(fleet, "web-1").operator_key_file))
    grant(fleet, admin_line(home_of(fleet, "web-1")))
    fleet.own_keys[host.id] = fingerprint
    host.stop_agent()
    fleet.away_rows = [
        {
            **host.record["row"],
            "name": "web-1",
            "host": "web-1",
            "kind": "compute",
            "state": "dead",
            "away": True,
        }
    ]
    shutil.rmtree(host.home)
    assert results(fleet.deploy("web-1")) == ["done"]
    assert f"to revoke it: qd operators revoke {fingerprint}" in fleet.stderr
