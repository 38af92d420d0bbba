"""Tests the path from a changed row to a notification: polling, muting, retries and events."""

import asyncio
from itertools import pairwise
from unittest.mock import AsyncMock

import pytest

from agent.alerts.collect.poll_schedule import HEALTHY_EVERY_S
from agent.alerts.records.send_attempt import SendFailure
from agent.chain.admin.admin_state import Acked, Silence
from agent.jobs.job_state import Turns
from agent.protocol.lists.listing import Listing
from agent.spec.builtin_alerts import BUILTIN
from agent.spec.spec_file import AlertSpec, FleetSpec
from discovery.identity import id_text
from discovery.lifecycle import Cause, CauseCode, State
from tests.agent.alerts.fake_cluster import contact
from tests.agent.alerts.one_sender import NO_ROUTE, rule
from tests.agent.alerts.route.test_timetable import route
from tests.agent.alerts.test_check_matches import check, on
from tests.agent.alerts.test_disk_alerts import disk
from tests.agent.alerts.test_ends_and_holds import unit
from tests.agent.alerts.virtual_time import virtual_time
from tests.virtual_clock import freeze
from tests.waiting import async_wait_until

DISK = rule("disk", "disks state:full")
HOST = rule("host", "fleet state:dead", **{"for": "30s"})
FULL = "n1 to a: disk: /srv on n3"
RESOLVED = "n1 to a: over: disk: /srv on n3"


@virtual_time
async def test_alert_fires_and_resolves_once_and_all_hosts_know(cluster):
    hosts = await cluster.start(DISK)
    cluster.rows["disks"] = [disk(3)]
    assert await cluster.titles(60) == [FULL]
    assert [host.alerts.firing() for host in hosts] == [1, 1, 1]
    cluster.rows["disks"] = [disk(3, state="ok")]
    assert await cluster.titles(60) == [RESOLVED]
    assert [host.alerts.known_alerts.unclosed() for host in hosts] == [[], [], []]
    assert [host.events for host in hosts] == [
        ["alert.firing", "alert.told", "alert.over", "alert.told"],
        [],
        [],
    ]


@virtual_time
async def test_dead_host_is_contacted_once_more_and_reported_with_its_daemons(cluster):
    first, _, third = await cluster.start(HOST)
    await third.die()
    assert await cluster.titles(25) == []
    assert not first.swim.greeted
    assert await cluster.titles(4) == []
    assert first.swim.greeted == {"n3"}
    [(_, notification)] = await cluster.notifications(2)
    assert notification.fields["daemons"] == ["api"]


@virtual_time
async def test_host_that_responds_just_before_a_retry_is_not_reported(cluster):
    first, _, third = await cluster.start(HOST)
    cluster.failures["a"] = NO_ROUTE
    await third.die()
    await asyncio.sleep(40)
    cluster.failures.clear()
    first.swim.greet = lambda *_, **__: third.publish(state=State.ALIVE)
    assert await cluster.titles(60) == []
    assert first.alerts.known_alerts.unclosed() == []


@virtual_time
async def test_metric_is_evaluated_without_a_membership_change(cluster):
    _, _, third = await cluster.start(rule("busy", "fleet cpu>90"))
    third.cpu = 0.99
    assert await cluster.titles(11) == ["n1 to a: busy: n3"]
    third.cpu = 0.2
    assert await cluster.titles(11) == ["n1 to a: over: busy: n3"]


@pytest.mark.parametrize("fault", ["silent host", "failed request"])
@virtual_time
async def test_unreadable_list_resolves_nothing_and_is_polled_again(cluster, fault):
    await cluster.start(DISK)
    cluster.rows["disks"] = [disk(3)]
    assert await cluster.titles() == [FULL]
    if fault == "silent host":
        cluster.silent.add("n3")
    else:
        cluster.broken_lists.add("disks")
    cluster.rows["disks"] = []
    assert await cluster.titles(100) == []
    cluster.silent.clear()
    cluster.broken_lists.clear()
    assert await cluster.titles(40) == [f"{RESOLVED}, removed"]


@pytest.mark.parametrize("situation", ["idle", "pending", "silent host", "member changed", "ack"])
@virtual_time
async def test_polling_slows_down_only_while_every_change_would_be_announced(cluster, situation):
    _, _, third = await cluster.start(rule("disk full", BUILTIN["disk full"].when, **{"for": "1h"}))
    if situation == "pending":
        cluster.rows["disks"] = [disk(2)]
    elif situation == "silent host":
        cluster.silent.add("n3")
    await asyncio.sleep(240)
    if situation == "member changed":
        third.publish(version=2)
    elif situation == "ack":
        cluster.administer(acks={"x": Acked("ops", 0)})
    cluster.queries.clear()
    await asyncio.sleep(60)
    assert cluster.queries.count(("n1", "disks")) in ((0,) if situation == "idle" else (5, 6, 7))
    assert cluster.queries.count(("n2", "disks")) <= 3
    assert ("n3", "disks") not in cluster.queries
    await asyncio.sleep(HEALTHY_EVERY_S)
    assert ("n1", "disks") in cluster.queries


