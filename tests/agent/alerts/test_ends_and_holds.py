"""An end needs evidence, worse is news, and whatever holds a message back has a reason and an end."""

import msgspec
import pytest

from agent.alerts.collect.view_row import WholeList
from agent.alerts.records import holds
from agent.alerts.route.receivers import Receiver
from agent.chain.admin.admin_state import Acked, AdminState, Desired, Ended, Silence
from agent.spec.builtin_alerts import active_rules
from agent.spec.parser import read_spec
from agent.views.registry import VIEWS
from discovery.identity import id_text
from tests.agent.alerts.one_sender import NO_ROUTE, Mesh, about, rule
from tests.agent.alerts.test_check_matches import check, on
from tests.agent.alerts.test_disk_alerts import disk, watched

GIB = 1 << 30
FULL, NO_ROOM = (disk(2, free_bytes=free, size_bytes=100 * GIB) for free in (3 * GIB, GIB // 2))


def unit(state="failed", **more):
    row = {"name": "nginx.service", "kind": "unit", "state": state, "failing": state == "failed"}
    row["age_ms"] = 6000 if state == "running" else 0
    return row | about(2) | more


def lost(subject="systemd", **more):
    return (
        {"subject": subject, "reason": "no answer", "since_ms": 0, "lost": True, "kind": "source"}
        | about(2)
        | more
    )


def only_alert(mesh):
    (alert,) = mesh.known_alerts.all_firing()
    return alert


# --- ends


@pytest.mark.parametrize("after", [[], [unit(failing=False)]], ids=["gone", "ignored"])
def test_unit_that_is_gone_or_ignored_ends_as_removed(after):
    mesh = watched()
    mesh.daemons = [unit()]
    assert len(mesh.titles(70)) == 1
    mesh.daemons = after
    ((_, end),) = mesh.notifications()
    assert end.title == "over: service failed: nginx.service on n2, removed" and end.is_unrecovered


@pytest.mark.parametrize(
    "state",
    [AdminState(removed=[id_text(9)]), AdminState(nodes={id_text(9): Desired(ended=Ended(0, 1))})],
    ids=["removed", "forgotten"],
)
def test_other_senders_alert_about_an_unlisted_host_ends_when_that_is_gone_for_good(state):
    other = watched()
    other.change("dead", 2)
    other.run(300)
    node = id_text(9)
    mesh = watched()
    mesh.known_alerts.put(msgspec.structs.replace(only_alert(other), row=node, node_id=node))
    mesh.run(300)
    assert only_alert(mesh).node_id == node
    mesh.tracker.set_admin_state(state)
    mesh.run(300)
    assert not mesh.known_alerts.all_firing()


def test_container_hidden_by_conversion_to_read_only_does_not_recover():
    mesh = watched()
    mesh.daemons = [unit(name="shop", kind="container")]
    mesh.titles(70)
    mesh.more[2] = {"read_only": True}
    mesh.change("alive", 2)
    mesh.daemons = []
    ((_, end),) = mesh.notifications()
    assert end.is_unrecovered and "the read-only agent can't see it" in end.text
    assert end.title == "over: service failed: shop on n2, unwatched or removed"


@pytest.mark.slow
def test_job_of_a_timer_that_only_begins_again_is_not_cured():
    mesh = watched()
    mesh.daemons = [unit()]
    mesh.titles(70)
    for state in ("starting", "failed", "starting"):
        mesh.daemons = [unit(state)]
        assert mesh.titles(300) == []
    mesh.daemons = [unit("stopped")]
    assert mesh.titles() == ["a: over: service failed: nginx.service on n2"]


def test_container_that_is_made_anew_was_not_removed():
    mesh = watched()
    mesh.daemons = [unit()]
    mesh.titles(70)
    mesh.daemons = []
    mesh.run(2)
    mesh.daemons = [unit("running")]
    assert mesh.titles() == ["a: over: service failed: nginx.service on n2"]


def test_check_that_is_removed_while_its_host_is_dead_ends():
    mesh = watched()
    mesh.checks = [check("down", hosts=on(2))]
    assert len(mesh.titles()) == 1
    mesh.change("dead", 2)
    mesh.checks = [check("down", hosts=on(2, absent=True))]
    assert mesh.titles(60) == ["a: host down: n2"]
    mesh.checks = []
    assert mesh.titles() == ["a: over: check failed: shop, removed"]


def test_daemon_that_runs_on_another_host_now_is_cured():
    mesh = watched()
    mesh.run_daemons(2, "web", state="crash_looping")
    assert len(mesh.titles(70)) == 1
    mesh.run_daemons(2)
    mesh.run_daemons(3, "web")
    ((_, end),) = mesh.notifications()
    assert end.text.startswith("web on n3 runs again") and not end.is_unrecovered


def test_alert_that_a_new_condition_no_longer_matches_is_removed():
    mesh = Mesh(rule("low", "disks free<10G"))
    mesh.disks = [FULL]
    assert len(mesh.titles()) == 1
    mesh.tracker.set_rules(active_rules(read_spec(rule("low", "disks free<1G")).alert), mesh.now)
    assert mesh.titles() == ["a: over: low: /srv on n2, removed"]


def test_last_known_row_neither_begins_nor_ends_an_alert():
    mesh = watched()
    mesh.daemons = [unit()]
    mesh.run(30)
    mesh.daemons = [unit(ago_ms=5000)]
    assert mesh.titles(300) == []
    assert [hold for *_, hold in mesh.tracker.waiting(mesh.now)] == [holds.NOT_READ]
    mesh.daemons = [unit()]
    assert len(mesh.titles(5)) == 1
    mesh.daemons = [unit("running", ago_ms=5000)]
    assert mesh.titles(300) == []


def test_pool_that_can_no_longer_be_read_is_not_cured():
    mesh, pool = watched(), {"kind": "pool", "name": "tank", "state": "failing"} | about(2)
    mesh.hardware = [pool]
    mesh.titles(70)
    view, whole = (
        mesh.tracker.views["hardware"],
        WholeList(VIEWS["hardware"].items([pool | {"state": "unknown"}], 0.0)),
    )
    mesh.tracker.put_rows(view, [], (), mesh.now, whole)
    assert mesh.tracker.due_changes(mesh.tracker.rules, mesh.now) == []


@pytest.mark.parametrize("is_for_programs", [False, True])
def test_end_that_a_silence_has_held_is_not_sent_to_people_while_the_trouble_is_back(
    monkeypatch, is_for_programs
):
    monkeypatch.setattr(Receiver, "is_for_programs", is_for_programs)
    mesh = watched()
    mesh.disks = [FULL]
    mesh.titles(70)
    silence = Silence(locator="fleet n2", by="ops", at_ms=mesh.now.ms, until_ms=mesh.now.ms + 80_000)
    mesh.tracker.set_admin_state(AdminState(silences={"fleet n2": silence}))
    mesh.disks = [disk(2, state="ok")]
    mesh.run(50)
    mesh.disks = [FULL]
    assert mesh.titles(100) == ["a: over: disk full: /srv on n2"] * is_for_programs + [
        "a: disk full: /srv on n2"
    ]
    assert len(mesh.known_alerts.unclosed()) == 1


@pytest.mark.parametrize(("agent_age_s", "is_over"), [(20, False), (100, False), (200, True)])
def test_agent_that_has_just_started_has_not_seen_a_crash_loop_yet(agent_age_s, is_over):
    mesh = watched()
    mesh.daemons = [unit()]
    mesh.titles(70)
    mesh.restart()
    mesh.tracker.put_fleet([mesh._row(node) for node in mesh.states], (), set(), mesh.now)
    between_crashes = unit("running", restarts=40, age_ms=6000, agent_age_ms=agent_age_s * 1000)
    whole = WholeList(VIEWS["daemons"].items([between_crashes], mesh.now_s))
    mesh.tracker.put_rows(mesh.tracker.views["daemons"], [], (), mesh.now, whole)
    assert len(mesh.tracker.due_changes(mesh.tracker.rules, mesh.now)) == is_over


def test_figure_that_is_not_known_ends_nothing():
    mesh = Mesh(rule("hot", "fleet mem>90"))
    mesh.more[2] = {"mem": 0.95}
    assert len(mesh.titles()) == 1
    mesh.more[2] = {}
    assert mesh.titles(600) == []


# --- worse


def test_each_worse_step_is_sent_once_also_after_an_ack_and_by_the_next_sender():
    mesh = watched()
    mesh.disks = [FULL]
    mesh.titles(70)
    first = only_alert(mesh)
    acked = AdminState(acks={first.id: Acked("ops", mesh.now.ms)})
    mesh.tracker.set_admin_state(acked)
    mesh.disks = [NO_ROOM]
    ((_, worse),) = mesh.notifications()
    assert (worse.title, worse.fields["id"], worse.fields["state"]) == (
        "worse: disk full: /srv on n2",
        first.id,
        "firing",
    )
    for row in (FULL, NO_ROOM):
        mesh.disks = [row]
        mesh.restart()
        assert mesh.titles(120) == []


def test_worse_waits_for_the_end_of_a_silence():
    mesh = watched()
    mesh.disks = [FULL]
    mesh.titles(70)
    silence = Silence(locator="fleet n2", by="ops", at_ms=mesh.now.ms, until_ms=mesh.now.ms + 100_000)
    mesh.tracker.set_admin_state(AdminState(silences={"fleet n2": silence}))
    mesh.disks = [NO_ROOM]
    assert mesh.titles(95) == [] and mesh.titles() == ["a: worse: disk full: /srv on n2"]


def test_second_lost_member_of_an_array_is_news():
    mesh, array = watched(), {"kind": "raid", "name": "md0", "state": "failing"} | about(2)
    mesh.hardware = [array | {"faults": ["1 member lost"]}]
    assert len(mesh.titles(70)) == 1
    mesh.hardware = [array | {"faults": ["1 member lost", "2 members lost"], "reason": "sdb and sdc"}]
    ((_, worse),) = mesh.notifications()
    assert worse.title.startswith("worse: ") and "sdb and sdc" in worse.text


def test_alert_without_a_recorded_severity_does_not_count_as_worse():
    mesh = watched()
    mesh.disks = [NO_ROOM]
    mesh.titles(70)
    mesh.known_alerts.put(msgspec.structs.replace(only_alert(mesh), steps=None))
    assert mesh.titles(120) == []


# --- what explains a check


@pytest.mark.parametrize(
    ("more", "rings"),
    [
        ({"answer": "answered", "answer_ms": 20_000}, True),
        ({"answer": "refused", "answer_ms": 170_000}, False),
        ({"answer": "refused", "answer_ms": 180_000}, True),
        ({"up_ms": 90_000}, False),
        ({"up_ms": 30_000}, True),
    ],
)
@pytest.mark.parametrize("dead", [(2,), (2, 3, 4)], ids=["its host is dead", "only survivor"])
def test_lost_host_explains_only_a_check_that_went_silent_with_it(dead, more, rings):
    mesh = watched()
    mesh.change("dead", *dead)
    assert len(mesh.titles(120)) == 1
    mesh.checks = [check("down", hosts=on(2, absent=True) if dead == (2,) else [], **more)]
    assert mesh.titles(15) == ["a: check failed: shop"] * rings


def test_checks_of_one_origin_share_a_message_and_each_keeps_its_end():
    def sites(*down):
        return [
            check("down" if name in down else "up", name, group="shop:443", group_size=4) for name in "wxyz"
        ]

    mesh = watched()
    mesh.checks = sites("w")
    assert mesh.titles(9) == [] and list(mesh.delivery.holds.values()) == [holds.GROUP_WAIT]
    mesh.checks = sites("w", "x", "y")
    assert mesh.titles(10) == ["a: check failed: w, x, y"]
    mesh.checks = sites("x", "y")
    assert mesh.titles() == ["a: over: check failed: w"]
    mesh.checks = sites("y")
    mesh.run(5)
    mesh.checks = sites()
    assert mesh.titles() == ["a: over: check failed: x, y"]


def test_check_is_named_in_the_message_of_the_service_on_its_port_until_that_is_over():
    mesh = watched()
    mesh.checks = [check("down", hosts=on(2), every_ms=1000)]
    mesh.run(4)
    mesh.daemons = [unit(ports=[443], age_ms=5000)]
    ((_, message),) = mesh.notifications(200)
    assert message.title == "service failed: nginx.service on n2" and "Affected checks: shop" in message.text
    mesh.daemons = [unit("running")]
    assert mesh.titles(60) == ["a: over: service failed: nginx.service on n2", "a: check failed: shop"]


@pytest.mark.slow
def test_check_waits_no_longer_than_a_minute_and_the_service_still_rings():
    mesh = watched('[[alert]]\nname = "service failed"\nfor = "5m"')
    mesh.checks, mesh.daemons = [check("down", hosts=on(2))], [unit(ports=[443])]
    assert mesh.titles(66) == ["a: check failed: shop"]
    assert mesh.titles(300) == ["a: service failed: nginx.service on n2"]


def test_check_that_fails_half_of_the_time_gives_few_messages():
    mesh = watched()
    for _ in range(9):
        for state in ("down", "up"):
            mesh.checks = [check(state)]
            mesh.run(10)
    assert len(mesh.titles(1)) == 5 and list(mesh.delivery.holds.values()) == [holds.FLAPPING]
    assert mesh.titles(60) == ["a: over: check failed: shop"]


# --- what is not watched


@pytest.mark.slow
def test_what_one_cause_hides_on_a_host_is_one_message_after_a_quarter_of_an_hour():
    mesh = watched()
    mesh.unwatched = [
        lost(others=["podman"]),
        lost("podman", others=["systemd"]),
        lost("/dev/sda", lost=False),
    ]
    assert mesh.titles(890) == []
    ((_, message),) = mesh.notifications(60)
    assert (
        message.title.startswith("not watched: ") and "systemd" in message.text and "podman" in message.text
    )
    mesh.unwatched = [lost(name, lost=False, state="watched") for name in ("systemd", "podman")]
    ((_, _, end),) = mesh.messages(400)
    assert "is watched again" in end


@pytest.mark.slow
def test_source_that_stays_hidden_rings_soon_after_the_other_is_back():
    mesh = watched()
    mesh.unwatched = [lost(since_ms=1000), lost("podman")]
    assert mesh.titles(930) == ["a: not watched: systemd on n2"]
    mesh.unwatched = [lost(lost=False, state="watched"), lost("podman")]
    assert mesh.titles(50) == ["a: over: not watched: systemd on n2", "a: not watched: podman on n2"]


@pytest.mark.slow
def test_host_that_dies_explains_what_it_could_not_see():
    mesh = watched()
    mesh.unwatched = [lost()]
    mesh.run(600)
    mesh.change("dead", 2)
    mesh.unwatched = []
    assert mesh.titles(900) == ["a: host down: n2"]


def test_failing_contact_is_reported_to_the_others_without_its_error():
    mesh = Mesh(contacts="ab")
    mesh.failing["b"], mesh.checks = NO_ROUTE, [check("down")]
    mesh.titles(100)
    assert mesh.delivery.waiting_contacts(mesh.now) == {"b": (pytest.approx(99_000, abs=2000), "no route")}
    mesh.unwatched = [
        lost("b", kind="contact", node=None, node_id=None, reason="token xyz", since_ms=900_000)
    ]
    ((to, message),) = mesh.notifications()
    assert (to, message.title) == ("a", "not watched: contact b") and "xyz" not in message.text
    mesh.failing.clear()
    assert mesh.titles(60) == ["b: check failed: shop"]


def test_twins_ring_at_once():
    mesh = watched()
    mesh.unwatched = [lost("n2", kind="twins", node=None, node_id=None)]
    assert mesh.titles(3) == ["a: not watched: twins n2"]


def defect(subject, node=2, reason="a reason"):
    return {"subject": subject, "reason": reason, **about(node)}


@pytest.mark.parametrize(
    ("subject", "title", "delay_s"),
    [
        ("data-loss", "data lost: n2", 30),
        ("split", "revocation refused: n2", 30),
        ("revoked-key", "revoked key used: n2", 0),
    ],
)
def test_harm_notifies_once_even_if_its_reason_changes_and_ends_with_its_row(subject, title, delay_s):
    mesh = watched()
    mesh.defects = [defect(subject), defect("journal")]
    assert mesh.titles(delay_s) == []
    assert mesh.titles(3) == [f"a: {title}"]
    mesh.defects = [defect(subject, reason="another reason")]
    assert mesh.titles(600) == []
    mesh.defects = []
    assert mesh.titles(120) == [f"a: over: {title}"]


def test_split_that_several_hosts_report_is_one_alert():
    mesh = watched()
    mesh.defects = [defect("split", node) for node in (1, 2, 3)]
    assert len(mesh.titles(60)) == 1
    mesh.defects = [defect("split", 2)]
    assert mesh.titles(120) == []
    mesh.defects = []
    assert len(mesh.titles(120)) == 1


def test_failed_undo_is_an_event():
    mesh = watched()
    mesh.fail(2, "unconfirmed", "nft -f /etc/old.nft")
    ((_, message),) = mesh.notifications()
    assert message.title == "undo failed: a change on n2" and "nft -f" in message.text
    mesh.failures = []
    assert mesh.titles(400) == []


def test_turn_that_is_overdue_mutes_no_longer():
    mesh = watched()
    mesh.planned = {id_text(2)}
    mesh.run_daemons(2, "web", state="crash_looping")
    assert mesh.titles(200) == []
    mesh.overdue = mesh.planned
    assert mesh.titles(5) == ["a: service failed: web on n2"]
