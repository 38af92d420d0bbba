"""Tests what each receiver gets and when, also if it is down, busy or new."""

import msgspec
import pytest
from msgspec.structs import replace

from agent.alerts.deliver.delivery import Delivery
from agent.alerts.records import holds
from agent.alerts.records.alert_record import Alert
from agent.alerts.records.moment import Now
from agent.alerts.records.send_attempt import SendFailure
from agent.alerts.route.notices import Notice
from agent.alerts.route.receivers import Receiver
from agent.chain.admin.admin_state import Acked, AdminState, Silence
from agent.chain.admin.secrets import Contact
from agent.chain.hlc import Position
from agent.protocol.lists.problem import CUT_OFF, DEAD, MESH_LOST
from tests.agent.alerts.one_sender import NO_ROUTE, Mesh, about, rule

HOST = rule("host down", "fleet state:dead")
BOTH = rule("host down", "fleet state:dead", "ab")
DAEMONS = rule("daemon down", "daemons !state:running")
BROKEN = SendFailure("answered 500", 500)
DOWN, BACK = "a: host down: n2", "a: over: host down: n2"


def after_death(spec: str = HOST, **failing: SendFailure) -> Mesh:
    """Returns a mesh in which the agent of n2 has just ended."""
    mesh = Mesh(spec)
    mesh.evidence, mesh.failing = "exited", failing
    mesh.change("dead", 2)
    return mesh


def silence(mesh: Mesh, seconds: int) -> None:
    hush = Silence("fleet n2", mesh.now.ms + seconds * 1000, "ops1", 0)
    mesh.tracker.set_admin_state(AdminState(silences={hush.locator: hush}))


def test_lasting_alert_is_repeated_until_it_is_acked() -> None:
    mesh = after_death(rule("host down", "fleet state:dead", again="1m"))
    assert mesh.titles(60) == [DOWN]
    assert mesh.titles(1) == [DOWN]
    (alert,) = mesh.known_alerts.all_firing()
    mesh.tracker.set_admin_state(AdminState(acks={alert.id: Acked("ops1", 0)}))
    assert mesh.titles(130) == []
    mesh.change("alive", 2)
    assert mesh.titles() == [BACK]
    assert mesh.known_alerts.unclosed() == []


def test_beginning_and_end_within_a_silence_are_sent_after_it() -> None:
    mesh = after_death()
    for state, title in (("dead", DOWN), ("alive", BACK)):
        silence(mesh, 30)
        mesh.change(state, 2)
        assert mesh.titles() == []
        assert mesh.titles() == [title]


def test_alert_within_a_silence_never_notifies() -> None:
    mesh = after_death()
    silence(mesh, 30)
    mesh.run(5)
    mesh.change("alive", 2)
    assert mesh.titles(60) == [] and mesh.known_alerts.unclosed() == []


@pytest.mark.parametrize("has_sent_it", [True, False])
def test_alert_whose_rule_is_removed_is_ended_by_its_sender_as_removed(has_sent_it: bool) -> None:
    mesh = after_death(HOST + DAEMONS)
    assert mesh.titles() == [DOWN]
    mesh.tracker.former = dict(mesh.tracker.rules) if has_sent_it else {}
    mesh.tracker.set_rules([mesh.tracker.rules["daemon down"]], mesh.now)
    titles = [title for title in mesh.titles(700) if "daemon down" not in title]
    assert titles == [DOWN.replace(": ", ": over: ", 1) + ", removed"] * has_sent_it
    assert [alert.name for alert in mesh.known_alerts.unclosed()] in ([], ["daemon down"])


@pytest.mark.slow
def test_receiver_that_was_down_hears_of_the_last_failure_only() -> None:
    mesh = after_death(a=NO_ROUTE)
    for state in ("dead", "alive") * 3:
        mesh.change(state, 2)
        mesh.run(400)
    mesh.failing.clear()
    (_, _, late), (_, state, _) = mesh.messages(60)
    assert "Delayed notification" in late and state == "over"


