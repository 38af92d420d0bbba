"""Tests `qd forget HOST --stolen`, with the stolen machine online, offline or frozen."""

import signal

import pytest

from agent.system.home import make_identity
from agent.system.home.own_keys import public_file
from tests.fleet import preloaded
from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import BIN
from tests.fleet.machines import (
    IMPATIENT,
    MESH,
    PATIENT,
    Site,
    address,
    fingerprint,
    lock_out,
    members,
    restart,
    role_at,
    wait_for_host_cards,
    wait_for_members,
    wait_for_role,
)
from tests.fleet.terminal import Terminal
from tests.fleet.theft import accepted_logins, assert_locked_out, assert_new_secret_stays_with, mesh_keys
from tests.waiting import wait_until
from tui.client.dial.stored_access import stored_summary
from tui.ops.mesh_keys import replace_possibly_stolen_key

pytestmark = pytest.mark.fleet


def test_online_host_and_nodes_from_its_copy_get_no_login_key_or_secret(site: Site) -> None:
    desk = site.desk
    web_1, web_2, stolen = site.deploy("web-1", "web-2", "web-3")
    remaining = [web_1.own, web_2.own]
    desk.grant(stolen.key, "admin")
    desk.set_secret("old", "known-to-the-thief")
    wait_until(lambda: stolen.has_secret("known-to-the-thief"), "the stolen host has the secret")
    wait_for_role(remaining, stolen.key, "admin")
    copy = site.copy(stolen)
    own_token = copy.qd_json("invite", "--via", address(web_1.own))["token"]
    desks_token = desk.qd_json("invite", "--via", "web-2")["token"]
    extras = [
        copy.start_node("extra-console", *PATIENT, peers=remaining, kind="console"),
        copy.start_node("extra-laptop", "--workstation", *PATIENT, peers=remaining),
        copy.start_node("extra-host", *PATIENT, peers=remaining),
    ]
    wait_for_members(*remaining, stolen.own, *extras)
    assert accepted_logins(copy, web_1.own) == {"op", "member"}

    report = lock_out(desk, "forget", "web-3")

    assert report["hosts"] == ["web-1", "web-2"]
    assert sorted(report["left_out"]) == ["extra-console", "extra-host", "extra-laptop"]
    assert report["revoked"] == [fingerprint(stolen.key)]
    assert report["secrets"] == ["old"]
    assert any("backbone" in step for step in report["next_steps"])
    thieves = [stolen, copy]
    assert_locked_out(thieves, remaining)
    for token in (own_token, desks_token):
        assert copy.qd("join", token).returncode == 1
    assert_new_secret_stays_with(desk, [web_1, web_2], thieves, "after-lock-out")

    desk.ok("rotate-key", "--yes")
    for agent in (*remaining, stolen.own, *extras):
        restart(agent)
    assert_new_secret_stays_with(desk, [web_1, web_2], thieves, "after-restarts")
    assert_locked_out(thieves, remaining)
    assert "web-3" not in desk.ok("nodes", "--all")


@pytest.mark.parametrize("condition", [signal.SIGSTOP, signal.SIGKILL], ids=["frozen", "offline"])
def test_silent_host_stays_out_when_it_returns(site: Site, condition: int) -> None:
    web_1, stolen = site.deploy("web-1", "web-2")
    site.desk.ok("nodes", "--via", "web-2")  # the desk now asks the stolen host first
    stolen.own.signal(condition)

    report = lock_out(site.desk, "forget", "web-2")

    assert report["hosts"] == ["web-1"]
    assert report["revoked"] == [fingerprint(stolen.key)]
    if condition == signal.SIGSTOP:
        stolen.own.signal(signal.SIGCONT)
    else:
        restart(stolen.own)
    wait_until(lambda: stored_summary(stolen.files, MESH).removed, "the stolen host learns of its removal")
    assert_new_secret_stays_with(site.desk, [web_1], [stolen], "new")
    assert_locked_out([stolen], [web_1.own])


@pytest.mark.main_path
@pytest.mark.slow_variants
@pytest.mark.parametrize("flags", [("--kind", "console"), ("--workstation",)], ids=["console", "workstation"])
def test_online_laptop_loses_its_node_and_its_operator_key(site: Site, flags: tuple[str, ...]) -> None:
    (web_1,) = site.deploy("web-1")
    laptop = site.enrol("laptop")
    site.desk.grant(laptop.key, "admin")
    wait_for_members(web_1.own, laptop.start_node("laptop", *flags, *PATIENT, peers=[web_1.own]))

    report = lock_out(site.desk, "forget", "laptop")

    assert report["revoked"] == [fingerprint(laptop.key)]
    assert_locked_out([laptop], [web_1.own])


