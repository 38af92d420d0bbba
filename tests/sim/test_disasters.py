"""Plays disasters that `test_disaster_histories.py` generates only rarely, with its machines and rules."""

import math
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.mesh.admission.access_exchange import to_wire_records
from agent.mesh.admission.keyring import KeyFile
from agent.mesh.network.ssh_join import dial_with_mesh_keys
from agent.protocol.api.access import ACCESS, AccessRequest
from agent.system.runtime.event_log import wall_ms
from tests.sim.access.disasters import accident_steps, admin_steps, rules, thief_steps
from tests.sim.access.disasters.history import check, open_site
from tests.sim.access.disasters.machines import MESH, Machine
from tests.sim.access.disasters.site import Disk, Site, Theft

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """The hosts web-1 to web-3, and the admins ann, bob and cat."""
    with open_site(tmp_path, 1) as site:
        admin_steps.add_colleague(site, site.laptops[0], "cat", [])
        yield site


def cut_off(site: Site, *machines: Machine) -> None:
    for machine in site.machines:
        machine.place.side = int(machine in machines)
    site.world.network.break_severed_links()
    site.world.run_for(30)


def test_revocation_whose_author_was_revoked_elsewhere_stays_and_can_be_repeated(site: Site) -> None:
    ann, bob, cat = site.laptops
    cut_off(site, bob, site.hosts[2].machine)
    admin_steps.revoke_key(site, bob, site.key_of(cat)).json()
    admin_steps.revoke_key(site, ann, site.key_of(bob)).json()
    accident_steps.heal(site)
    admin_steps.deploy(site, ann, site.hosts[2]).json()
    check(site)
    assert site.hosts[2].machine.response_to(cat.key) == "revoked"
    admin_steps.recover(site)
    assert {host.machine.response_to(cat.key) for host in site.hosts} == {"revoked"}


def test_deploy_fails_for_a_host_that_keeps_refusing_another_and_names_the_way_out(site: Site) -> None:
    ann, bob, _ = site.laptops
    web_1, _, web_3 = site.hosts
    cut_off(site, bob, web_3.machine)
    site.run(bob, "forget", "web-1", "--stolen", "--yes", web_3.machine.via)
    admin_steps.revoke_key(site, ann, site.key_of(bob), web_1.machine.via).json()
    accident_steps.heal(site)

    refused = admin_steps.deploy(site, ann, web_3)
    assert refused.status == 1 and "has locked out web-1" in refused.stdout + refused.stderr

    web_3.machine.stop_node()
    site.run(ann, "undeploy", "web-3", "--yes").json()
    admin_steps.deploy(site, ann, web_3).json()
    site.world.run_for(10)
    assert web_1.machine.node_id in web_3.machine.live_nodes()


def test_deploy_names_the_revocation_of_a_stolen_key_that_it_drops(site: Site) -> None:
    ann, bob, cat = site.laptops
    web_3 = site.hosts[2]
    cut_off(site, bob, web_3.machine)
    site.run(bob, "operators", "revoke", "cat@laptop", "--yes").json()
    site.run(ann, "operators", "revoke", "bob@laptop", "--stolen", "--yes").json()
    accident_steps.heal(site)
    result = admin_steps.deploy(site, ann, web_3)
    assert f"revoked cat@laptop ({site.key_of(cat).fingerprint})" in result.stdout + result.stderr
    assert [web_3.machine.response_to(each.key) for each in site.laptops] == ["admin", "revoked", "admin"]


def test_records_that_qd_could_not_compare_reach_no_host_that_has_locked_their_signer_out(site: Site) -> None:
    ann, bob, cat = site.laptops
    web_1, web_2, web_3 = site.hosts
    cut_off(site, bob, cat, web_3.machine)
    site.run(ann, "operators", "revoke", "bob@laptop", "--stolen", "--yes").json()
    site.run(bob, "operators", "revoke", site.key_of(ann).fingerprint, "--yes").json()
    site.run(cat, "nodes").json()
    assert site.key_of(ann).fingerprint in cat.stored_access().state.cuts

    cut_off(site, web_3.machine)
    site.run(cat, "nodes", web_1.machine.via)
    admin_steps.deploy(site, cat, web_2)
    web_4 = site.new_host("web-4")
    assert "web-1, web-2 disagree" in admin_steps.deploy(site, cat, web_4).stdout
    for host in (web_1, web_2):
        assert [host.machine.response_to(each.key) for each in (ann, bob)] == ["admin", "revoked"]
    assert not web_4.is_running


def test_colleague_who_met_the_thiefs_side_first_cannot_deploy_the_stolen_key_back(site: Site) -> None:
    ann, bob, cat = site.laptops
    web_1, _, web_3 = site.hosts
    cut_off(site, bob, cat, web_3.machine)
    site.run(ann, "operators", "revoke", "bob@laptop", "--stolen", "--yes").json()
    site.run(bob, "operators", "revoke", site.key_of(ann).fingerprint, "--yes").json()
    site.run(cat, "nodes").json()

    cut_off(site, bob, web_3.machine)
    for key in (bob, ann):
        site.run(
            cat, "operators", "revoke", site.key_of(key).fingerprint, "--stolen", "--yes", web_1.machine.via
        )
    admin_steps.deploy(site, cat, web_1)
    assert web_1.machine.response_to(bob.key) == "revoked"


