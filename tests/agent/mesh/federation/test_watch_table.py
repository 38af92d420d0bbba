"""The rules by which a remembered mesh is up, off or down."""

import random
from itertools import permutations

import pytest

from agent.mesh.federation.host_report import EMPTY_REPORT
from agent.mesh.federation.watch_table import SETTLE_S, MeshState, WatchedMesh, WatchTable
from discovery.summary import HostReport, Summary

RUNNING = HostReport(running=2, total=2, grace_s=0, by_host=True)
YEAR_S = 365 * 86_400


def sighting(at_s: int, hosts: HostReport = RUNNING, epoch: int = 5) -> WatchedMesh:
    summary = Summary(
        mesh="shop",
        mesh_pub=bytes(32),
        epoch=epoch,
        renewal=at_s,
        publisher=bytes(32),
        publisher_name="shop-1",
        addrs=[],
        ttl_ms=8_000,
    )
    return WatchedMesh(summary=summary, hosts=hosts, seen_ms=at_s * 1000)


def watching() -> WatchTable:
    table = WatchTable()
    table.set_listening(True, 0)
    table.observe(sighting(0), 0)
    return table


def state(table: WatchTable, at_s: float) -> MeshState:
    table.expire(at_s)
    return table.state("shop", at_s, round(at_s * 1000))


def test_silent_mesh_is_down_until_it_is_seen_again() -> None:
    table = watching()
    assert state(table, 7) is MeshState.UP
    assert state(table, 8) is MeshState.DOWN
    assert state(table, YEAR_S) is MeshState.DOWN
    table.observe(sighting(YEAR_S), YEAR_S)
    assert state(table, YEAR_S) is MeshState.UP


def test_console_only_mesh_is_not_watched() -> None:
    table = WatchTable()
    table.observe(sighting(0, EMPTY_REPORT), 0)
    assert state(table, 100) is MeshState.UNWATCHED


@pytest.mark.parametrize("grace_s", [0, 180, None])
def test_console_cannot_excuse_an_outage(grace_s: int | None) -> None:
    table = watching()
    assert state(table, 10) is MeshState.DOWN
    table.observe(sighting(11, HostReport(0, 2, grace_s, by_host=False), epoch=6), 11)
    assert state(table, 12) is MeshState.DOWN


@pytest.mark.parametrize("by_host", [True, False])
@pytest.mark.parametrize(("grace_s", "later"), [(180, MeshState.DOWN), (None, MeshState.OFF)])
def test_planned_shutdown_lasts_for_its_grace(by_host: bool, grace_s: int | None, later: MeshState) -> None:
    table = watching()
    table.observe(sighting(2, HostReport(0, 2, grace_s, by_host)), 2)
    assert state(table, 181) is MeshState.OFF
    assert state(table, 182) is later


def test_restarted_node_listens_before_it_decides() -> None:
    table = WatchTable()
    table.merge(sighting(0), 500, 500_000)
    assert state(table, 1_000) is MeshState.UNKNOWN
    table.set_listening(True, 1_000)
    assert state(table, 999 + SETTLE_S) is MeshState.UNKNOWN
    assert state(table, 1_000 + SETTLE_S) is MeshState.DOWN


def test_forgotten_mesh_returns_only_by_a_later_summary() -> None:
    table = watching()
    table.set_forgotten({"shop": 1}, 5)
    table.observe(sighting(4), 4)
    table.merge(sighting(4), 6, 6_000)
    assert state(table, 20) is MeshState.FORGOTTEN
    table.observe(sighting(30), 30)
    table.set_forgotten({"shop": 1, "barn": 2}, 31)
    assert state(table, 40) is MeshState.DOWN


def test_reinstalled_mesh_outranks_its_former_epochs() -> None:
    table = watching()
    table.observe(sighting(100, epoch=1), 100)
    table.merge(sighting(2), 101, 101_000)
    assert table.entries["shop"].summary.epoch == 1


def test_renewals_are_rarely_stored_and_never_announced() -> None:
    table = watching()
    table.to_announce.clear()
    writes = 0
    for at_s in range(1, 900):
        table.to_store.clear()
        table.observe(sighting(at_s), at_s)
        writes += len(table.to_store)
    assert writes == 2
    assert not table.to_announce


def test_copies_converge_on_the_last_sighting_unless_it_was_forgotten(rng: random.Random) -> None:
    for _ in range(200):
        tables = [watching() for _ in range(3)]
        last_seen_s: int | None = 0
        for now in range(3, 90, 3):
            table, other = rng.sample(tables, 2)
            table.expire(now)
            (step,) = rng.choices(["see", "sync", "forget"], [4, 4, 1])
            if step == "see":
                table.observe(sighting(now), now)
                last_seen_s = now
            elif step == "forget":
                for each in tables:
                    each.set_forgotten({"shop": now}, now)
                last_seen_s = None
            elif other.entries:
                table.merge(other.entries["shop"], now, now * 1000)
        for table, other in permutations(tables, 2):
            if other.entries:
                table.merge(other.entries["shop"], 100, 100_000)
        for table in tables:
            if last_seen_s is None:
                assert state(table, 200) is MeshState.FORGOTTEN
            else:
                assert state(table, 200) is MeshState.DOWN
                assert table.entries["shop"].seen_ms == last_seen_s * 1000