@pytest.mark.parametrize("end", ["resumed", "overdue", pytest.param("an hour", marks=pytest.mark.slow)])
@virtual_time
async def test_drain_mutes_a_host_until_it_ends_or_is_overdue(cluster, end):
    _, _, third = await cluster.start(rule("busy", "fleet cpu>90"))
    third.publish(state=State.DRAINING)
    third.cpu = 0.99
    assert await cluster.titles(100) == []
    assert [row["reason"] for row in await third.alert_rows()] == ["muted by planned work on n3"]
    if end == "resumed":
        third.publish(state=State.ALIVE)
        assert await cluster.titles(20) == []
    elif end == "overdue":
        cluster.turns = Turns(unmuted=frozenset({id_text(3)}))
    else:
        assert await cluster.titles(3520) == []
    assert await cluster.titles(20) == ["n1 to a: busy: n3"]


@virtual_time
async def test_failed_notification_is_retried_with_backoff_and_reported_every_five_minutes(cluster):
    first, _, third = await cluster.start(DISK)
    cluster.failures["a"] = SendFailure("answered 500", 500)
    cluster.rows["disks"] = [disk(3)]
    await asyncio.sleep(400)
    pauses = [round(later[1] - earlier[1]) for earlier, later in pairwise(cluster.attempts)]
    assert pauses[:7] == [1, 2, 4, 8, 16, 30, 30]
    assert first.events == ["alert.firing", "alert.failed", "alert.failed"]
    assert len(first.reported_failures) == 2
    assert first.alerts.waiting_contacts() == {"a": (pytest.approx(395_000, abs=6000), "answered 500")}
    assert [row["not_sent"] for row in await third.alert_rows()] == ["a: answered 500"]
    cluster.failures.clear()
    assert await cluster.titles(40) == [FULL]
    assert first.alerts.waiting_contacts() == {}


@virtual_time
async def test_partial_delivery_is_recorded_once_and_is_no_failure(cluster):
    first, _, third = await cluster.start(DISK)
    cluster.failures["a"] = SendFailure("answered 500", 500, done=("ann",))
    cluster.rows["disks"] = [disk(3)]
    await asyncio.sleep(60)
    assert first.events == ["alert.firing", "alert.told"]
    assert third.alerts.known_alerts.all_firing()[0].notified.keys() == {"a"}


@virtual_time
async def test_slow_receiver_gets_no_duplicate_and_the_recovery_afterwards(cluster):
    await cluster.start(DISK)
    cluster.response_s = 50
    cluster.rows["disks"] = [disk(3)]
    await asyncio.sleep(20)
    cluster.rows["disks"] = [disk(3, state="ok")]
    assert await cluster.titles(150) == [FULL, RESOLVED]


@virtual_time
async def test_only_the_reminder_says_still(cluster):
    await cluster.start(rule("disk", "disks state:full", again="1m"))
    cluster.rows["disks"] = [disk(3)]
    assert [each.text.startswith("Still firing after") for _, each in await cluster.notifications(90)] == [
        False,
        True,
    ]


@virtual_time
async def test_rule_that_is_added_and_removed_fires_and_resolves(cluster):
    await cluster.start(HOST)
    cluster.rows["disks"] = [disk(3)]
    cluster.apply(DISK)
    assert await cluster.titles() == [FULL]
    cluster.apply("")
    assert await cluster.titles() == [f"{RESOLVED}, removed"]


@virtual_time
async def test_builtin_alerts_go_only_to_contacts_that_want_them(cluster):
    await cluster.start(a=contact("a", builtin=True), b=contact("b"))
    cluster.rows["disks"] = [disk(3)]
    assert await cluster.titles(80) == ["n1 to a: disk full: /srv on n3"]


@virtual_time
async def test_polling_stops_with_the_last_contact(cluster):
    await cluster.start(a=contact("a", builtin=True))
    cluster.administer(contacts={})
    await asyncio.sleep(1)
    cluster.queries.clear()
    await asyncio.sleep(100)
    assert cluster.queries == []