def test_person_who_reads_that_an_alert_is_already_resolved_gets_no_resolution(monkeypatch) -> None:
    monkeypatch.setattr(Receiver, "is_for_programs", False)
    mesh = after_death(a=NO_ROUTE)
    mesh.run(30)
    mesh.change("alive", 2)
    mesh.run(30)
    mesh.restart()
    mesh.failing.clear()
    ((_, _, text),) = mesh.messages(60)
    assert text.startswith("Delayed notification, already resolved") and mesh.known_alerts.unclosed() == []


@pytest.mark.parametrize(
    ("replaced_ms", "states", "titles"),
    [
        (-60_000, ["alive"], []),
        (-60_000, ["dead", "alive"], [DOWN, BACK]),
        (30_000, ["dead", "alive"], [BACK]),
    ],
    ids=["over", "still firing", "replaced afterwards"],
)
def test_alert_that_a_cut_off_sender_sent_to_a_replaced_url_does_not_count(
    replaced_ms, states, titles
) -> None:
    mesh = after_death()
    old = Contact("old", "ops", 1, (), "json", True)
    new = replace(old, sha256="new", at_ms=mesh.now.ms + replaced_ms)
    mesh.tracker.set_admin_state(AdminState(contacts={"a": old}))
    assert mesh.titles(60) == [DOWN]

    mesh.tracker.set_admin_state(AdminState(contacts={"a": new}))
    received = []
    for state in states:
        mesh.change(state, 2)
        received += mesh.titles(60)
    assert received == titles and mesh.known_alerts.unclosed() == []


def test_receiver_that_asks_for_a_pause_gets_it_and_then_one_message() -> None:
    mesh = Mesh(DAEMONS)
    mesh.failing["a"] = SendFailure("answered 429", 429, retry_after_s=90)
    mesh.run_daemons(2, *(f"bad{n}" for n in range(5)), state="failed")
    mesh.run(1)
    mesh.failing.clear()
    assert mesh.titles(89) == [] and len(mesh.attempts) == 1
    assert set(mesh.delivery.reasons().values()) == {"a: answered 429"} and len(mesh.delivery.reasons()) == 5
    assert all(alert.told_ms is None for alert in mesh.known_alerts.all_firing())
    ((_, message),) = mesh.notifications(1)
    assert all(f"bad{n}" in message.text for n in range(5))
    mesh.run_daemons(3, "one", "two", state="failed")
    assert len(mesh.titles()) == 2


def test_message_that_some_targets_have_is_delivered_and_goes_later_to_the_others_only() -> None:
    mesh = after_death(a=SendFailure("answered 500", 500, done=("ann",)))
    mesh.run(600)
    assert all(alert.told_ms for alert in mesh.known_alerts.all_firing()) and not mesh.delivery.reasons()
    mesh.failing.clear()
    assert mesh.titles(600) == [DOWN]
    assert 3 < len(mesh.left_out) < 15 and mesh.left_out[0] == () and set(mesh.left_out[1:]) == {("ann",)}


def test_target_that_refuses_for_good_is_not_tried_again() -> None:
    mesh = after_death(a=SendFailure("the mail server answered 550", done=("ann", "bob"), is_final=True))
    mesh.run(600)
    assert len(mesh.attempts) == 1


def test_target_that_missed_a_start_does_not_get_it_after_the_end() -> None:
    mesh = after_death(a=SendFailure("answered 500", 500, done=("ann",)))
    mesh.run(600)
    mesh.change("alive", 2)
    mesh.run(120)
    mesh.failing.clear()
    assert mesh.titles(600) == [BACK]


def test_program_gets_each_alert_that_waited_by_itself() -> None:
    mesh = Mesh('[[alert]]\nname = "down"\nwhen = "daemons !state:running"\nrun = ["page"]\n')
    mesh.failing["run"] = SendFailure("page exited with 1")
    mesh.run_daemons(2, "one", "two", state="failed")
    mesh.run(5)
    mesh.failing.clear()
    assert sorted(each.fields["subject"] for _, each in mesh.notifications()) == ["one", "two"]


