"""Tests that one cause is one message: rows of a mesh go in, notifications come out."""

from typing import Any

import msgspec
import pytest

from agent.alerts.records.alert_record import Alert
from agent.alerts.silence.alert_silence import alert_locator
from agent.chain.admin.admin_state import Acked, AdminState, Desired, Ended, Silence
from discovery.identity import id_text
from tests.agent.alerts.one_sender import NO_ROUTE, Mesh, rule

HOST = rule("host down", "fleet state:dead")
DAEMONS = rule("daemon down", "daemons !state:running")
NAMES = [f"d{n:02}" for n in range(20)]


@pytest.mark.parametrize(
    "spec",
    [
        HOST,
        DAEMONS,
        HOST + DAEMONS,
        DAEMONS + HOST,
        DAEMONS + rule("host down", "fleet state:dead", **{"for": "10s"}),
        HOST + rule("not alive", "fleet !state:alive") + DAEMONS + rule("d03", "daemons d03 !state:running"),
    ],
)
def test_host_that_dies_with_its_daemons_is_one_message_with_their_names(spec: str) -> None:
    mesh = Mesh(spec)
    mesh.run_daemons(2, *NAMES)
    assert mesh.messages() == []
    mesh.lose_daemons(2)
    mesh.change("dead", 2)
    ((_, state, text),) = mesh.messages()
    assert state == "firing" and text.startswith("n2 is dead") and text.endswith(", ".join(NAMES))
    mesh.run_daemons(2, *NAMES, state="starting")
    mesh.change("alive", 2)
    mesh.run(3)
    mesh.run_daemons(2, *NAMES)
    ((_, state, text),) = mesh.messages()
    assert state == "over" and text.startswith("n2 is back after ")


@pytest.mark.parametrize("trouble", ["busy", "crash"])
def test_host_that_was_in_trouble_before_it_died_is_back_in_one_message(trouble: str) -> None:
    spec = (
        HOST + rule("degraded", "fleet state:degraded") + DAEMONS + rule("other", "fleet state:degraded", "b")
    )
    mesh = Mesh(spec)
    if trouble == "busy":
        mesh.reasons[2] = "cpu over 95 %"
        mesh.change("degraded", 2)
    else:
        mesh.crash(2, "web")
    assert [state for _, state, _ in mesh.messages()] == ["firing"] * 2
    mesh.lose_daemons(2)
    mesh.change("dead", 2)
    ((_, _, text),) = mesh.messages()
    assert text.startswith("n2 is dead")
    mesh.reasons.clear()
    mesh.run_daemons(2, "web")
    mesh.change("alive", 2)
    found = sorted(mesh.messages())
    assert [(to[-1], state) for to, state, _ in found] == [("a", "over"), ("b", "over")]
    assert found[0][2].startswith("n2 is back after ")


def test_host_that_was_shut_down_alerts_as_soon_as_it_is_missed() -> None:
    mesh = Mesh(HOST)
    mesh.planned = {id_text(2)}
    mesh.change("leaving", 2)
    assert mesh.messages() == []
    mesh.planned, mesh.evidence = set(), "left"
    mesh.change("dead", 2)
    assert [state for _, state, _ in mesh.messages()] == ["firing"]


@pytest.mark.parametrize("spec", [HOST + DAEMONS, DAEMONS])
def test_host_that_is_missed_after_maintenance_is_one_message(spec: str) -> None:
    mesh = Mesh(spec)
    mesh.planned = {id_text(2)}
    mesh.run_daemons(2, *NAMES, state="failed")
    mesh.change("draining", 2)
    assert mesh.messages() == [] and mesh.known_alerts.all_firing()
    mesh.daemons.clear()
    mesh.change("leaving", 2)
    assert mesh.messages() == []
    mesh.planned, mesh.evidence = set(), "left"
    mesh.change("dead", 2)
    assert [text[:10] for _, _, text in mesh.messages()] == ["n2 is dead"]
    mesh.run_daemons(2, *NAMES)
    mesh.change("alive", 2)
    assert [state for _, state, _ in mesh.messages()] == ["over"]


