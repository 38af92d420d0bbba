"""Tests what alerting reads from gossip and the inventory."""

import asyncio
import math
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from agent.alerts.collect.gossip_peers import GossipPeers
from discovery.lifecycle import State
from tests.agent.alerts.virtual_time import virtual_time


@pytest.fixture
def inventory():
    return SimpleNamespace(entry={3: SimpleNamespace(record="n3", card=SimpleNamespace(start_ms=33))}.get)


@pytest.fixture
def swim():
    alive = SimpleNamespace(state=State.ALIVE, since=90, heard_at=95)
    dead = {node: SimpleNamespace(state=State.DEAD, since=10 * node) for node in (3, 4)}
    return SimpleNamespace(
        local=SimpleNamespace(id=1), members={2: alive, **dead}, present={2: alive}, greet=Mock()
    )


def make_peers(swim, inventory):
    return GossipPeers(Mock(swim=swim), inventory, SimpleNamespace(id=1, start_ms=11), time.monotonic())


def test_own_node_always_responds_and_a_dead_one_never(swim, inventory):
    peers = make_peers(swim, inventory)
    assert [peers.responded_at(node) for node in "123"] == [math.inf, 95, -math.inf]
    assert [peers.started_ms(node) for node in "123"] == [11, None, 33]
    assert peers.last_loss_at() == 40


@pytest.mark.parametrize(
    ("own_s", "other_s", "is_outage"), [(150, 150, True), (200, 150, False), (150, 200, False)]
)
@virtual_time
async def test_outage_is_assumed_only_if_every_host_has_just_booted(
    monkeypatch, swim, inventory, own_s, other_s, is_outage
):
    monkeypatch.setattr("agent.alerts.collect.gossip_peers.uptime_ms", lambda: own_s * 1000)
    inventory.uptimes_ms = lambda: [other_s * 1000]
    peers = make_peers(swim, inventory)
    await asyncio.sleep(60)
    assert peers.have_all_booted() == is_outage


@virtual_time
async def test_find_greets_until_the_timeout_or_the_first_response(swim, inventory):
    peers = make_peers(swim, inventory)
    assert not await peers.find(["3", "4"], 0.9)
    assert await peers.find(["2", "3"], 0.9)
    assert [call.kwargs["over_ssh"] for call in swim.greet.call_args_list] == [True, False, False, False]


@virtual_time
async def test_probes_are_limited_and_sent_at_once(swim):
    swim.request_loads = Mock()
    pool = Mock(swim=swim)
    peers = GossipPeers(pool, Mock(has_seen=lambda node: node == 16), None, 0)
    peers.ask_all(7)
    assert (swim.request_loads.call_args.args[1], pool.flush.call_count) == (7, 1)
    await peers.find([str(node) for node in range(10, 40)], 0.1)
    assert (swim.greet.call_count, pool.flush.call_count) == (16, 2)
    assert [peers.has_seen(node) for node in ("10", "16")] == [True, False]
