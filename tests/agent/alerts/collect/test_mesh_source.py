"""Tests when the silence of another mesh is blamed on the local gateway or backbone."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from agent.alerts.collect.mesh_source import MeshSource
from agent.mesh.federation.watch_table import MeshState
from tests.agent.alerts.virtual_time import virtual_time


@pytest.fixture
def federation():
    """Returns a federation in which the watched meshes beta and gamma have expired."""
    states = {"beta": MeshState.DOWN, "gamma": MeshState.DOWN}
    entries = {
        name: SimpleNamespace(hosts=SimpleNamespace(by_host=True), summary=name, via_gateway=True)
        for name in states
    }
    return SimpleNamespace(
        states=states,
        watch=SimpleNamespace(
            table=SimpleNamespace(entries=entries, forgotten={}), state=states.get, addrs=list
        ),
        candidates=SimpleNamespace(has_gateway=False, sources=list),
        inventory=SimpleNamespace(away=list),
        backbone=Mock(),
        directory_client=SimpleNamespace(
            reading=contextlib.nullcontext,
            ready=AsyncMock(),
            is_publisher_reachable=AsyncMock(return_value=False),
        ),
        rows=lambda: [{"mesh": "beta", "expired": True}],
    )


async def row_of(source, name="beta"):
    return next(row for row in await source.rows(only_watched=True) if row.name == name)


@pytest.mark.parametrize(
    ("away", "has_gateway", "via_gateway", "gamma", "is_local"),
    [
        ("gateway", False, True, MeshState.DOWN, True),
        ("compute", False, True, MeshState.DOWN, False),
        ("gateway", True, True, MeshState.DOWN, False),
        ("gateway", False, False, MeshState.DOWN, False),
        ("gateway", False, True, MeshState.UP, False),
    ],
)
@virtual_time
async def test_lost_gateway_explains_a_mesh_only_if_no_other_is_visible(
    federation, away, has_gateway, via_gateway, gamma, is_local
):
    federation.inventory.away = lambda: [SimpleNamespace(record=SimpleNamespace(kind=away))]
    federation.candidates.has_gateway = has_gateway
    federation.watch.table.entries["beta"].via_gateway = via_gateway
    federation.states["gamma"] = gamma
    assert (await row_of(MeshSource(federation))).is_local_fault == is_local


@virtual_time
async def test_mesh_that_responds_directly_is_a_local_fault_until_the_next_probe_fails(federation):
    source = MeshSource(federation)
    for responds, is_local in ((True, True), (False, True), (False, False)):
        federation.directory_client.is_publisher_reachable.return_value = responds
        assert (await row_of(source)).is_local_fault == is_local
        await asyncio.sleep(16)


@virtual_time
async def test_mesh_that_no_host_has_seen_does_not_alert(federation):
    del federation.watch.table.entries["beta"]
    assert (await row_of(MeshSource(federation))).is_local_fault


@pytest.mark.parametrize(
    ("state", "is_retired", "is_undecided"),
    [
        (MeshState.DOWN, False, False),
        (MeshState.OFF, True, False),
        (MeshState.FORGOTTEN, True, False),
        (MeshState.UNKNOWN, False, True),
    ],
)
@virtual_time
async def test_mesh_missing_from_the_directory_keeps_a_row_for_its_alert(
    federation, state, is_retired, is_undecided
):
    federation.states["gamma"] = state
    table = federation.watch.table
    if state is MeshState.FORGOTTEN:
        table.forgotten["gamma"] = table.entries.pop("gamma")
    row = await row_of(MeshSource(federation), "gamma")
    assert (row.is_listed, row.is_retired, row.is_undecided) == (False, is_retired, is_undecided)
    assert row.watched_meshes == len(table.entries)


@pytest.mark.parametrize(("only_watched", "count"), [(True, 0), (False, 1)])
@virtual_time
async def test_directory_is_read_only_if_a_rule_needs_it(federation, only_watched, count):
    federation.watch.table.entries.clear()
    assert len(await MeshSource(federation).rows(only_watched=only_watched)) == count
    assert federation.directory_client.ready.await_count == count


@pytest.mark.parametrize("sign", [None, "report", "response"])
@virtual_time
async def test_find_succeeds_if_any_mesh_shows_life_before_the_timeout(federation, sign):
    finding = asyncio.create_task(MeshSource(federation).find(["beta", "gamma"], 5))
    await asyncio.sleep(3)
    if sign == "report":
        federation.states["beta"] = MeshState.UP
    elif sign == "response":
        federation.directory_client.is_publisher_reachable.side_effect = lambda name, timeout_s: (
            name == "beta"
        )
    assert await finding == (sign is not None)


@virtual_time
async def test_probe_from_an_earlier_outage_is_not_reused(federation):
    source = MeshSource(federation)
    federation.directory_client.is_publisher_reachable.return_value = True
    await row_of(source)
    federation.states["beta"] = MeshState.UP
    assert not (await row_of(source, "gamma")).is_local_fault
    federation.states["beta"] = MeshState.DOWN
    federation.directory_client.is_publisher_reachable.return_value = False
    assert not (await row_of(source)).is_local_fault


@virtual_time
async def test_publisher_that_is_no_host_proves_nothing(federation):
    federation.directory_client.is_publisher_reachable.return_value = True
    federation.watch.table.entries["beta"].hosts.by_host = False
    assert not await MeshSource(federation).find(["beta", "unknown"], 0)
    federation.backbone.greet.assert_called_once_with([])