def test_each_receiver_hears_of_a_dead_host_once() -> None:
    spec = HOST + rule("daemon down", "daemons !state:running", to="b") + rule("also", "fleet state:dead")
    mesh = Mesh(spec)
    mesh.run_daemons(2, *NAMES)
    mesh.lose_daemons(2)
    mesh.change("dead", 2)
    assert sorted(to[-1] for to, _, _ in mesh.messages()) == ["a", "b"]


def test_first_start_is_no_failure_until_it_fails_or_takes_too_long() -> None:
    mesh = Mesh(DAEMONS)
    mesh.start_timeouts_s["slow"] = 10.0
    for state in ("stopped", "starting"):
        mesh.run_daemons(2, *NAMES, state=state)
        assert mesh.messages() == []
    mesh.run_daemons(2, "d00", state="backing_off")
    assert [text for _, _, text in mesh.messages()] == ["d00 on n2 has crashed"]
    mesh.run_daemons(2, "d00")
    ((_, state, text),) = mesh.messages()
    assert (state, text[:20]) == ("over", "d00 on n2 runs again")
    mesh.run_daemons(3, "slow", state="starting")
    assert [text for _, _, text in mesh.messages()] == ["slow on n3 is starting"]


def test_crashing_daemon_is_one_message_whatever_shows_it() -> None:
    spec = rule("any failure", "failures") + rule("not alive", "fleet !state:alive") + DAEMONS
    mesh = Mesh(spec)
    mesh.crash(2, "web")
    ((_, state, text),) = mesh.messages()
    assert state == "firing" and "web" in text
    assert len(mesh.known_alerts.all_firing()) == 3


def test_host_or_daemon_that_fails_again_at_once_is_a_new_message() -> None:
    mesh = Mesh(rule("any failure", "failures") + HOST + DAEMONS)
    for _ in range(2):
        mesh.run_daemons(3, "web", state="backing_off")
        mesh.change("dead", 2)
        assert sorted(state for _, state, _ in mesh.messages()) == ["firing", "firing"]
        mesh.run_daemons(3, "web")
        mesh.change("alive", 2)
        assert sorted(state for _, state, _ in mesh.messages(3)) == ["over", "over"]
    mesh.crash(3, "web")  # is listed as a failure after the end, too
    mesh.failures[0]["at_ms"] -= 8_000
    mesh.run_daemons(3, "web")
    assert mesh.messages() == []


@pytest.mark.parametrize("more", ["", HOST, DAEMONS])
def test_degraded_host_that_dies_is_a_new_message(more: str) -> None:
    mesh = Mesh(more + rule("not alive", "fleet !state:alive"))
    mesh.change("degraded", 2)
    assert [text for _, _, text in mesh.messages()] == ["n2 is degraded"]
    mesh.change("dead", 2)
    assert [text for _, _, text in mesh.messages()] == ["n2 is dead: no answer"]
    mesh.change("alive", 2)
    assert {(state, text[:17]) for _, state, text in mesh.messages()} == {("over", "n2 is back after ")}


def test_node_without_a_network_reports_only_itself() -> None:
    mesh = Mesh(HOST + DAEMONS, size=5)
    for node in range(2, 6):
        mesh.run_daemons(node, "web")
    mesh.messages()
    mesh.answers = False
    for node in range(2, 6):  # one verdict after the other
        mesh.lose_daemons(node)
        mesh.change("dead", node)
        mesh.run(1)
    ((_, state, text),) = mesh.messages()
    assert state == "firing" and text.startswith("n1 sees only 1 of 5 nodes")
    assert text.endswith("no answer from n2, n3, n4, n5")
    mesh.answers = True
    for node in range(2, 6):
        mesh.run_daemons(node, "web")
        mesh.change("alive", node)
        mesh.run(1)
    ((_, state, text),) = mesh.messages()
    assert state == "over" and text.startswith("n1 has reconnected to its mesh after ")