def test_broken_receiver_holds_up_no_other_and_keeps_the_sender() -> None:
    mesh = after_death(BOTH, b=NO_ROUTE)
    assert mesh.titles(300) == [DOWN] and mesh.delivery.stuck_rules(mesh.now) == set()
    mesh.change("dead", 3)
    assert mesh.titles(1) == ["a: host down: n3"]
    mesh.change("alive", 2)
    assert mesh.titles(1) == [BACK]
    mesh.failing.clear()
    ((receiver, message),) = mesh.notifications(60)
    assert receiver == "b" and "n2" in message.text and "n3" in message.text


@pytest.mark.parametrize(("failure", "stuck"), [(NO_ROUTE, {"host down"}), (BROKEN, set())])
def test_another_node_tries_if_this_one_reaches_no_receiver(failure: SendFailure, stuck: set[str]) -> None:
    mesh = after_death(BOTH, a=failure, b=failure)
    mesh.run(40)
    assert mesh.delivery.stuck_rules(mesh.now) == stuck


def test_next_sender_sends_only_to_those_that_got_nothing() -> None:
    mesh = after_death(BOTH, b=BROKEN)
    assert mesh.titles() == [DOWN]
    mesh.failing.clear()
    mesh.restart()
    assert mesh.titles() == ["b: host down: n2"]


def test_lasting_alert_is_written_again_before_chains_drop_it() -> None:
    mesh, written = after_death(), []
    mesh.run(1)
    changed = mesh.known_alerts.all_firing()
    for hour in range(60):
        for alert in changed:
            written.append(hour)
            mesh.known_alerts.apply(
                Position(mesh.now.ms, 0, 1, hour), {"alerts": [msgspec.to_builtins(alert)]}
            )
        mesh.now_s += 3600
        changed = mesh.delivery.plan(["host down"], mesh.now).changed
    assert written == [0, 25, 50]


@pytest.mark.parametrize(("restarted", "count"), [(False, 0), (True, 2)])
def test_silent_hosts_are_reported_late_only_if_they_have_restarted(restarted: bool, count: int) -> None:
    mesh = Mesh(HOST)
    mesh.failing["a"] = NO_ROUTE
    mesh.change("dead", 3)
    mesh.run(120)
    mesh.failing.clear()
    mesh.starts[3] = int(restarted)
    mesh.change("alive", 3)
    assert len(mesh.titles(90)) == count and mesh.known_alerts.unclosed() == []


def test_host_without_its_line_is_not_blamed_and_ends_it_only_after_an_answer() -> None:
    mesh = Mesh(HOST)
    mesh.answers = False
    mesh.change("dead", 2)  # a busy host takes minutes for the other verdicts
    assert mesh.titles(150) == ["a: n1 lost contact with n2, n3, n4"]
    mesh.change("dead", 3, 4)
    assert mesh.titles(100) == []
    mesh.restart()
    assert mesh.titles(100) == []
    mesh.answers = True
    mesh.change("alive", 2, 3, 4)
    assert mesh.titles() == ["a: over: n1 lost contact with n2, n3, n4"]


def test_workstation_sends_nothing_about_itself_or_while_it_sees_no_host() -> None:
    mesh = Mesh(HOST + DAEMONS, is_host=False)
    mesh.run_daemons(1, "mine", state="failed")
    mesh.answers = False
    mesh.change("dead", 2, 3, 4)
    assert mesh.titles(100) == []
    mesh.answers = True
    mesh.change("alive", 2, 3, 4)
    assert mesh.titles(100) == [] and mesh.known_alerts.alerts == {}
    mesh.change("dead", 2, 3)
    assert mesh.titles() == [DOWN, "a: host down: n3"]


