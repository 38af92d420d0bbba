"""Tests the path from a changed row to a notification: polling, muting, retries and events."""

import asyncio
from itertools import pairwise
from unittest.mock import AsyncMock

import pytest

from agent.alerts.records.send_attempt import SendFailure
from agent.chain.admin.admin_state import Acked
from agent.jobs.job_state import Turns
from agent.spec.builtin_alerts import BUILTIN
from discovery.identity import id_text
from discovery.lifecycle import State
from tests.agent.alerts.fake_cluster import contact
from tests.agent.alerts.one_sender import NO_ROUTE, rule
from tests.agent.alerts.test_disk_alerts import disk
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


@pytest.mark.parametrize("situation", ["idle", "pending", "silent host", "old host", "member changed", "ack"])
@virtual_time
async def test_polling_slows_down_only_while_every_change_would_be_announced(cluster, situation):
    _, _, third = await cluster.start(rule("disk full", BUILTIN["disk full"].when, **{"for": "1h"}))
    if situation == "pending":
        cluster.rows["disks"] = [disk(2)]
    elif situation == "silent host":
        cluster.silent.add("n3")
    elif situation == "old host":
        third.publish(level=3)
    await asyncio.sleep(240)
    if situation == "member changed":
        third.publish(version=2)
    elif situation == "ack":
        cluster.administer(acks={"x": Acked("ops", 0)})
    cluster.queries.clear()
    await asyncio.sleep(60)
    assert cluster.queries.count(("n1", "disks")) in ((1,) if situation == "idle" else (5, 6, 7))
    assert cluster.queries.count(("n2", "disks")) <= 3
    assert ("n3", "disks") not in cluster.queries


@pytest.mark.parametrize("end", ["resumed", "overdue"])
@virtual_time
async def test_drain_mutes_a_host_until_it_ends_or_is_overdue(cluster, end):
    _, _, third = await cluster.start(DISK)
    third.publish(state=State.DRAINING)
    cluster.rows["disks"] = [disk(3)]
    assert await cluster.titles(100) == []
    assert [row["reason"] for row in await third.alert_rows()] == ["muted by planned work on n3"]
    if end == "resumed":
        third.publish(state=State.ALIVE)
        assert await cluster.titles(20) == []
    else:
        cluster.turns = Turns(unmuted=frozenset({id_text(3)}))
    assert await cluster.titles(20) == [FULL]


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
