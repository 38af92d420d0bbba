"""Samples of peers: changed members at once, and all others before their last sample expires."""

import time
from dataclasses import replace
from typing import Any

import msgspec

from agent.programs.peer_monitor import MAX_HEALTHY_PER_TICK, MIN_PER_TICK, ROUND_TICKS, PeerMonitor
from agent.programs.reconciler.inputs import Health, PeerState
from agent.protocol.maintenance_state import MaintenanceState
from discovery.lifecycle import State
from discovery.member import Member, placeholder_member


def member(number: int, state: State = State.ALIVE, **changes: Any) -> Member:
    made = placeholder_member(number.to_bytes(32, "little"), "alpha", "n", "compute", [], b"")
    made = replace(made, record=msgspec.structs.replace(made.record, **changes), state=state)
    made.last_seen, made.rtt_s = time.monotonic(), 0.002
    return made


def tick(peers: PeerMonitor) -> list[PeerState]:
    list(peers.rtts())
    return list(peers.states())


def test_peer_state_is_published_once_and_after_each_change() -> None:
    seen = member(7)
    members, news = {7: seen}, set[int]()
    peers = PeerMonitor(members, news, lambda node: None)
    assert tick(peers) == [], "an untouched member is what the engine takes it for"
    members[7] = member(7, State.DRAINING)
    assert tick(peers) == [PeerState(7, draining=True)] and tick(peers) == []
    members[7] = member(7, maintenance="maintenance", cordoned=True)
    assert tick(peers) == [PeerState(7, True, False, MaintenanceState.MAINTENANCE)]
    members[7] = member(7)
    assert tick(peers) == [PeerState(7)]
    members.clear()
    assert tick(peers) == []


def test_host_of_a_large_mesh_that_left_draining_and_is_back_takes_work_again() -> None:
    members, news = {number: member(number) for number in range(200)}, set[int]()
    peers = PeerMonitor(members, news, lambda node: None)
    members[7] = member(7, State.DRAINING)
    news.add(7)
    assert tick(peers) == [PeerState(7, draining=True)]
    del members[7]
    news.add(7)
    assert tick(peers) == []
    members[7] = member(7)
    news.add(7)
    assert tick(peers) == [PeerState(7)]


def test_states_of_former_members_are_withdrawn_when_there_are_too_many(monkeypatch) -> None:
    monkeypatch.setattr("agent.programs.peer_monitor.DEFAULT_MAX_SIZE", 2)
    members = {number: member(number, State.DRAINING) for number in (1, 2)}
    peers = PeerMonitor(members, set(), lambda node: None)
    tick(peers)
    del members[1]
    members[3] = member(3, State.DRAINING)
    assert tick(peers) == [PeerState(3, draining=True), PeerState(1)]


def test_tick_in_a_large_mesh_samples_changed_members_and_a_share_of_the_others() -> None:
    members, news = {number: member(number) for number in range(1_500)}, set[int]()
    peers = PeerMonitor(members, news, lambda node: None)
    reported: set[Any] = set()
    for _ in range(ROUND_TICKS):
        about = {node for node, _ in peers.rtts()}
        assert len(about) <= max(MIN_PER_TICK, 1_500 // ROUND_TICKS + 1)
        reported |= about
    assert reported == members.keys()
    members[5].state = State.DEAD
    news.add(5)
    list(peers.rtts())
    assert (5, Health.UNREACHABLE, "dead") in list(peers.healths())


def test_tick_in_a_huge_mesh_samples_no_more_and_unhealthy_members_in_time() -> None:
    members, news = {number: member(number) for number in range(10_000)}, set[int]()
    peers = PeerMonitor(members, news, lambda node: None)
    for number in (3, 7_000):
        members[number].state = State.DEAD
        news.add(number)
    for _ in range(2):
        reported: set[Any] = set()
        for _ in range(ROUND_TICKS):
            about = {node for node, _ in peers.rtts()}
            assert len(about) <= MAX_HEALTHY_PER_TICK + MIN_PER_TICK + 2
            reported |= {node for node, health, _ in peers.healths() if health is Health.UNREACHABLE}
        assert reported == {3, 7_000}


def test_tick_after_an_idle_time_samples_as_many_members_as_the_ticks_that_it_replaces(clock) -> None:
    members = {number: member(number) for number in range(400)}
    peers = PeerMonitor(members, set(), lambda node: None)
    reported: set[Any] = set()
    for _ in range(4):
        clock.advance(5.0)
        reported |= {node for node, _ in peers.rtts()}
    assert reported == members.keys()