def test_alert_that_another_covered_is_sent_when_it_outlasts_that_cause() -> None:
    mesh = Mesh(DAEMONS + rule("degraded", "fleet state:degraded", **{"for": "5s"}))
    mesh.crash(2, "web")
    assert len(mesh.titles()) == 1
    assert [alert.name for alert in mesh.known_alerts.all_firing() if alert.told_ms is None] == ["degraded"]
    mesh.run_daemons(2, "web")
    mesh.reasons[2] = "disk over 95 %"
    mesh.change("degraded", 2)
    assert [text for _, state, text in mesh.messages() if state == "firing"] == [
        "n2 is degraded: disk over 95 %"
    ]


def test_what_is_wrong_at_the_first_contact_is_one_message() -> None:
    mesh = Mesh(contacts="a", size=7)
    mesh.change("dead", 2, 3)
    mesh.run(10)
    mesh.change("dead", 4)
    assert mesh.titles(40) == ["a: host down: n2, and 1 more", "a: host down: n4"]


def test_job_that_a_dead_host_has_paused_is_part_of_its_message() -> None:
    mesh = Mesh(contacts="a", size=2)
    mesh.run(5)
    mesh.change("dead", 2)
    job = {"id": "j1", "op": "reboot", "by": "op", "done": 0, "total": 2, "failed": 0, "started_at_ms": 0}
    mesh.jobs = [{**job, "hosts": [], "state": "paused", "no_majority": True, "mesh": "alpha"}]
    ((_, message),) = mesh.notifications(100)
    assert message.title == "host down: n2" and "paused" in message.text
    mesh.change("alive", 2)
    mesh.jobs = []
    assert mesh.titles(60) == [BACK]


@pytest.mark.parametrize(("down_s", "titles"), [(10, ["a: unplanned reboot: n2"]), (60, [DOWN, BACK])])
def test_unplanned_reboot_is_sent_only_if_no_host_down_was(down_s: int, titles: list[str]) -> None:
    mesh = Mesh(contacts="a")
    mesh.run(5)
    mesh.change("dead", 2)
    mesh.run(down_s)
    mesh.change("alive", 2)
    mesh.failures = [
        {"at_ms": mesh.now.ms, "source": "boot", "target": "n2", "reason": "no shutdown", **about(2)}
    ]
    assert mesh.titles(200) == titles


def test_receiver_that_has_hung_for_a_minute_is_tried_again_at_once() -> None:
    mesh = after_death(a=NO_ROUTE)
    mesh.run(100)
    mesh.now_s += 30
    (message,) = mesh.delivery.plan(["host down"], mesh.now).messages
    mesh.now_s += 60
    mesh.delivery.failed(message, SendFailure("no response in time", unreached=True), mesh.now)
    mesh.failing.clear()
    assert mesh.titles(1) == [DOWN]


def test_service_that_failed_before_its_host_died_has_an_end_of_its_own() -> None:
    mesh = Mesh(contacts="a")
    mesh.run_daemons(2, "mail", state="failed")
    assert mesh.titles(70) == ["a: service failed: mail on n2"]
    mesh.lose_daemons(2)
    mesh.change("dead", 2)
    assert mesh.titles(70) == [DOWN]
    mesh.run_daemons(2, "mail")
    mesh.change("alive", 2)
    assert sorted(mesh.titles()) == [BACK, "a: over: service failed: mail on n2"]


def test_boot_of_a_node_that_is_out_of_sight_does_not_happen_again() -> None:
    mesh = Mesh(contacts="a")
    mesh.change("dead", 2)
    mesh.run(60)
    mesh.change("alive", 2)
    mesh.fail(2, "boot", "n2")
    assert mesh.titles(60) == [DOWN, BACK]
    mesh.failures.clear()  # it doesn't answer any more
    mesh.states[2] = "leaving"
    mesh.run(40)
    mesh.change("dead", 3)
    assert mesh.titles(10) == []


