"""Tests membership, lock-outs and key rotation beside agents of the latest release, and beside agents that are too old."""

import json
import sys
from pathlib import Path

import pytest

from discovery.versions import OLDEST_PEER_LEVEL
from tests.fleet import preloaded
from tests.fleet.harness import Agent
from tests.fleet.machines import (
    PATIENT,
    Machine,
    Site,
    address,
    fingerprint,
    lock_out,
    members,
    role_at,
    wait_for_host_cards,
    wait_for_members,
    wait_for_role,
)
from tests.fleet.theft import accepted_logins, assert_locked_out, mesh_keys
from tests.stored.releases import argv, environment, released_code
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

TOO_OLD_AGENT = f"""
import runpy
from discovery import versions
versions.LEVEL = {OLDEST_PEER_LEVEL - 1}
runpy.run_module("agent.cli", run_name="__main__")
"""


@pytest.fixture(scope="module")
def previous_code() -> Path:
    return released_code()


def restart_with(host: Machine, program: list[str], env: dict[str, str]) -> None:
    agent = host.own
    agent.stop()
    agent.argv[: agent.argv.index("--home")] = program
    agent.env = env
    agent.start().wait("node.ready")


def run_previous(host: Machine, code: Path) -> None:
    settings = {name: value for name, value in host.env.items() if name.startswith("QD_")}
    restart_with(host, argv("agent.cli"), environment(code, host.home) | settings)


def run_too_old(host: Machine) -> None:
    restart_with(host, [sys.executable, "-c", TOO_OLD_AGENT], host.env)


def start_too_old(host: Machine, *flags: str) -> None:
    agent = host.agent(host.name, *flags)
    agent.argv[:1] = [sys.executable, "-c", TOO_OLD_AGENT]
    agent.start()


def upgrade(host: Machine) -> None:
    restart_with(host, [sys.executable, "-m", "agent.cli"], host.env)


def doctor(site: Site, via: Machine) -> str:
    return site.desk.qd("doctor", "--via", address(via.own), timeout_s=120).stdout


def deaths(*agents: Agent) -> list[str]:
    return [event["node"] for agent in agents for event in agent.of("node.changed", to="dead")]


def test_member_that_returns_too_old_is_dead_and_named_until_its_upgrade(
    site: Site, previous_code: Path
) -> None:
    """A host of the latest release admits that agent, and reports it as running."""
    current, previous, returning = site.deploy(
        "web-1", "web-2", "web-3", flags=(*PATIENT, "--back-within", "10s")
    )
    run_previous(previous, previous_code)
    run_too_old(returning)

    wait_until(lambda: "web-3" in members(previous.own), "web-2 admits web-3")
    current.own.wait("node.changed", node="web-3", to="dead")
    wait_until(
        lambda: "web-3 runs a version that is too old" in doctor(site, current), "the doctor names web-3"
    )
    assert members(current.own) == {"web-1", "web-2"}

    upgrade(returning)
    wait_for_members(current.own, previous.own, returning.own)
    assert "too old" not in doctor(site, current)


def test_new_agent_that_is_too_old_is_named_also_by_a_host_that_it_never_reached(site: Site) -> None:
    seed, other = site.deploy("web-1", "web-2")
    start_too_old(site.enrol("web-3"), "--join", address(seed.own))

    wait_until(
        lambda: "web-3 runs a version that is too old" in doctor(site, other), "the doctor names web-3"
    )
    assert members(seed.own) == members(other.own) == {"web-1", "web-2"}


def test_new_host_that_only_the_previous_release_admits_is_dead_for_this_version(
    site: Site, previous_code: Path
) -> None:
    current, previous = site.deploy("web-1", "web-2")
    run_previous(previous, previous_code)
    start_too_old(site.enrol("web-3"), "--join", address(previous.own), "--back-within", "10s")

    def states() -> dict[str, str]:
        rows = json.loads(site.desk.ok("nodes", "--all", "--json", "--via", address(current.own)))
        return {row["name"]: row["state"] for row in rows}

    wait_until(lambda: states().get("web-3") == "dead", states)


@pytest.mark.parametrize("is_via_previous", [False, True], ids=["via-upgraded", "via-previous"])
def test_changes_of_access_reach_both_versions(
    site: Site, previous_code: Path, is_via_previous: bool
) -> None:
    current, previous = site.deploy("web-1", "web-2")
    run_previous(previous, previous_code)
    hosts = [current.own, previous.own]
    wait_for_members(*hosts)
    via = ("--via", address(previous.own if is_via_previous else current.own))
    colleague = site.new_key("colleague")

    site.desk.grant(colleague, "admin", *via)
    wait_for_role(hosts, colleague, "admin")
    site.desk.ok("operators", "revoke", fingerprint(colleague), "--yes", *via)

    assert [role_at(host, colleague) for host in hosts] == [None, None]


