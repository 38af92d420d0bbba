"""Tests that `qd` verifies its agent, and carries revocations and removals to the hosts that lack them."""

import asyncio
import shutil
import signal
import subprocess

import pytest

from agent.chain.admin.access_record import signed_record
from agent.mesh.admission.access_file import AccessFile
from agent.mesh.admission.bootstrap import create_mesh
from agent.system.home import make_identity, read_identity
from agent.system.home.own_keys import public_file
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from tests.fleet.machines import (
    MESH,
    PATIENT,
    Machine,
    Site,
    address,
    fingerprint,
    lock_out,
    restart,
    role_at,
    wait_for_role,
)
from tests.waiting import wait_until
from tui.client.dial.any_host import attach_any
from tui.client.dial.stored_access import access_home
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHosts

pytestmark = pytest.mark.fleet

VALUE = "a-new-password"


def add_colleague(site: Site, hosts: list[Machine]) -> Machine:
    """Returns another admin's machine, whose commands try the last host first."""
    colleague = site.enrol("colleague")
    site.desk.grant(colleague.key, "admin")
    wait_for_role([host.own for host in hosts], colleague.key, "admin")
    colleague.ok("nodes", "--via", address(hosts[-1].own))
    colleague.ok("nodes")
    assert known_names(colleague)[0] == hosts[-1].name
    return colleague


def known_names(machine: Machine) -> list[str]:
    return [host.name for host in KnownHosts(machine.files).of(MESH)]


def steal(site: Site, host: Machine) -> None:
    """Locks out a host that never learns of it, like one that a thief controls."""
    host.own.stop()
    lock_out(site.desk, "forget", host.name)
    start_alone(host)


def start_alone(host: Machine) -> None:
    """Starts a host that has lost the addresses of its peers, so that it can't learn of its removal from them."""
    argv = host.own.argv
    while "--join" in argv:
        del argv[argv.index("--join") : argv.index("--join") + 2]
    host.files.mesh_seeds_file(MESH).unlink(missing_ok=True)
    for journal in host.files.state.glob("*/*/journal.db*"):
        journal.unlink()
    host.own.start().wait("node.ready")


def set_secret(machine: Machine, *flags: str) -> subprocess.CompletedProcess[str]:
    argv = machine.argv("secrets", "set", "new", *flags)
    return subprocess.run(argv, input=VALUE, env=machine.env, capture_output=True, text=True, timeout=120)


async def verify_first_host(machine: Machine) -> None:
    first_host = KnownHosts(machine.files).of(MESH)[0]
    async with await attach_any(machine.files, [first_host], None) as client:
        await client.verify_agent(print)


def assert_refused(done: subprocess.CompletedProcess[str], *parts: str) -> None:
    assert done.returncode == 1, (done.stdout, done.stderr)
    assert all(part in done.stderr for part in parts), done.stderr


def sign_as_thief(thief: Machine, verb: str, args: dict[str, object]) -> None:
    """Adds a record to the set of a stolen host whose own key is an admin's, and starts the host."""
    record = signed_record(read_identity(thief.key, "key"), verb, MESH, args, wall_ms())
    assert AccessFile(thief.files, MESH).add([record]).added
    start_alone(thief)


def steal_admins_host(site: Site) -> tuple[list[Machine], Machine]:
    """Locks out web-2, whose key is an admin's, while it is off. Returns the hosts, and a colleague who doesn't know."""
    hosts = site.deploy("db-1", "web-1", "web-2")
    site.desk.grant(hosts[-1].key, "admin")
    colleague = add_colleague(site, hosts)
    hosts[-1].own.stop()
    lock_out(site.desk, "forget", "web-2")
    return hosts, colleague


@pytest.mark.main_path
def test_stolen_host_gets_no_secret_from_a_colleague(site: Site) -> None:
    hosts = site.deploy("web-1", "web-2")
    web_1, stolen = hosts
    colleague = add_colleague(site, hosts)
    steal(site, stolen)

    with pytest.raises(Refused, match="web-2: was removed") as refusal:
        asyncio.run(verify_first_host(colleague))
    assert refusal.value.code == "unverified"
    assert known_names(colleague) == ["web-1"]
    assert KnownAgents(colleague.files).addresses() == []

    done = set_secret(colleague)
    assert (done.returncode, "without verification" in done.stderr) == (0, False)
    assert web_1.has_secret(VALUE)
    assert not stolen.has_secret(VALUE)