def boot(mesh: Mesh, node: int) -> None:
    row = {"at_ms": mesh.now.ms, "source": "boot", "reason": "started again", "down_ms": 300_000}
    mesh.failures.append({**row, "first_up": node == 1, **about(node)})
    mesh.starts[node] = mesh.now.ms
    mesh.change("alive", node)


@pytest.mark.parametrize("outlived_s", [1, 60])
def test_power_cut_is_one_message_although_one_host_saw_another_die(outlived_s: int) -> None:
    mesh = Mesh(size=2, contacts="a")
    mesh.failing["a"] = NO_ROUTE  # the router has no UPS
    mesh.change("dead", 2)
    mesh.run(outlived_s)
    mesh.boot_after_outage(300)
    mesh.failing.clear()
    mesh.has_everybody = False
    boot(mesh, 1)
    assert mesh.titles(60) == []
    boot(mesh, 2)
    mesh.has_everybody = True
    ((_, _, text),) = mesh.messages(300)
    assert text.startswith("All hosts were down for about 5 min. n1, n2 started again")


def test_host_that_stays_off_after_a_power_cut_is_reported() -> None:
    mesh = Mesh(size=2, contacts="a")
    mesh.change("dead", 2)
    mesh.boot_after_outage(300)
    assert mesh.titles(170) == [] and mesh.titles(20) == [DOWN]


def test_boot_after_a_power_cut_is_no_news_when_the_first_host_is_away() -> None:
    mesh = Mesh(size=2, contacts="a")
    mesh.has_everybody = False
    boot(mesh, 1)
    mesh.run(60)
    boot(mesh, 2)
    assert mesh.titles(200) == ["a: unplanned reboot: all hosts were down (n1, n2)"]
    del mesh.failures[0]
    assert mesh.titles() == [] and len(mesh.known_alerts.alerts) == 1


def test_no_reminder_of_a_service_comes_while_its_host_is_dead() -> None:
    mesh = Mesh(HOST + rule("daemon down", "daemons state:failed", again="1m"))
    mesh.run_daemons(2, "shop", state="failed")
    (failed,) = mesh.titles()
    mesh.evidence = "exited"
    mesh.change("dead", 2)
    assert mesh.titles(300) == [DOWN]
    mesh.change("alive", 2)
    assert set(mesh.titles(70)) == {BACK, failed}


RECEIVER = Receiver("a", "json://127.0.0.1/a", contact="a")
PARTIAL = replace(BROKEN, done=("ann",))


def at(seconds):
    return Now(seconds, seconds * 1000)


def notice(name, kind="firing", receiver=RECEIVER, **fields):
    alert = Alert(id=name, name="host down", row=name, subject=name, began_ms=1)
    return Notice(replace(alert, **fields), kind, receiver)


@pytest.fixture
def delivery():
    return Mesh(HOST).delivery


@pytest.mark.parametrize(
    ("url", "seconds", "sent"),
    [(RECEIVER.url, 20, "z"), (RECEIVER.url, 21, "zywx"), ("pagerduty://k@k", 21, "z")],
)
def test_busy_receiver_gets_a_digest_with_recoveries_and_old_alerts_first(delivery, url, seconds, sent):
    due = [notice("w"), notice("x"), notice("y", began_ms=0), notice("z", "over")]
    due = [each._replace(receiver=Receiver("a", url)) for each in due]
    [first] = delivery.schedule(due, at(0))
    delivery.accepted(first, at(seconds))
    [second] = delivery.schedule(due, at(seconds))
    assert [each.alert.id for each in second.notices] == list(sent)


def test_program_runs_for_several_alerts_at_once_and_is_no_waiting_contact(delivery):
    program = Receiver("run", program=("page",))
    assert len(delivery.schedule([notice(name, receiver=program) for name in "xy"], at(0))) == 2
    assert delivery.waiting_contacts(at(1)) == {}