def test_key_rotation_reaches_the_previous_release_until_a_revocation_and_then_waits_for_the_upgrade(
    site: Site, previous_code: Path
) -> None:
    current, previous = site.deploy("web-1", "web-2")
    run_previous(previous, previous_code)
    wait_for_members(current.own, previous.own)
    via = ("--via", address(current.own))
    rotate = ("rotate-key", "--retire", "1s", "--yes", *via)

    def rotate_on_both_hosts() -> set[bytes]:
        before = mesh_keys(current)
        site.desk.ok(*rotate)
        wait_until(lambda: before.isdisjoint(mesh_keys(current) | mesh_keys(previous)), "the old key retires")
        assert mesh_keys(previous) == mesh_keys(current)
        return mesh_keys(current)

    keys = rotate_on_both_hosts()

    colleague = site.new_key("colleague")
    site.desk.grant(colleague, "admin", *via)
    wait_for_role([previous.own], colleague, "admin")
    site.desk.ok("operators", "revoke", fingerprint(colleague), "--yes", *via)
    wait_for_role([current.own, previous.own], colleague, None)
    refused = site.desk.qd(*rotate)
    assert refused.returncode != 0 and "(old_build)" in refused.stderr
    for text in (refused.stderr, doctor(site, current)):
        assert "secrets and contacts, and web-2 runs another version" in text and "qd deploy" in text
    assert mesh_keys(current) == mesh_keys(previous) == keys

    upgrade(previous)
    wait_for_members(current.own, previous.own)
    rotate_on_both_hosts()
    assert deaths(current.own, previous.own) == []


def test_previous_release_that_missed_a_rotation_after_a_revocation_gets_the_key_by_its_upgrade(
    site: Site, previous_code: Path
) -> None:
    current, previous = site.deploy("web-1", "web-2")
    run_previous(previous, previous_code)
    previous.own.stop()
    via = ("--via", address(current.own))
    colleague = site.new_key("colleague")
    site.desk.grant(colleague, "admin", *via)
    site.desk.ok("operators", "revoke", fingerprint(colleague), "--yes", *via)
    old_keys = mesh_keys(previous)
    site.desk.ok("rotate-key", "--yes", *via)

    previous.own.start()
    wait_for_members(current.own, previous.own)
    assert "secrets and contacts, and web-2" in doctor(site, current)
    assert mesh_keys(previous) == old_keys

    upgrade(previous)
    wait_until(lambda: mesh_keys(previous) == mesh_keys(current), "the upgraded host has the new key")


def test_lock_out_in_a_mixed_mesh_expels_the_thief_and_replaces_the_key_after_the_upgrade(
    site: Site, previous_code: Path
) -> None:
    current, previous, stolen = site.deploy("web-1", "web-2", "web-3")
    run_previous(previous, previous_code)
    wait_for_members(current.own, previous.own, stolen.own)
    wait_for_host_cards(previous.own)
    remaining = [current.own, previous.own]
    keys = mesh_keys(stolen)

    report = lock_out(site.desk, "forget", "web-3", status=1)

    (problem,) = report["problems"]
    assert "web-2 runs another version" in problem and "qd deploy" in problem
    assert report["hosts"] == [] and mesh_keys(current) == mesh_keys(previous) == keys
    wait_for_members(*remaining)
    assert [accepted_logins(stolen, host) for host in remaining] == [set(), set()]

    words = ("forget", "web-3", "--stolen", "--yes", "--via", address(current.own))
    env = environment(previous_code, site.desk.home)
    by_previous_qd = preloaded.run(argv("tui.cli", *words), env, 180)
    assert by_previous_qd.returncode != 0 and "web-1 runs another version" in by_previous_qd.stderr
    assert mesh_keys(current) == mesh_keys(previous) == keys

    upgrade(previous)
    wait_for_members(*remaining)
    assert lock_out(site.desk, "forget", "web-3")["hosts"] == ["web-1", "web-2"]
    assert_locked_out([stolen], remaining)
    assert set(deaths(*remaining)) <= {"web-3"}


@pytest.mark.parametrize("entry", ["web-1", "web-2"], ids=["via-upgraded", "via-previous"])
def test_lock_out_of_a_key_expels_its_host_from_both_versions(
    site: Site, previous_code: Path, entry: str
) -> None:
    current, previous, exposed = site.deploy("web-1", "web-2", "web-3")
    run_previous(previous, previous_code)
    wait_for_members(current.own, previous.own, exposed.own)
    wait_for_host_cards(previous.own)

    report = lock_out(site.desk, "operators", "revoke", fingerprint(exposed.key), "--via", entry, status=1)

    assert report["left_out"] == ["web-3"]
    wait_for_members(current.own, previous.own)
    assert [accepted_logins(exposed, host.own) for host in (current, previous)] == [set(), set()]


def test_lock_out_in_a_mesh_of_the_previous_release_expels_the_thief_and_admits_no_copy(
    site: Site, previous_code: Path
) -> None:
    *staying, stolen = site.deploy("web-1", "web-2", "web-3")
    for host in (*staying, stolen):
        run_previous(host, previous_code)
    remaining = [host.own for host in staying]
    wait_for_members(*remaining, stolen.own)
    wait_for_host_cards(remaining[0])

    report = lock_out(site.desk, "forget", "web-3", "--via", "web-1", status=1)

    assert "web-1, web-2 run another version" in report["problems"][0]
    wait_for_members(*remaining)
    # The mesh key is still valid.
    joins = [word for host in remaining for word in ("--join", address(host))]
    second = stolen.agent("second", *PATIENT, *joins)
    second.argv[:1] = argv("agent.cli")
    second.env = stolen.own.env
    second.start().wait("node.ready")
    wait_until(lambda: "second" in site.desk.ok("admit", "--via", address(remaining[0])), "it has called")
    assert [members(host) for host in remaining] == [{"web-1", "web-2"}] * 2
    assert [accepted_logins(stolen, host) for host in remaining] == [set(), set()]