@virtual_time
async def test_notifier_that_was_frozen_fetches_the_records_of_its_stand_in(cluster):
    first, _, _ = await cluster.start(DISK)
    first.chain.sync = AsyncMock()
    await asyncio.sleep(20)
    first.chain.sync.assert_not_called()
    freeze(20)
    await asyncio.sleep(1)
    assert first.chain.sync.await_count == 2


@virtual_time
async def test_notification_in_flight_is_completed_and_recorded_at_shutdown(cluster):
    first, _, _ = await cluster.start(DISK)
    cluster.response_s = 0.8
    cluster.rows["disks"] = [disk(3)]
    await async_wait_until(lambda: cluster.attempts, step_s=0.1)
    await first.die()
    assert await cluster.titles(60) == [FULL]


@virtual_time
async def test_suggested_command_names_the_mesh_if_there_are_others(cluster, monkeypatch):
    monkeypatch.setattr("agent.alerts.collect.mesh_source.MeshSource.has_others", True)
    await cluster.start(DISK)
    cluster.rows["disks"] = [disk(3)]
    [(_, notification)] = await cluster.notifications()
    assert "--mesh alpha" in notification.text


@virtual_time
async def test_only_the_notifier_lists_a_pending_match(cluster):
    cluster.rows["disks"] = [disk(2)]
    first, second = await cluster.start(rule("disk", "disks state:full", **{"for": "1h"}), size=2)
    [row] = first.alerts.pending()
    assert (row["name"], row["node"], row["subject"]) == ("disk", "n2", "/srv")
    assert row["since_ms"] == pytest.approx(6000, abs=1000)
    assert second.alerts.pending() == []


@virtual_time
async def test_first_notification_to_a_second_receiver_is_no_reminder(cluster):
    [host] = await cluster.start(rule("disk", "disks state:full", "ab"), size=1)
    cluster.rows["disks"] = [disk(1)]
    assert await cluster.routes() == ["n1 to a"]
    host.write_contact("b")
    [(_, notification)] = await cluster.notifications(35)
    assert "Still" not in notification.text
    assert "--mesh" not in notification.text


@virtual_time
async def test_nothing_fires_while_the_election_is_unsettled(cluster, monkeypatch):
    [host] = await cluster.start(DISK, size=1)
    monkeypatch.setattr(type(host.alerts), "is_settled", False)
    cluster.rows["disks"] = [disk(1)]
    assert await cluster.routes(12) == []
    monkeypatch.setattr(type(host.alerts), "is_settled", True)
    assert await cluster.routes(1) == ["n1 to a"]


@virtual_time
async def test_notifier_that_loses_its_role_while_storing_an_alert_does_not_send(cluster):
    [host] = await cluster.start(DISK, size=1)
    plain_commit = host.chain.commit

    async def commit(*args, **options):
        await plain_commit(*args, **options)
        host.life.stopping = True

    host.chain.commit = commit
    cluster.rows["disks"] = [disk(1)]
    assert await cluster.routes() == []
    assert host.events == ["alert.firing"]


@virtual_time
async def test_notification_has_the_severity_of_its_rule(cluster):
    await cluster.start(rule("disk", "disks state:full", severity="warning"))
    cluster.rows["disks"] = [disk(2)]
    [(_, notification)] = await cluster.notifications()
    assert (notification.severity, notification.fields["node"]) == ("warning", "n2")


WINDOW = '[[silence]]\non = "node=n1"\nschedule = "0 0 * * *"\nfor = "1m"\ntimezone = "UTC"\n'
URL = "json://127.0.0.1/n1"


@pytest.mark.parametrize("first_spec", [DISK, DISK + WINDOW], ids=["added later", "from the start"])
@virtual_time
async def test_window_of_the_spec_mutes_until_its_end(cluster, first_spec):
    [host] = await cluster.start(first_spec, size=1)
    if WINDOW not in first_spec:
        cluster.apply(DISK + WINDOW)
    cluster.rows["disks"] = [disk(1)]
    assert await cluster.routes(49) == []
    assert [row["reason"] for row in await host.alert_rows()] == ["its host is in a maintenance window"]
    assert await cluster.routes(2) == ["n1 to a"]


@virtual_time
async def test_escalated_notification_says_how_to_acknowledge_it(cluster):
    cluster.rows["disks"] = [disk(1)]
    await cluster.start(DISK + route([URL], alerts=["disk"], after="10s"), size=1)
    assert ["Escalated" in each.text for _, each in await cluster.notifications(10)] == [False, True]