def test_two_contacts_with_one_url_are_notified_by_one_message():
    receivers = [RECEIVER, RECEIVER._replace(name="b")]
    delivery = Delivery(Mesh(HOST).tracker, lambda rule: receivers, "n1")
    [message] = delivery.schedule([notice("x", receiver=each, batch_key="shop") for each in receivers], at(0))
    assert [each.receiver for each in message.notices] == [RECEIVER]
    assert delivery.accepted(message, at(1))[0].notified == {"a": 1000, "b": 1000}


@pytest.mark.parametrize(("fired_ms", "is_retry"), [(5000, False), (4999, True), (15_001, True)])
def test_late_or_withdrawn_message_counts_as_a_retry(delivery, fired_ms, is_retry):
    due = [notice("x", began=[0, fired_ms])]
    [message] = delivery.schedule(due, at(9)._replace(ms=10_000))
    assert message.is_retry == is_retry
    delivery.withdrawn(message, at(9))
    assert delivery.schedule(due, at(10))[0].is_retry


def test_success_clears_the_failure_state_of_a_queue_with_a_backlog(delivery):
    [message] = delivery.schedule([notice("x")], at(0))
    delivery.failed(message, SendFailure("too large", 413), at(0))
    assert delivery.is_worth_reporting(message, at(0))
    [message] = delivery.schedule([notice("x")], at(40))
    delivery.accepted(message, at(40))
    [message] = delivery.schedule([notice("y"), notice("z")], at(40))
    assert (len(message.notices), message.is_retry) == (2, False)
    assert delivery.waiting_contacts(at(40)) == {"a": (0, "")}
    delivery.failed(message, BROKEN, at(40))
    assert delivery.is_worth_reporting(message, at(40))
    assert delivery.waiting_contacts(at(45)) == {"a": (5000, "answered 500")}


@pytest.mark.parametrize(
    ("cause", "doubtful", "changed"), [(MESH_LOST, True, [False]), (DEAD, False, []), (CUT_OFF, True, [])]
)
def test_http_error_confirms_only_a_doubtful_loss(delivery, cause, doubtful, changed):
    [message] = delivery.schedule([notice("x", cause=cause, doubtful=doubtful)], at(0))
    assert [alert.doubtful for alert in delivery.failed(message, BROKEN, at(0))] == changed


@pytest.mark.parametrize(
    ("due", "waited_ms"),
    [
        ([notice("x", owed_ms=1000)], 8000),
        ([notice("x", owed_ms=3000), notice("y", owed_ms=5000)], 7000),
        ([notice("x", notified={"a": 1}, worse_ms=6000)._replace(is_worse=True)], 4000),
        ([notice("x", "over", worse_ms=6000, over_ms=7000)], 3000),
        ([notice("x")], 0),
    ],
)
def test_contact_waits_since_its_oldest_notification_became_due(due, waited_ms):
    mesh = Mesh(HOST)
    mesh.tracker.set_admin_state(AdminState(contacts={"a": Contact("a", "ops", 2000, (), "json", False)}))
    mesh.delivery.schedule(due, at(10))
    assert mesh.delivery.waiting_contacts(at(10)) == {"a": (waited_ms, "")}


def test_no_failover_while_a_message_to_a_healthy_receiver_is_in_flight(delivery):
    due = [notice("x"), notice("y", receiver=Receiver("b"))]
    failing, slow = delivery.schedule(due, at(0))
    delivery.failed(failing, NO_ROUTE, at(0))
    assert delivery.stuck_rules(at(30)) == set()
    delivery.accepted(slow, at(30))
    assert delivery.stuck_rules(at(30)) == {"host down"}


@pytest.mark.parametrize(("seconds", "pause_s"), [(5, 5), (100, 50), (1000, 300)])
def test_partial_retry_pauses_for_half_its_age_within_limits(delivery, seconds, pause_s):
    [message] = delivery.schedule([notice("x")], at(0))
    delivery.failed(message, PARTIAL, at(0))
    [retry] = delivery.plan(["host down"], at(seconds)).messages
    delivery.failed(retry, replace(PARTIAL, done=("ann", "bob")), at(seconds))
    assert delivery.plan(["host down"], at(seconds + pause_s - 1)).messages == []
    [retry] = delivery.plan(["host down"], at(seconds + pause_s)).messages
    assert retry.receiver.done == ("ann", "bob")


