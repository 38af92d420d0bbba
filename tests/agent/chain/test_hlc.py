"""Stamps follow what was seen, and no clock follows one that is far ahead."""

import asyncio
from pathlib import Path

import pytest

from agent.chain.hlc import FUTURE_MAX_MS, HybridClock, Stamp, newest_stamp, next_stamp, parse_stamp
from discovery.errors import RemoteError
from discovery.identity import id_text
from tests.agent.chain.chain_nodes import alike, mesh
from tests.agent.chain.chain_records import NODES, NOW_MS, node_op
from tests.waiting import async_wait_until


def test_stamps_follow_what_was_seen_and_no_clock_follows_the_far_future() -> None:
    clock = HybridClock()
    assert clock.issue(1000) == Stamp(1000, 0) < clock.issue(1000) == Stamp(1000, 1) < clock.issue(999)
    clock.observe(Stamp(5000, 7), 1000)
    assert clock.issue(1001) == Stamp(5000, 8)
    clock.observe(Stamp(1001 + FUTURE_MAX_MS + 1, 0), 1001)
    assert clock.issue(1002) == Stamp(5000, 9)
    assert newest_stamp(Stamp(9, 9), Stamp(1, 1), 0) == Stamp(9, 9)
    assert next_stamp(Stamp(10**9, 5), 1000) == Stamp(1000, 0)
    for odd in (None, [1], [1, "x"], [-1, 0], [1, 2**60], "ab"):
        with pytest.raises(RemoteError):
            parse_stamp(odd)


def test_record_of_a_node_whose_clock_is_a_year_ahead_counts_at_once_and_moves_no_clock(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        year_ms = 365 * 86_400_000
        async with mesh(tmp_path, 1) as (net, [one]):
            ahead = net.add(NODES[1], clock_ms=year_ms)
            await ahead.commit(node_op("cordon", 1, NODES[3], NOW_MS + year_ms))
            await async_wait_until(lambda: alike([one, ahead]), step_s=0.005)
            assert one.admin.state().desired(id_text(NODES[3].id)).cordoned
            printed = await one.commit(node_op("uncordon", 2, NODES[3]))
            assert printed.stamp.wall_ms == NOW_MS
            await async_wait_until(lambda: alike([one, ahead]), step_s=0.005)
            for passed_ms in (0, 2 * year_ms):
                net.now_ms += passed_ms
                assert not one.admin.state().desired(id_text(NODES[3].id)).cordoned
                assert not ahead.admin.state().desired(id_text(NODES[3].id)).cordoned

    asyncio.run(scenario())