@pytest.mark.parametrize("sent_by_others", [True, False])
def test_end_that_others_are_sending_is_not_sent_again_by_a_node_that_was_cut_off(
    sent_by_others: bool,
) -> None:
    mesh = Mesh(HOST, size=5)
    mesh.answers = False
    mesh.change("dead", 2, 3, 4, 5)
    assert [text[:12] for _, _, text in mesh.messages()] == ["n1 sees only"]
    mesh.answers = True
    about: Any = {"name": "host down", "row": id_text(2), "subject": "n2", "node": "n2", "cause": "dead"}
    dead = Alert(
        id="theirs", node_id=id_text(2), began_ms=1, told_ms=1, notified={"a": 1}, by="n3", owed=True, **about
    )
    mesh.known_alerts.put(dead)  # the others have sent this
    mesh.change("alive", 2)
    assert mesh.messages() == []
    mesh.change("alive", 3, 4, 5)
    mesh.run(3)
    if sent_by_others:
        mesh.known_alerts.put(msgspec.structs.replace(dead, over_ms=2, told_over_ms=3, by="n3"))
    ends = [text.partition(" after ")[0] for _, _, text in mesh.messages()]
    assert sorted(ends) == ["n1 has reconnected to its mesh", "n2 is back"][: 2 - sent_by_others]


@pytest.mark.parametrize("size", [2, 5])
def test_node_alone_that_reaches_nobody_drops_what_it_had_to_say_of_others(size: int) -> None:
    mesh = Mesh(HOST, size)
    mesh.answers, mesh.failing = False, {"a": NO_ROUTE}
    others = range(2, size + 1)
    mesh.change("dead", *others)
    mesh.run(6)
    mesh.answers, mesh.failing = True, {}
    mesh.change("alive", *others)
    assert mesh.messages() == []
    assert mesh.known_alerts.all_firing() == []


def mute(mesh: Mesh, alert: Alert, how: str) -> None:
    """Acks or silences one alert, as an operator does."""
    if how == "ack":
        state = AdminState(acks={alert.id: Acked("ops1", 0)})
    else:
        locator = alert_locator(alert.id, alert.name, alert.subject)
        state = AdminState(silences={locator: Silence(locator, 2**53, "ops1", 0)})
    mesh.tracker.set_admin_state(state)


@pytest.mark.parametrize("how", ["ack", "silence"])
def test_muted_death_of_a_host_does_not_mute_the_crash_of_its_daemon(how: str) -> None:
    mesh = Mesh(DAEMONS)
    mesh.run_daemons(2, "api")
    assert mesh.messages() == []
    mesh.lose_daemons(2)
    mesh.change("dead", 2)
    assert len(mesh.messages()) == 1
    (alert,) = mesh.known_alerts.all_firing()
    mute(mesh, alert, how)
    mesh.messages()
    mesh.run_daemons(2, "api", state="starting")
    mesh.change("alive", 2)
    mesh.run(2)
    mesh.run_daemons(2, "api", state="crash_looping")
    assert [text for _, state, text in mesh.messages() if state == "firing"] == [
        "api on n2 is in a crash loop"
    ]


@pytest.mark.parametrize("how", ["ack", "silence"])
def test_silenced_death_of_a_host_is_not_told_again_by_its_daemons(how: str) -> None:
    mesh = Mesh(HOST + DAEMONS)
    mesh.run_daemons(2, "api")
    assert mesh.messages() == []
    mesh.change("dead", 2)
    assert len(mesh.messages()) == 1
    (alert,) = mesh.known_alerts.all_firing()
    mute(mesh, alert, how)
    mesh.lose_daemons(2)  # the others find out later what ran there
    assert mesh.messages() == []
    assert len(mesh.known_alerts.all_firing()) == 2