def test_via_with_an_address_repairs_a_colleagues_known_hosts(site: Site) -> None:
    hosts = site.deploy("web-1", "web-2")
    colleague = add_colleague(site, hosts)
    steal(site, hosts[-1])
    colleague.ok("nodes", "--via", address(hosts[0].own))
    assert known_names(colleague) == ["web-1"]


def test_stolen_host_cannot_make_a_colleague_store_the_removal_of_the_others(site: Site) -> None:
    (*remaining, stolen), colleague = steal_admins_host(site)
    ids = [host.entry(host.own).id for host in remaining]
    sign_as_thief(stolen, "remove", {"nodes": ids})

    with pytest.raises(Refused, match="web-2: was removed"):
        asyncio.run(verify_first_host(colleague))

    assert {row["name"] for row in colleague.qd_json("nodes")} == {"db-1", "web-1"}


def test_mutual_revocations_stop_a_colleague_until_via_names_a_side(site: Site) -> None:
    (db_1, _, stolen), colleague = steal_admins_host(site)
    sign_as_thief(
        stolen,
        "revoke_operator",
        {"fingerprint": fingerprint(site.desk.key), "last": [2**50, 0, "0" * 16, 0]},
    )

    with pytest.raises(Refused, match=r"revoked each other.*--via HOST"):
        asyncio.run(verify_first_host(colleague))

    colleague.ok("nodes", "--via", "db-1")
    assert set_secret(colleague).returncode == 0
    wait_until(lambda: db_1.has_secret(VALUE), "db-1 has the secret")
    assert not stolen.has_secret(VALUE)


def test_via_brings_back_a_machine_that_stored_the_thiefs_revocation_of_its_key(site: Site) -> None:
    (_, _, stolen), _ = steal_admins_host(site)
    args = {"fingerprint": fingerprint(site.desk.key), "last": None}
    backup = AccessFile(site.desk.files, MESH)
    backup.replace(AccessFile(stolen.files, MESH).read())
    assert backup.add(
        [signed_record(read_identity(stolen.key, "key"), "revoke_operator", MESH, args, wall_ms())]
    ).added

    site.desk.ok("nodes", "--via", "db-1")

    assert set(backup.read().state.cuts) == {fingerprint(stolen.key)}


def test_restored_host_learns_a_revocation_from_the_first_command(site: Site) -> None:
    (web_1,) = site.deploy("web-1")
    key = site.new_key("bob")
    site.desk.grant(key, "admin")
    snapshot = site.copy(web_1, "snapshot")
    site.desk.ok("operators", "revoke", "bob", "--yes")
    web_1.own.stop()
    shutil.rmtree(web_1.home)
    shutil.copytree(snapshot.home, web_1.home)
    web_1.own.start().wait("node.ready")
    assert role_at(web_1.own, key) == "admin"

    site.desk.ok("nodes")

    assert role_at(web_1.own, key) is None


def isolated_hosts(site: Site) -> list[Machine]:
    """Returns two hosts that the desk reaches, and that don't know of each other."""
    hosts = [site.enrol(name) for name in ("web-1", "web-2")]
    for host in hosts:
        host.start_node(host.name, *PATIENT, peers=[]).wait("node.ready")
    for host in hosts:
        site.remember(host.own)
    return hosts


def test_revocation_reaches_a_known_host_that_the_agent_does_not(site: Site) -> None:
    _, web_2 = isolated_hosts(site)
    key = site.new_key("bob")
    site.desk.grant(key, "admin", "--via", "web-1")
    site.desk.ok("nodes", "--via", "web-2")
    assert role_at(web_2.own, key) == "admin"

    (result,) = site.desk.qd_json("operators", "revoke", "bob", "--via", "web-1", "--yes")

    assert result["lacking"] == []
    assert role_at(web_2.own, key) is None