@virtual_time
async def test_alert_that_resolved_before_the_hours_arrives_as_a_summary(cluster):
    cluster.rows["disks"] = [disk(1)]
    await cluster.start(
        rule("disk", "disks state:full", "")
        + route([URL], alerts=["disk"], hours="00:01-01:00", timezone="UTC"),
        size=1,
    )
    cluster.rows["disks"] = [disk(1, state="ok")]
    [(_, summary)] = await cluster.notifications(51)
    assert summary.title == "summary: 1 alert resolved outside your hours"


@virtual_time
async def test_failed_service_is_sent_with_its_log_line_and_the_checks_on_its_ports(cluster):
    cluster.rows["services"] = [unit(ports=[443])]
    cluster.rows["checks"] = [check("up", hosts=on(2))]
    await cluster.start(rule("service", "daemons state:failed"), size=2)
    [(_, notification)] = await cluster.notifications(0)
    assert "Affected checks: shop\nFrom its log: no such table" in notification.text


@virtual_time
async def test_check_of_a_host_that_has_its_turn_in_a_job_is_muted(cluster):
    cluster.turns = Turns(muted=frozenset({id_text(1)}))
    cluster.rows["checks"] = [check("down", hosts=on(1))]
    [host] = await cluster.start(rule("check", "checks state:down"), size=1)
    assert [row["state"] for row in await host.alert_rows()] == ["silenced"]


@virtual_time
async def test_notifier_with_a_wrong_clock_records_no_duration(cluster):
    [host] = await cluster.start(DISK, size=1)
    host.publish(causes=[Cause(CauseCode.CLOCK)])
    cluster.rows["disks"] = [disk(1)]
    await asyncio.sleep(12)
    assert [alert.is_untimed for alert in host.alerts.known_alerts.all_firing()] == [True]


@virtual_time
async def test_notifier_fetches_the_records_of_a_host_that_was_unreachable(cluster):
    first, second = await cluster.start(HOST, size=2)
    await second.die()
    await asyncio.sleep(1)
    first.chain.sync = AsyncMock()
    second.publish(state=State.ALIVE)
    await asyncio.sleep(1)
    first.chain.sync.assert_awaited_once()


@virtual_time
async def test_notifier_that_was_frozen_delays_its_resolutions(cluster):
    cluster.rows["disks"] = [disk(1)]
    await cluster.start(DISK, size=1)
    assert await cluster.routes(1) == ["n1 to a"]
    cluster.rows["disks"] = [disk(1, state="ok")]
    freeze(20)
    assert await cluster.routes(9) == []
    assert await cluster.routes(2) == ["n1 to a"]


@virtual_time
async def test_bug_while_formatting_blocks_no_later_attempt(cluster, monkeypatch):
    cluster.rows["disks"] = [disk(1)]
    with monkeypatch.context() as patch:
        patch.setattr("agent.alerts.wiring.alert_loop.make_digest", None)
        [host] = await cluster.start(DISK, size=1)
    assert host.events == ["alert.firing", "alert.failed"]
    assert await cluster.routes(10) == ["n1 to a"]


@virtual_time
async def test_rule_that_this_version_cannot_read_is_reported_as_a_failure(cluster):
    [host] = await cluster.start(DISK, size=1)
    host.alerts.apply_spec(FleetSpec(alert=[AlertSpec(name="new", when='fleet cpu>"', to=["a"])]))
    [failure] = host.reported_failures
    assert "can't read `when`" in str(failure).replace("\\", "")


@virtual_time
async def test_silence_from_before_the_election_mutes(cluster):
    cluster.administer(silences={"n1": Silence("n1", 2**50, "ann", 0)})
    cluster.rows["disks"] = [disk(1)]
    await cluster.start(DISK, size=1)
    assert await cluster.routes(0) == []


@virtual_time
async def test_row_missing_from_the_brief_list_is_a_recovery_if_the_whole_list_has_it(cluster, monkeypatch):
    monkeypatch.setattr(
        "agent.alerts.collect.remote_rows.whole_list", AsyncMock(return_value=Listing([disk(1, state="ok")]))
    )
    cluster.rows["disks"] = [disk(1)]
    await cluster.start(DISK, size=1)
    cluster.rows["disks"] = []
    assert (await cluster.titles())[1:] == ["n1 to a: over: disk: /srv on n1"]


@virtual_time
async def test_rows_polled_for_a_replaced_rule_fire_nothing(cluster, monkeypatch):
    [host] = await cluster.start(DISK, size=1)

    async def whole_list(*_):
        cluster.apply(rule("disk", "disks state:missing"))

    monkeypatch.setattr("agent.alerts.collect.remote_rows.RemoteRows.whole_list", whole_list)
    cluster.rows["disks"] = [disk(1)]
    await asyncio.sleep(12)
    assert host.events == []