def test_since_keeps_what_is_older_than_the_theft_and_nothing_backdated(site: Site) -> None:
    ann, bob, cat = site.laptops
    site.world.run_for(5)
    thief = site.new_machine("thief", site.copy_folder(ann.home.root))
    site.thefts.append(Theft(thief, site.key_of(ann), known_since_s=time.time()))
    thief_steps.backdate_grant(site)
    thief_steps.backdate_admission(site)
    check(site)
    assert site.thefts[0].moles[0].node_id in site.hosts[0].machine.live_nodes()

    admin_steps.lock_out(site)
    check(site)
    rules.admin_is_in_control(site, bob)
    rules.admin_is_in_control(site, cat)


def test_since_removes_what_the_thief_added_even_if_the_thiefs_host_is_the_connected_one(site: Site) -> None:
    ann, bob, _ = site.laptops
    site.world.run_for(5)
    thief = site.new_machine("thief", site.copy_folder(ann.home.root))
    theft = Theft(thief, site.key_of(ann), known_since_s=time.time())
    site.thefts.append(theft)
    thief_steps.backdate_grant(site)
    thief_steps.backdate_admission(site)
    check(site)

    (mole,) = theft.moles
    since = f"--since={math.ceil(time.time() - theft.known_since_s)}s"
    admin_steps.revoke_key(site, bob, theft.key, "--stolen", since, mole.via).json()
    assert mole.node_id not in site.hosts[0].machine.live_nodes()
    (accomplice,) = theft.accomplices
    assert site.hosts[0].machine.response_to(accomplice.identity) == "revoked"


def test_since_that_would_keep_no_host_names_the_way_out(site: Site) -> None:
    ann, bob, _ = site.laptops
    revoke = ("operators", "revoke", site.key_of(ann).fingerprint, "--stolen", "--yes")
    refused = site.run(bob, *revoke, "--since=1d")
    assert refused.status == 1 and "omit --since" in refused.stderr


def test_read_only_host_of_the_other_side_returns_to_root_on_the_admins_side(site: Site) -> None:
    ann, bob, _ = site.laptops
    web_3 = site.hosts[2]
    cut_off(site, bob, web_3.machine)
    site.run(bob, "operators", "revoke", site.key_of(ann).fingerprint, "--yes").json()
    admin_steps.deploy(site, bob, web_3, "--read-only").json()
    site.run(ann, "operators", "revoke", "bob@laptop", "--yes").json()
    accident_steps.heal(site)
    admin_steps.deploy(site, ann, web_3, "--no-read-only").json()
    assert [web_3.machine.response_to(each.key) for each in (ann, bob)] == ["admin", "revoked"]


def test_host_restored_between_two_sides_obeys_nobody_until_it_is_deployed(site: Site) -> None:
    ann, bob, _ = site.laptops
    _, web_2, web_3 = site.hosts
    web_2.snapshot = site.copy_folder(web_2.system.root), Disk()
    cut_off(site, bob, web_3.machine)
    site.run(ann, "operators", "revoke", "bob@laptop", "--stolen", "--yes").json()
    site.run(bob, "operators", "revoke", site.key_of(ann).fingerprint, "--yes").json()
    accident_steps.heal(site)
    accident_steps.restore_snapshot(site)
    check(site)
    assert {web_2.machine.response_to(each.key) for each in site.laptops} == {"unverified"}
    assert "run `qd deploy` for web-2" in site.run(ann, "nodes", web_2.machine.via).stderr

    for host in (web_2, web_3):
        admin_steps.deploy(site, ann, host).json()
        assert [host.machine.response_to(each.key) for each in (ann, bob)] == ["admin", "revoked"]
    rules.admin_is_in_control(site, ann)


def test_rebuilt_mesh_refuses_the_saved_grant_of_a_revoked_colleague(site: Site) -> None:
    ann, bob, cat = site.laptops
    admin_steps.revoke_key(site, cat, site.key_of(bob)).json()
    site.run(ann, "nodes").json()
    for host in site.hosts:
        host.system.power_off()
    rebuilt = site.new_host("web-1", like=site.hosts[0].machine)
    admin_steps.deploy(site, ann, rebuilt).json()

    async def offer_saved_records() -> None:
        # The rebuild has replaced bob's mesh key, so he is given the new one.
        mesh_keys = KeyFile(ann.home.mesh_key_file(MESH), MESH).read(wall_ms()).ring.secrets()
        link = await dial_with_mesh_keys(rebuilt.machine.addr, MESH, mesh_keys, 3)
        await link.call(ACCESS, AccessRequest([], to_wire_records(bob.stored_access().records)))

    site.world.loop.run_until_complete(offer_saved_records())
    assert rebuilt.machine.response_to(bob.key) == "revoked"


def test_lost_access_file_returns_whole_without_another_host(site: Site) -> None:
    ann, bob, _ = site.laptops
    admin_steps.revoke_key(site, bob, site.key_of(ann)).json()
    check(site)
    before = site.hosts[0].machine.stored_access()
    for host in site.hosts[1:]:
        host.system.power_off()
    accident_steps.lose_access_file(site)
    after = site.hosts[0].machine.stored_access()
    assert (after.records, after.inherited) == (before.records, [])