@pytest.mark.parametrize("how", ["ack", "silence"])
def test_muted_trouble_of_a_host_does_not_mute_its_death(how: str) -> None:
    mesh = Mesh(rule("not alive", "fleet !state:alive"))
    mesh.change("degraded", 2)
    assert len(mesh.messages()) == 1
    (alert,) = mesh.known_alerts.all_firing()
    mute(mesh, alert, how)
    assert mesh.messages() == []
    mesh.change("dead", 2)
    printed = [text for _, state, text in mesh.messages() if state == "firing"]
    assert printed == ["n2 is dead: no answer"]
    (new,) = [each for each in mesh.known_alerts.all_firing() if each.id != alert.id]
    assert not new.quiet
    mute(mesh, new, "silence")
    mesh.change("dead", 2)
    assert mesh.messages() == []
    mesh.change("alive", 2)
    assert [state for _, state, _ in mesh.messages()] == ["over"], "the silence ends with its alert"


def test_turn_of_a_host_in_a_job_mutes_its_checks_but_not_its_daemons() -> None:
    mesh = Mesh(rule("shop down", "checks state:down") + DAEMONS)
    mesh.turns = {id_text(2)}
    hosts = [{"node": "n2", "node_id": id_text(2), "absent": False}]
    mesh.checks = [
        {"name": "shop", "mesh": "alpha", "kind": "tcp", "target": "", "state": "down", "hosts": hosts}
    ]
    mesh.crash(2, "api")
    assert [message.title for _, message in mesh.notifications(60)] == ["daemon down: api on n2"]
    mesh.turns = set()
    assert [message.title.partition(":")[0] for _, message in mesh.notifications(60)] == ["shop down"]


@pytest.mark.parametrize("is_forgotten", [True, False])
def test_host_without_a_row_resolves_after_a_minute_or_once_it_is_forgotten(is_forgotten: bool) -> None:
    mesh = Mesh(HOST)
    mesh.change("dead", 2)
    assert len(mesh.titles()) == 1
    del mesh.states[2]
    mesh.tracker.put_fleet([], [id_text(2)], set(), mesh.now)
    if is_forgotten:
        mesh.tracker.set_admin_state(AdminState(nodes={id_text(2): Desired(ended=Ended(0))}))
    else:
        assert mesh.titles(58) == []
    assert mesh.titles(3) == ["a: over: host down: n2, removed"]


def test_dead_host_whose_row_was_missing_briefly_keeps_its_alert() -> None:
    mesh = Mesh(HOST)
    mesh.change("dead", 2)
    assert len(mesh.titles()) == 1
    mesh.tracker.put_fleet([], [id_text(2)], set(), mesh.now)
    mesh.change("dead", 2)
    assert mesh.titles(70) == []


def test_rule_that_moves_to_another_view_resolves_as_removed() -> None:
    mesh = Mesh(DAEMONS)
    mesh.run_daemons(2, "api", state="failed")
    assert len(mesh.titles()) == 1
    mesh.tracker.set_rules([msgspec.structs.replace(mesh.rules[0], when="fleet state:dead")], mesh.now)
    assert mesh.titles() == ["a: over: daemon down: api on n2, removed"]


def test_unreadable_rule_is_reported_and_the_others_work() -> None:
    mesh = Mesh(HOST)
    unreadable = msgspec.structs.replace(mesh.rules[0], name="new", when='fleet cpu>"')
    assert mesh.tracker.set_rules([unreadable, *mesh.rules], mesh.now).keys() == {"new"}
    mesh.change("dead", 2)
    assert mesh.titles() == ["a: host down: n2"]


def test_failed_daemon_does_not_resolve_while_a_drain_has_stopped_it() -> None:
    mesh = Mesh(DAEMONS)
    mesh.run_daemons(2, "api", state="failed")
    assert len(mesh.titles()) == 1
    mesh.planned = {id_text(2)}
    mesh.run_daemons(2)
    mesh.run(30)
    mesh.planned = set()
    mesh.run_daemons(2, "api", state="failed")
    assert mesh.titles(60) == []


@pytest.mark.parametrize("wrong_while", ["dead", "alive"])
def test_duration_is_not_stated_if_a_wrong_clock_took_either_time(wrong_while: str) -> None:
    mesh = Mesh(HOST)
    for state in ("dead", "alive"):
        mesh.tracker.has_wrong_clock = state == wrong_while
        mesh.change(state, 2)
        [(_, _, text)] = mesh.messages()
    assert text == "n2 is back after a while"
