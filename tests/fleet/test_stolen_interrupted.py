"""Tests that `--stolen` completes, or can be repeated, when the command or a host fails midway."""

import json
import signal

import pytest

from tests.fleet.machines import IMPATIENT, Site, fingerprint, lock_out, restart, role_at, wait_for_members
from tests.fleet.theft import assert_locked_out, assert_new_secret_stays_with, mesh_keys, paused_after

pytestmark = pytest.mark.fleet

STEPS = (
    "grant_operator: done",
    "operator_ed25519: replaced",
    "client_ed25519: replaced",
    "revoke_operator: done",
    "remove: done",
    "rotate_key on",
)
"""The log lines of the steps that change something, in their order."""


def test_command_that_is_killed_after_each_step_can_be_repeated(site: Site) -> None:
    desk = site.desk
    web_1, web_2 = site.deploy("web-1", "web-2")
    hosts = [web_1.own, web_2.own]
    copy = site.copy(desk)
    granted = site.new_key("granted")
    copy.grant(granted, "admin")
    copy.ok("invite")
    words = ("operators", "revoke", "desk")

    for step in STEPS:
        with paused_after(step, desk, *words) as qd:
            qd.kill()
    report = lock_out(desk, *words)

    assert report["hosts"] == ["web-1", "web-2"]
    assert_locked_out([copy], hosts)
    valid = [key["fingerprint"] for key in desk.qd_json("operators") if not key["revoked"]]
    assert valid == [fingerprint(desk.key)]
    assert role_at(web_2.own, granted) is None


@pytest.mark.parametrize("step", ["revoke_operator: done", "remove: done", "rotate_key on"])
def test_responding_agent_that_is_killed_midway_rejoins_and_a_repeat_completes(site: Site, step: str) -> None:
    desk = site.desk
    web_1, web_2, stolen = site.deploy("web-1", "web-2", "web-3")
    with paused_after(step, desk, "forget", "web-3", "--via", "web-1") as qd:
        web_1.own.signal(signal.SIGKILL)
        qd.kill()
    restart(web_1.own)
    web_1.own.wait("node.joined", node="web-2")
    web_2.own.wait("node.joined", node="web-1")

    report = lock_out(desk, "forget", "web-3")

    assert report["hosts"] == ["web-1", "web-2"]
    assert_new_secret_stays_with(desk, [web_1, web_2], [stolen], "new")
    assert_locked_out([stolen], [web_1.own, web_2.own])


@pytest.mark.parametrize("had_admin_key", [True, False])
def test_host_that_fails_midway_is_removed_only_if_the_thief_had_an_admins_key(
    site: Site, had_admin_key: bool
) -> None:
    desk = site.desk
    web_1, failed, stolen = site.deploy("web-1", "web-2", "web-3", flags=IMPATIENT)
    if had_admin_key:
        desk.grant(stolen.key, "admin")
    with paused_after("revoke_operator: done", desk, "forget", "web-3", "--via", "web-1") as qd:
        failed.own.signal(signal.SIGKILL)
        qd.send_signal(signal.SIGCONT)
        output, errors = qd.communicate(timeout=180)

    assert qd.returncode == 0, errors
    report = json.loads(output)
    assert report["hosts"] == ["web-1"]
    assert report["left_out"] == (["web-2"] if had_admin_key else [])
    assert_locked_out([stolen], [web_1.own])

    if had_admin_key:
        failed.ok("join", desk.qd_json("invite")["token"])
    restart(failed.own)
    wait_for_members(web_1.own, failed.own)


def test_rotation_that_waits_for_the_stolen_host_is_overridden(site: Site) -> None:
    desk = site.desk
    web_1, web_2, stolen = site.deploy("web-1", "web-2", "web-3")
    stolen.own.signal(signal.SIGSTOP)
    assert desk.qd("rotate-key", "--via", "web-1", "--timeout", "3s").returncode == 5
    unfinished = mesh_keys(web_1)

    lock_out(desk, "forget", "web-3")

    stolen.own.signal(signal.SIGCONT)
    assert mesh_keys(web_1).isdisjoint(unfinished)
    assert_locked_out([stolen], [web_1.own, web_2.own])