def test_revocation_fails_if_a_responding_host_does_not_store_it(site: Site) -> None:
    _, web_2 = isolated_hosts(site)
    key = site.new_key("bob")
    site.desk.grant(key, "admin", "--via", "web-1")
    site.desk.ok("nodes", "--via", "web-2")
    site.machine("bob").ok(
        "operators", "revoke", "desk", "--via", address(web_2.own), "--operator-key", str(key), "--yes"
    )

    done = site.desk.qd("operators", "revoke", "bob", "--via", "web-1", "--yes")

    assert_refused(done, "web-2 hasn't stored the change", "qd deploy web-2")


def test_revocation_of_the_own_key_succeeds_and_names_an_offline_host(site: Site) -> None:
    web_1, web_2, web_3 = site.deploy("web-1", "web-2", "web-3")
    site.desk.grant(site.new_key("bob"), "admin")
    web_3.own.stop()

    done = site.desk.qd("operators", "revoke", "desk", "--yes")

    assert done.returncode == 0, done.stderr
    assert "web-3: no response" in done.stderr
    assert [role_at(host.own, site.desk.key) for host in (web_1, web_2)] == [None, None]


def test_colleague_without_a_folder_for_the_mesh_verifies_and_revokes(site: Site) -> None:
    web_1, stolen = site.deploy("web-1", "web-2")
    colleague = site.machine("colleague")
    colleague.files.config.mkdir(parents=True, mode=0o700)
    make_identity(colleague.key, "colleague")
    site.desk.grant(colleague.key, "admin")
    wait_for_role([web_1.own, stolen.own], colleague.key, "admin")
    colleague.ok("nodes", "--via", address(stolen.own))
    colleague.ok("nodes")
    steal(site, stolen)

    with pytest.raises(Refused, match="web-2: was removed"):
        asyncio.run(verify_first_host(colleague))
    colleague.ok("operators", "revoke", "desk", "--yes")
    assert role_at(web_1.own, site.desk.key) is None
    assert not colleague.files.mesh_dir(MESH).exists()


def test_machine_without_a_folder_learns_a_new_first_operator_from_the_host_that_via_names(
    site: Site,
) -> None:
    (web_1,) = site.deploy("web-1")
    spare = site.machine("spare")
    via = ("--via", address(web_1.own))
    spare.ok("nodes", *via, "--operator-key", str(site.desk.key))
    new_key = site.new_key("new")
    with web_1.files.mesh_genesis_file(MESH).open("a") as genesis:
        genesis.write(f'environment="QD_ROLE=admin" {public_file(new_key).read_text()}')
    restart(web_1.own)

    lock_out(spare, "operators", "revoke", "desk", *via, "--operator-key", str(new_key))

    stored = AccessFile(access_home(spare.files, MESH), MESH).read()
    assert set(stored.state.cuts) == {fingerprint(site.desk.key)}


@pytest.mark.parametrize("condition", [signal.SIGSTOP, signal.SIGKILL], ids=["frozen", "offline"])
def test_silent_host_causes_a_warning_but_does_not_block_a_secret(site: Site, condition: int) -> None:
    web_1, web_2 = site.deploy("web-1", "web-2")
    web_2.own.signal(condition)

    done = set_secret(site.desk)
    assert done.returncode == 0
    assert "web-1: used without verification, because web-2 can't be asked" in done.stderr
    assert web_1.has_secret(VALUE)


def test_host_that_only_another_mesh_reports_needs_an_admission_or_via(site: Site) -> None:
    (web_1,) = site.deploy("web-1")
    create_mesh(site.desk.files, "shop", "desk")
    shop_1 = site.enrol("shop-1", "shop")
    shop_1.start_node("shop-1", "--backbone", address(web_1.own), peers=[], mesh="shop").wait("node.ready")
    wait_until(lambda: "shop" in web_1.meshes(web_1.own), "web-1 sees the other mesh")
    through_directory = ("--via", "web-1", "--mesh", "shop")
    assert set_secret(site.desk, *through_directory).returncode == 0

    shutil.rmtree(site.desk.files.mesh_key_file("shop").parent)
    advice = f"--via {address(shop_1.own)}"
    assert_refused(set_secret(site.desk, *through_directory), "can't be verified", advice)
    assert set_secret(site.desk, *advice.split()).returncode == 0