def test_hosts_that_missed_a_rebuild_adopt_its_mesh_key_and_stay_alive(site: Site) -> None:
    web_1, web_2, _ = site.deploy("web-1", "web-2", "web-3", flags=())
    lock_out(site.desk, "forget", "web-3")
    earlier_keys = mesh_keys(site.desk)

    replace_possibly_stolen_key(site.desk.files, MESH)
    new = site.enrol("new")
    assert earlier_keys.isdisjoint(mesh_keys(new))
    new.start_node(new.name, peers=[web_1.own])
    site.desk.ok("nodes")
    wait_until(lambda: mesh_keys(web_1) == mesh_keys(web_2) == mesh_keys(new), "all have the new key")
    wait_for_members(web_1.own, web_2.own, new.own)
    assert {event["node"] for host in (web_1, web_2) for event in host.own.of("node.evicted")} <= {"web-3"}


def test_stolen_host_is_not_asked_for_the_other_hosts(site: Site) -> None:
    desk = site.desk
    _, stolen = site.deploy("web-1", "web-2")
    desk.ok("nodes", "--via", "web-2")  # the desk now asks the stolen host first
    argv = [str(BIN / "qd"), "-v", *desk.argv("forget", "web-2", "--stolen", "--dry-run")[1:]]
    done = preloaded.run(argv, desk.env, 120)
    assert done.returncode == 0, done.stderr
    assert address(stolen.own) not in done.stderr
    assert "host web-1: logging in" in done.stderr


def test_open_console_of_the_operator_rejoins_by_itself(site: Site) -> None:
    desk = site.desk
    web_1, stolen = site.deploy("web-1", "web-2")
    with Terminal(desk.argv("console"), desk.env) as terminal:
        wait_until(lambda: len(members(web_1.own)) == 3, "the console's node joins")
        expected = members(web_1.own) - {"web-2"}

        report = lock_out(desk, "forget", "web-2")

        assert report["left_out"] == []
        wait_until(lambda: members(web_1.own) == expected, "the console's node joins again")
        assert mesh_keys(stolen).isdisjoint(mesh_keys(web_1))
        terminal.shows("web-1")
        terminal.keys("q")
        terminal.shows("LEFT ")
    wait_until(lambda: not desk.files.running(), "the console's node ends")


def test_only_host_cannot_be_locked_out_and_nothing_changes(site: Site) -> None:
    (web_1,) = site.deploy("web-1")
    before = mesh_keys(web_1)
    done = site.desk.qd("forget", "web-1", "--stolen", "--yes")
    assert done.returncode == 1
    assert "nothing was changed" in done.stderr
    assert mesh_keys(web_1) == before
    assert role_at(web_1.own, web_1.key) == "admin"


def test_offline_host_needs_an_invitation_after_the_theft_of_an_admins_key(site: Site) -> None:
    desk = site.desk
    web_1, stolen, late = site.deploy("web-1", "web-2", "web-3")
    desk.grant(stolen.key, "admin")
    wait_for_role([late.own], stolen.key, "admin")
    late.own.stop()
    wait_for_members(web_1.own, stolen.own)

    report = lock_out(desk, "forget", "web-2")

    assert report["left_out"] == ["web-3"]
    assert any("qd deploy web-3" in step for step in report["next_steps"])
    late.ok("join", desk.qd_json("invite", "--via", "web-1")["token"])
    restart(late.own)
    wait_for_members(web_1.own, late.own)
    assert role_at(late.own, stolen.key) is None
    assert_new_secret_stays_with(desk, [web_1, late], [stolen], "new")
    assert_locked_out([stolen], [web_1.own, late.own])


def test_stolen_host_that_reports_an_admins_key_loses_only_its_own(site: Site) -> None:
    desk = site.desk
    web_1, stolen = site.deploy("web-1", "web-2")
    ann = site.new_key("ann@web-2.example.com")
    desk.grant(ann, "admin")
    desk.grant(stolen.key, "admin")
    own_key = stolen.key.rename(stolen.key.with_name("hidden"))
    public_file(stolen.key).write_text(public_file(ann).read_text())
    restart(stolen.own)
    wait_for_members(web_1.own, stolen.own)

    report = lock_out(desk, "forget", "web-2", status=1)

    assert report["revoked"] == [fingerprint(own_key)]
    assert "has changed its report" in report["problems"][0]
    assert role_at(web_1.own, ann) == "admin"


