"""The ring of events gives what a plain list would, wherever its blocks begin and end."""

from __future__ import annotations

import random
import tracemalloc

import pytest

from agent.process.event_ring import BLOCK_EVENTS, EventRing

IDS = ("00aa", "00bb", "aa", None)


@pytest.mark.parametrize("seed", range(20))
def test_ring_is_the_end_of_a_list(seed):
    chance = random.Random(seed)
    most = chance.choice([1, BLOCK_EVENTS - 1, BLOCK_EVENTS, BLOCK_EVENTS + 1, 3 * BLOCK_EVENTS, 250])
    ring, expected = EventRing(most), []
    for _ in range(20):
        events = [
            {
                "id": chance.choices(IDS, (100, 1, 5, 5))[0],
                "value": chance.choices((chance.random(), "00bb", "caf\udce9"), (200, 5, 1))[0],
            }
            for _ in range(chance.choice([0, 1, 10, BLOCK_EVENTS, 100]))
        ]
        before, as_it_was = ring.last(), expected
        if chance.random() < 0.2:
            ring.add_earlier(events)
            expected = (events + expected)[-most:]
        else:
            ring.add(events)
            expected = (expected + events)[-most:]
        count = chance.randint(1, 2 * most)
        assert (list(before), list(ring.last()), list(ring.last(count))) == (
            as_it_was,
            expected,
            expected[-count:],
        )
        for node in IDS[:-1]:
            assert list(ring.about(node)) == [event for event in expected[::-1] if event["id"] == node]


def test_full_ring_takes_few_blocks_of_memory():
    ring = EventRing(4096)
    tracemalloc.start()
    try:
        ring.add(
            {"at_ms": n, "id": IDS[n % 2], "reason": f"it exited with status {n}"} for n in range(10_000)
        )
        kept = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*event_ring.py")]).traces
    finally:
        tracemalloc.stop()
    assert len(kept) < 500
    assert sum(block.size for block in kept) < 100_000
