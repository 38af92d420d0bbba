"""Tests what a node knows of its mesh for the messages of alerts."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest
from msgspec.structs import replace

from agent.alerts.records import holds
from agent.alerts.records.alert_record import Alert
from agent.alerts.silence.alert_silence import alert_locator
from agent.alerts.wiring.alert_manager import AlertManager
from agent.chain.admin.admin_state import Acked, Silence
from agent.chain.journal.postmortem import Postmortem
from agent.chain.record import RECORD_MAX_BYTES
from agent.chain.replication.feed_server import ALERTS
from agent.spec.spec_file import AlertSpec, FleetSpec
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from tests.agent.alerts.fake_cluster import Host, contact
from tests.agent.alerts.one_sender import rule
from tests.agent.alerts.test_disk_alerts import disk
from tests.agent.alerts.virtual_time import virtual_time


def test_daemons_of_a_dead_host_include_those_that_maintenance_had_stopped(tmp_path: Path) -> None:
    async def postmortem(node: int) -> None:
        raise Refused("unknown", "no other node has its action chain")

    states = {"api": "stopped", "web": "stopped", "db": "running", "moved": "stopped"}
    held = Postmortem(daemons=[{"name": name, "state": state} for name, state in states.items()])
    replicas = SimpleNamespace(local_postmortem=lambda node: held, postmortem=postmortem)
    context: Any = SimpleNamespace(
        name="a",
        settings=SimpleNamespace(max_role="admin", restriction=""),
        home=SimpleNamespace(config=tmp_path),
        folder=SimpleNamespace(secrets=None),
        journal=SimpleNamespace(get=lambda key, default=None, kind=None: default),
    )
    chains: Any = SimpleNamespace(replicas=replicas)
    nothing: Any = None
    belonging = {2: {"api", "web"}}
    alerts = AlertManager(
        context, nothing, nothing, chains, nothing, nothing, belonging.__getitem__, lambda *_: nothing
    )
    assert asyncio.run(alerts.last_daemons("0000000000000002")) == ["api", "db", "web"]


DISK = rule("disk", "disks state:full")
ALERT = Alert(id="x", name="disk", row="r", subject="s", began_ms=1, text="full")


@virtual_time
async def test_commit_writes_every_alert_and_keeps_known_deliveries(cluster):
    host = Host(cluster, 1)
    host.alerts.known_alerts.put(replace(ALERT, id="100", told_ms=5, notified={"a": 5}))
    await host.alerts.store.commit(
        replace(ALERT, id=str(number), details=["x" * 1000] * 8) for number in range(101)
    )
    bodies = [each.record.body for each in host.chain.records(ALERTS)]
    assert max(len(msgspec.msgpack.encode(body)) for body in bodies) < RECORD_MAX_BYTES
    assert bodies[-1]["alerts"][-1]["notified"] == {"a": 5}
    assert len(host.alerts.known_alerts.alerts) == 101


@virtual_time
async def test_catching_up_survives_bad_peers_and_skips_invalid_and_expired_records(cluster):
    cluster.hosts = [Host(cluster, number) for number in range(1, 5)]
    reader, refusing, hanging, writer = cluster.hosts
    cluster.pushes_records = False
    for alert in (
        replace(ALERT, id="stamp"),
        replace(ALERT, id="kind"),
        replace(ALERT, id="old", over_ms=2, told_over_ms=2),
        ALERT,
    ):
        await writer.alerts.store.commit([alert])
    records = [each.record for each in writer.chain.records(ALERTS)]
    records[0].body["hlc"] = "invalid"
    records[1].kind = "report"
    plain_sync = reader.chain.sync
    never = asyncio.Future()

    async def sync(member, chain):
        if member is refusing:
            raise Refused("role", "no role")
        await (never if member is hanging else asyncio.sleep(0.5))
        await plain_sync(member, chain)

    reader.chain.sync = sync
    await reader.alerts.catch_up()
    assert list(reader.alerts.known_alerts.alerts) == ["x"]
    assert never.cancelled()


@pytest.mark.parametrize(
    "changes",
    [
        ("1 full", "2 full", "problem", "2 free", "1 free"),
        ("1 full", "problem", "2 full", "1 free"),
        ("1 full", "2 full", "problem", "1 free", "1 full", "2 free", "2 full"),
    ],
)
@virtual_time
async def test_problem_has_one_id_however_the_state_disks_fill(cluster, changes):
    hosts = await cluster.start(DISK, size=2)
    for change in changes:
        number, _, state = change.partition(" ")
        if change == "problem":
            cluster.rows["disks"] = [disk(2)]
        else:
            hosts[int(number) - 1].chain.unwritable = {ALERTS} if state == "full" else set()
        await asyncio.sleep(40)
    cluster.rows["disks"] = [disk(2, state="ok")]
    sent = [each.fields for _, each in await cluster.notifications(60)]
    assert [fields["state"] for fields in sent] == ["firing", "over"]
    assert sent[0]["id"] == sent[1]["id"]
    assert sum(host.events.count("alert.firing") for host in hosts) == 1


@virtual_time
async def test_notifier_that_gets_its_role_back_at_once_repeats_nothing(cluster, monkeypatch):
    hosts = await cluster.start(DISK, size=2)

    async def refuse(self, chain, kind, body, timeout_s):
        self.unwritable.add(chain)  # A host learns of its full disk only from a write.
        raise Refused("journal_full", "the disk is full")

    monkeypatch.setattr(type(hosts[0].chain), "commit", refuse)
    cluster.rows["disks"] = [disk(2)]
    assert await cluster.routes(60) == ["n2 to a"]


@virtual_time
async def test_notifier_with_a_stuck_disk_continues_from_memory_and_writes_later(cluster, monkeypatch):
    first, second = await cluster.start(DISK, size=2)
    disk_responds = asyncio.Event()
    commit = first.chain.commit

    async def stuck_commit(*arguments, **options):
        await disk_responds.wait()
        await commit(*arguments, **options)

    monkeypatch.setattr(first.chain, "commit", stuck_commit)
    await asyncio.wait_for(first.alerts.store.commit([ALERT]), 10)
    await asyncio.wait_for(first.alerts.store.commit([replace(ALERT, told_ms=5)]), 0.1)
    assert first.alerts.known_alerts.alerts["x"].told_ms == 5
    disk_responds.set()
    await asyncio.sleep(0.1)
    await second.alerts.catch_up()
    assert second.alerts.known_alerts.alerts["x"].told_ms == 5


@pytest.mark.parametrize("reason", ["never sent", "rule is back", "contact is gone"])
@virtual_time
async def test_removed_rule_is_kept_only_by_a_notifier_that_owes_a_recovery(cluster, reason):
    first, second = await cluster.start(DISK, size=2)
    await first.alerts.store.commit([replace(ALERT, told_ms=5)])
    cluster.apply("")
    assert [list(host.alerts.former_rules()) for host in (first, second)] == [["disk"], []]
    if reason == "never sent":
        first.alerts.known_alerts.put(ALERT)
    elif reason == "rule is back":
        cluster.apply(DISK)
    else:
        first.write_contact("a").unlink()
    assert first.alerts.former_rules() == {}


@virtual_time
async def test_alerts_of_a_removed_rule_are_not_shown(cluster):
    [host] = await cluster.start(size=1)
    await host.alerts.store.commit([ALERT, replace(ALERT, id="y")])
    locator = alert_locator("y", "disk", "s")
    cluster.administer(
        acks={"y": Acked("ann", 0)}, silences={locator: Silence(locator, wall_ms() + 1000, "ann", 0)}
    )
    assert (host.alerts.firing(), host.alerts.acked(), host.alerts.silences()) == (0, [], [])
    assert await host.alert_rows() == []


def test_consoles_get_the_newest_silences(cluster):
    cluster.administer(silences={name: Silence(name, 2**50, "ann", 0) for name in "abcdefghi"})
    assert [each["about"] for each in Host(cluster, 1).alerts.silences()] == list("bcdefghi")


@virtual_time
async def test_start_timeouts_follow_the_spec_in_the_mapping_that_the_tracker_shares(cluster):
    alerts = Host(cluster, 1).alerts
    timeouts_s = alerts.start_timeouts_s
    for name in ("old", "new"):
        alerts.apply_spec(FleetSpec(daemon=[SimpleNamespace(name=name, start_timeout_s=7)]))
    assert timeouts_s == {"new": 7}


@pytest.mark.parametrize(("joined_s", "is_settled"), [(11, False), (13, True)])
@virtual_time
async def test_host_settles_only_after_joining_and_at_once_if_it_has_run_for_long(
    cluster, joined_s, is_settled
):
    host = Host(cluster, 1)
    host.life.joined = False
    assert not host.alerts.is_settled
    await asyncio.sleep(joined_s)
    assert not host.alerts.is_settled
    host.life.joined = True
    assert host.alerts.is_settled == is_settled


@virtual_time
async def test_new_receivers_pause_sending_until_the_hosts_agree(cluster):
    first, _ = await cluster.start(DISK, size=2)
    cluster.apply(DISK + rule("other", "disks state:full", "b"))
    await asyncio.sleep(1.9)
    assert not first.alerts.is_reporting()
    await asyncio.sleep(0.2)
    assert first.alerts.is_reporting()
    assert first.alerts.gap() is None
    assert first.alerts.active_notifiers() == {1}


@virtual_time
async def test_rule_without_receivers_is_a_gap_and_a_program_is_a_receiver(cluster, monkeypatch):
    monkeypatch.setattr("agent.alerts.route.receivers.find_program", AsyncMock(return_value=None))
    spec = '[[alert]]\nname = "disk"\nwhen = "disks state:full"\n'
    [host] = await cluster.start(spec, size=1)
    assert (host.alerts.gap().code, host.alerts.doctor_checks()) == ("no_contact", [])
    assert host.alerts.as_of_now(ALERT, {})["reason"] == holds.NO_RECEIVER.why
    assert host.alerts.as_of_now(replace(ALERT, quiet=True), {})["reason"] == holds.SILENCED.why
    assert host.alerts.as_of_now(ALERT, {"x": "a: no route"})["reason"] == "a: no route"
    assert host.alerts.as_of_now(replace(ALERT, quiet=True, over_ms=5, told_over_ms=5), {}) == {
        "text": "full",
        "severity": "critical",
    }
    cluster.apply(spec + 'run = ["page", "secret"]')
    await asyncio.sleep(0.1)
    assert (host.alerts.gap().code, host.alerts.receivers("disk")) == ("no_sender", ["page"])
    assert "on this node page: not an executable program" in host.alerts.doctor_checks()[0]["text"]


@virtual_time
async def test_daemons_of_a_dead_host_are_not_awaited_for_ever(cluster):
    host = Host(cluster, 1)
    host.chain.postmortem = lambda node: asyncio.Future()
    assert await host.alerts.last_daemons("2") == []


@pytest.mark.parametrize(("reason", "shown"), [(None, "full"), ("not sent", "not sent")])
def test_event_names_the_alert(cluster, reason, shown):
    host = Host(cluster, 1)
    host.context.events = Mock()
    host.alerts.emit("alert.failed", ALERT, reason)
    host.context.events.emit.assert_called_once_with(
        "alert.failed", reason=shown, alert="disk", alert_id="x", subject="s"
    )


@virtual_time
async def test_rule_with_a_built_in_name_inherits_its_receivers(cluster):
    cluster.administer(contacts={"a": contact("a", builtin=True)})
    alerts = Host(cluster, 1).alerts
    alerts.apply_spec(FleetSpec(alert=[AlertSpec(name="mesh down", when="meshes expired:yes")]))
    assert alerts.receivers("mesh down") == ["a"]
    assert alerts.spec["out of memory"].since_ms == cluster.state.contacts["a"].at_ms


@virtual_time
async def test_stored_alerts_are_read_with_the_first_rule_and_followed_after_the_last(cluster):
    host = Host(cluster, 1)
    cluster.hosts.append(host)
    await host.chain.commit(ALERTS, "alerts", {"alerts": [msgspec.to_builtins(ALERT)]}, 0)
    cluster.apply(DISK)
    assert host.alerts.firing() == 1
    cluster.apply("")
    await host.chain.commit(ALERTS, "alerts", {"alerts": [msgspec.to_builtins(replace(ALERT, over_ms=5))]}, 0)
    host.alerts.chain_changed()
    assert host.alerts.known_alerts.all_firing() == []


@virtual_time
async def test_bug_while_writing_a_record_is_not_taken_for_success(cluster):
    host = Host(cluster, 1)
    asyncio.get_running_loop().set_exception_handler(Mock())
    host.chain.commit = AsyncMock(side_effect=KeyError)
    with pytest.raises(KeyError):
        await host.alerts.store.commit([ALERT])