def test_repeat_after_a_reinstall_does_not_hit_the_new_host(site: Site) -> None:
    web_1, stolen = site.deploy("web-1", "web-2")
    old_id = stolen.entry(stolen.own).id
    lock_out(site.desk, "forget", "web-2")
    reinstalled = site.machine("reinstalled")
    reinstalled.ok("join", site.desk.qd_json("invite")["token"])
    new_host = reinstalled.start_node("web-2", *PATIENT, peers=[web_1.own])
    wait_for_members(web_1.own, new_host)

    done = site.desk.qd("forget", "web-2", "--stolen", "--yes")

    assert done.returncode == 2
    assert f"{old_id} (locked out)" in done.stderr
    assert lock_out(site.desk, "forget", old_id)["hosts"] == ["web-1", "web-2"]


def test_lock_out_sends_no_notification(site: Site) -> None:
    desk = site.desk
    web_1, web_2, stolen = site.deploy("web-1", "web-2", "web-3", flags=IMPATIENT)
    laptop = site.enrol("laptop")
    workstation = laptop.start_node("laptop", "--workstation", *IMPATIENT, peers=[web_1.own])
    wait_for_members(web_1.own, web_2.own, stolen.own, workstation)
    with AlertReceiver() as receiver:
        desk.ok("contacts", "add", "phone", receiver.url, "--no-test")
        spec = site.folder / "spec.toml"
        rule = '[[alert]]\nname = "{}"\nwhen = "{}"\nfor = "{}"\nto = ["phone"]\n'
        spec.write_text(
            rule.format("host down", "fleet state:dead", "5s")
            + rule.format("marker", "fleet cordoned:yes", "20s")
        )
        desk.ok("apply", str(spec), "--yes")
        wait_until(lambda: stolen.has_secret(receiver.url), "the stolen host has the contact")

        report = lock_out(desk, "forget", "web-3")

        assert report["contacts"] == ["phone"]
        # This alert takes longer than a false one would, and shows that notifications still work.
        desk.ok("cordon", "web-1", "--yes")
        receiver.wait("cordoned", timeout_s=120)
        assert [sent["title"] for sent in receiver.received] == ["marker: web-1"]
    assert_locked_out([stolen], [web_1.own, web_2.own])


def test_terminal_shows_the_hosts_and_sends_nothing_without_a_yes(site: Site) -> None:
    desk = site.desk
    web_1, stolen = site.deploy("web-1", "web-2")
    argv = desk.argv("forget", "web-2", "--stolen")
    with Terminal(argv, desk.env) as terminal:
        terminal.shows("revoke root@web-2", "lock out web-2", "keep these members: web-1", "continue?")
        terminal.keys("Enter")
        terminal.shows("nothing was sent", "LEFT 1")
    assert accepted_logins(stolen, web_1.own) == {"member"}

    with Terminal(argv, desk.env) as terminal:
        terminal.shows("continue?")
        # A host that joins after the question wasn't confirmed.
        unconfirmed = site.enrol("web-9")
        wait_for_members(web_1.own, stolen.own, unconfirmed.start_node("web-9", *PATIENT, peers=[web_1.own]))
        terminal.keys("y", "Enter")
        screen = terminal.shows("LEFT ")
    assert "LEFT 0" in screen
    assert "gave a new mesh key to web-1\n" in screen
    assert_locked_out([stolen, unconfirmed], [web_1.own])


def test_plan_shows_a_key_that_the_stolen_host_hides(site: Site) -> None:
    _, stolen = site.deploy("web-1", "web-2")
    hidden_key = stolen.key.with_name("hidden")
    make_identity(hidden_key, "backup-script")
    site.desk.grant(hidden_key, "admin")

    def plan() -> str:
        return site.desk.ok("forget", "web-2", "--stolen", "--dry-run")

    expected = f"keep trusting backup-script ({fingerprint(hidden_key)})"
    wait_until(lambda: expected in plan(), "the plan lists the key")


def test_host_without_secrets_exposes_only_those_that_a_spec_has_given_it(site: Site) -> None:
    desk = site.desk
    (web,) = site.deploy("web-1")
    rented = site.enrol("rented", secrets=False)
    rented.start_node("rented", *PATIENT, peers=[web.own])
    wait_for_members(web.own, rented.own)
    wait_for_host_cards(web.own)
    spec = site.folder / "spec.toml"
    for name in ("db", "earlier", "current"):
        desk.set_secret(name, f"value-of-{name}")
    for name in ("earlier", "current"):
        daemon = (
            f'name = "shop"\ncommand = ["sleep", "600"]\non = "node=rented"\nsecrets = {{ KEY = "{name}" }}'
        )
        spec.write_text(f"[[daemon]]\n{daemon}\n")
        desk.ok("apply", str(spec), "--yes")

    assert lock_out(desk, "forget", "rented")["secrets"] == ["current", "earlier"]
