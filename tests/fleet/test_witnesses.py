"""Tests that a colleague, who doesn't know of a lock-out, sends no new secret to the stolen host."""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess

import pytest

from agent.mesh.admission.bootstrap import create_mesh
from agent.mesh.admission.keyring import KeyFile
from agent.process.event_log import wall_ms
from discovery.errors import Refused
from tests.fleet.machines import (
    MESH,
    PATIENT,
    Machine,
    Site,
    address,
    lock_out,
    wait_for_host_cards,
    wait_for_members,
    wait_for_role,
)
from tests.waiting import wait_until
from tui.client.any_host import attach_any
from tui.deploy.membership import MeshMembership
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHosts
from tui.ops.scope import Scope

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
    host.own.signal(signal.SIGSTOP)
    lock_out(site.desk, "forget", host.name)
    host.own.signal(signal.SIGKILL)
    host.own.process.wait()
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


@pytest.mark.main_path
@pytest.mark.slow_variants
@pytest.mark.parametrize("names", [("web-1", "web-2"), ("db-1", "web-1", "web-2")], ids=["tie", "majority"])
def test_stolen_host_gets_no_secret_from_a_colleague(site: Site, names: tuple[str, ...]) -> None:
    hosts = site.deploy(*names)
    *remaining, stolen = hosts
    colleague = add_colleague(site, hosts)
    steal(site, stolen)

    with pytest.raises(Refused, match=f"web-2: rejected by {', '.join(names[:-1])}, .* --via HOST"):
        asyncio.run(verify_first_host(colleague))
    # The command is refused too, unless a busy machine happens to connect it to a host of the majority.
    set_secret(colleague)
    assert not stolen.has_secret(VALUE)

    colleague.ok("nodes", "--via", "web-1")
    assert sorted(known_names(colleague)) == [host.name for host in remaining]
    assert KnownAgents(colleague.files).addresses() == []
    done = set_secret(colleague)
    assert (done.returncode, "without verification" in done.stderr) == (0, False)
    wait_until(lambda: all(host.has_secret(VALUE) for host in remaining), "the hosts have the secret")
    assert not stolen.has_secret(VALUE)


def test_colleague_renews_the_local_mesh_key_as_the_manual_describes(site: Site) -> None:
    hosts = site.deploy("db-1", "web-1", "web-2")
    colleague = add_colleague(site, hosts)
    key_file = colleague.files.mesh_key_file(MESH)

    def join() -> list[bytes]:
        token = site.desk.ok("invite", "--via", "web-1").strip()
        colleague.ok("join", token)
        return KeyFile(key_file, MESH).read(wall_ms()).ring.secrets()

    stolen_keys = join()
    steal(site, hosts[-1])

    colleague.ok("nodes", "--via", "web-1")
    renewed_keys = join()
    assert renewed_keys == KeyFile(hosts[0].files.mesh_key_file(MESH), MESH).read(wall_ms()).ring.secrets()
    assert set(renewed_keys).isdisjoint(stolen_keys)


def test_stolen_host_cannot_replace_the_witnesses(site: Site) -> None:
    hosts = site.deploy("db-1", "web-1", "web-2")
    stolen = hosts[-1]
    colleague = add_colleague(site, hosts)
    steal(site, stolen)
    accomplice = site.copy(stolen)
    wait_for_members(stolen.own, accomplice.start_node("web-1", *PATIENT, peers=[stolen.own]))
    before = KnownHosts(colleague.files).all()

    with pytest.raises(Refused, match="web-2: rejected by db-1, web-1"):
        asyncio.run(verify_first_host(colleague))
    assert KnownHosts(colleague.files).all() == before

    listed = {row["name"] for row in colleague.qd_json("nodes")}
    assert listed == {"db-1", "web-1"}
    assert sorted(known_names(colleague)) == ["db-1", "web-1"]