def test_partial_retries_go_oldest_first_and_survive_news_about_some_of_their_alerts(delivery):
    for seconds, names in enumerate(("xy", "x")):
        [message] = delivery.schedule([notice(name, batch_key="shop") for name in names], at(seconds))
        delivery.failed(message, PARTIAL, at(seconds))
    for count in (2, 1):
        [retry] = delivery.plan(["host down"], at(10)).messages
        assert len(retry.notices) == count
        assert delivery.accepted(retry, at(10)) == []


def test_plan_wakes_for_a_reminder_and_shows_it_as_in_flight():
    mesh = after_death(rule("host down", "fleet state:dead", again="1m"))
    mesh.run(1)
    assert mesh.delivery.next_s == mesh.now_s + 60
    mesh.now_s += 60
    mesh.delivery.plan(["host down"], mesh.now)
    assert list(mesh.delivery.holds.values()) == [holds.IN_FLIGHT]


def test_summary_goes_before_a_firing_alert_and_is_not_limited_to_thirty(delivery):
    summary = [notice(str(number), began_ms=2, over_ms=3)._replace(is_summary=True) for number in range(31)]
    [message] = delivery.schedule([notice("x"), *summary], at(0))
    assert (message.is_summary, len(message.notices)) == (True, 31)


def test_batch_is_never_split_and_has_no_alert_of_another_batch(delivery):
    due = [notice(f"{number:02}", batch_key="blog" if number == 1 else "shop") for number in range(33)]
    [message] = delivery.schedule(due, at(0))
    assert [each.alert.batch_key for each in message.notices] == ["shop"] * 32


def test_partial_retry_survives_a_delivery_to_another_receiver(delivery):
    partial, whole = delivery.schedule([notice("x"), notice("x", receiver=Receiver("b"))], at(0))
    delivery.failed(partial, PARTIAL, at(0))
    delivery.accepted(whole, at(0))
    assert len(delivery.plan(["host down"], at(5)).messages) == 1


def test_partial_retry_is_not_sent_to_a_replaced_url(delivery):
    [message] = delivery.schedule([notice("x", receiver=Receiver("a", "json://127.0.0.1/old"))], at(0))
    delivery.failed(message, PARTIAL, at(0))
    assert delivery.plan(["host down"], at(5)).messages == []


def test_partial_retries_past_thirty_drop_the_oldest(delivery):
    for number in range(31):
        [message] = delivery.schedule([notice(str(number))], at(number))
        delivery.failed(message, PARTIAL, at(number))
    [retry] = delivery.plan(["host down"], at(60)).messages
    assert retry.notices[0].alert.id == "1"


@pytest.mark.parametrize(("status", "count"), [(400, 1), (413, 1), (422, 1), (403, 2)])
def test_retry_is_split_only_if_the_content_may_have_been_rejected(delivery, status, count):
    due = [notice(name, batch_key="shop") for name in "xy"]
    [message] = delivery.schedule(due, at(0))
    delivery.failed(message, SendFailure("rejected", status), at(0))
    [retry] = delivery.schedule(due, at(1))
    assert len(retry.notices) == count


def test_attempt_that_fails_after_its_alert_resolved_keeps_the_resolution_and_pauses():
    mesh = Mesh(HOST)
    due = notice("x", cause=DEAD, doubtful=True)
    [message] = mesh.delivery.schedule([due], at(0))
    mesh.known_alerts.put(replace(due.alert, over_ms=5))
    assert [alert.over_ms for alert in mesh.delivery.failed(message, BROKEN, at(60))] == [5]
    assert mesh.delivery.schedule([due], at(60)) == []
