"""The `watch` stream of a large mesh: all rows once, and then the changed ones."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from agent.mesh.network.call_params import ROWS_PER_FRAME
from discovery.identity import id_text
from tests.agent.mesh.network.fake_members import FakeMesh, fake_mesh

SIZE = ROWS_PER_FRAME + 50


async def until_quiet(frames: AsyncIterator[Any]) -> tuple[dict[str, Any], set[str]]:
    """Returns the rows by id and the ids of departed nodes, from all frames up to the first one without any."""
    rows: dict[str, Any] = {}
    gone: set[str] = set()
    while True:
        frame = await anext(frames)
        rows |= {row["id"]: row for row in frame["rows"]}
        gone |= set(frame["gone"])
        if not frame["rows"] and not frame["gone"]:
            return rows, gone


def stopped(there: FakeMesh) -> None:
    """Stops the questions of gossip, so that changes come from the members alone."""
    there.swim.view.timers.clear()


@pytest.mark.slow
def test_watcher_gets_all_rows_once_and_then_changes(tmp_path: Path) -> None:
    async def run() -> None:
        async with fake_mesh(tmp_path, SIZE) as there:
            stopped(there)
            there.swim.request_loads = lambda now: None  # type: ignore[method-assign]
            await there.node.workload.vitals.close()
            frames = there.node.api.handlers._watch_methods.watch(None, {"events": 0})  # type: ignore[arg-type]
            rows, _ = await until_quiet(frames)
            assert len(rows) == SIZE + 1
            before = {member.key.id for member in there.members}
            there.leave()
            there.change()
            there.come()
            stopped(there)
            rows, gone = await until_quiet(frames)
            # The agent's own row can change at any time, for example when it has checked its code.
            rows.pop(id_text(there.swim.local.id), None)
            left = before - {member.key.id for member in there.members}
            assert gone == set(map(id_text, left)) and len(rows) == 2, rows.keys()
            await frames.aclose()

    asyncio.run(run())


def test_watcher_gets_present_and_past_loads(tmp_path: Path) -> None:
    async def run() -> None:
        async with fake_mesh(tmp_path, 20) as there:
            frames = there.node.api.handlers._watch_methods.watch(None, {"events": 0})  # type: ignore[arg-type]
            known: dict[str, Any] = {}
            while len([row for row in known.values() if row["cpu"] is not None and row["history"]]) < 21:
                frame = await anext(frames)
                for row in frame["rows"]:
                    known[str(row["id"])] = {"history": None, **known.get(str(row["id"]), {}), **row}
            await frames.aclose()

    asyncio.run(run())