def test_hosts_that_a_lock_out_left_out_cannot_outvote_the_remaining_host(site: Site) -> None:
    web_1, stolen = site.deploy("web-1", "web-2")
    copy = site.copy(stolen)
    extras = [copy.start_node(name, *PATIENT, peers=[web_1.own]) for name in ("extra-1", "extra-2")]
    wait_for_members(web_1.own, stolen.own, *extras)
    for extra in extras:
        wait_for_host_cards(extra)
    wait_for_host_cards(web_1.own)
    lock_out(site.desk, "forget", "web-2")

    assert set_secret(site.desk).returncode == 0
    assert web_1.has_secret(VALUE)

    web_1.own.stop()
    assert set_secret(site.desk).returncode != 0
    assert not copy.has_secret(VALUE)


def test_deploy_takes_no_keys_from_a_rejected_host(site: Site) -> None:
    hosts = site.deploy("web-1", "web-2")
    colleague = add_colleague(site, hosts)
    steal(site, hosts[-1])

    async def admit():
        scope = Scope(colleague.files, None, MESH, None, False, {})
        membership = MeshMembership(scope, MESH)
        try:
            await membership.admission()
        finally:
            await membership.close()

    with pytest.raises(Refused, match=r"rejected by .*; deploy any outdated host too"):
        asyncio.run(admit())


def test_workstation_on_the_thiefs_side_forwards_no_secret(site: Site) -> None:
    hosts = site.deploy("web-1", "web-2")
    web_1, stolen = hosts
    colleague = add_colleague(site, hosts)
    steal(site, stolen)
    workstation = colleague.start_node("colleague", "--workstation", *PATIENT, peers=[stolen.own])
    wait_for_members(stolen.own, workstation)

    assert_refused(set_secret(colleague), "colleague: rejected by web-1")
    assert not stolen.has_secret(VALUE)

    assert set_secret(colleague, "--via", "web-1").returncode == 0
    assert web_1.has_secret(VALUE)


def test_copy_of_a_members_node_key_is_rejected_without_the_new_mesh_key(site: Site) -> None:
    """A thief has that key if the member was restored from a backup of the stolen machine."""
    hosts = site.deploy("web-1", "web-2")
    restored = hosts[-1]
    colleague = add_colleague(site, hosts)
    thief = site.copy(restored)
    site.desk.ok("rotate-key", "--retire", "1s", "--yes")
    for host in hosts:
        host.own.wait("keys.rotated", stage="retired")
    restored.own.stop()
    impostor = thief.agent("web-2", *PATIENT)
    impostor.argv[impostor.argv.index("--port") + 1] = address(restored.own).rpartition(":")[2]
    impostor.start().wait("node.ready")

    assert_refused(set_secret(colleague), "rejected by")
    assert not thief.has_secret(VALUE)


@pytest.mark.parametrize("condition", [signal.SIGSTOP, signal.SIGKILL], ids=["frozen", "offline"])
def test_silent_witness_causes_a_warning_but_does_not_block_a_secret(site: Site, condition: int) -> None:
    web_1, web_2 = site.deploy("web-1", "web-2")
    web_2.own.signal(condition)

    done = set_secret(site.desk)
    assert done.returncode == 0
    assert "web-1: used without verification, because web-2 can't be asked" in done.stderr
    assert web_1.has_secret(VALUE)


def test_host_that_only_another_mesh_reports_needs_the_mesh_key_or_via(site: Site) -> None:
    (web_1,) = site.deploy("web-1")
    create_mesh(site.desk.files, "shop", "desk")
    shop_1 = site.enrol("shop-1", "shop")
    shop_1.start_node("shop-1", "--backbone", address(web_1.own), peers=[], mesh="shop").wait("node.ready")
    wait_until(lambda: "shop" in web_1.meshes(web_1.own), "web-1 sees the other mesh")
    through_directory = ("--via", "web-1", "--mesh", "shop")
    assert set_secret(site.desk, *through_directory).returncode == 0

    shutil.rmtree(site.desk.files.mesh_key_file("shop").parent)
    advice = f"--via {address(shop_1.own)}"
    assert_refused(set_secret(site.desk, *through_directory), "only another mesh reports", advice)
    assert set_secret(site.desk, *advice.split()).returncode == 0
