"""What one member's change costs a node does not depend on how many there are. Counted in calls: no clock could tell."""

import asyncio
import sys
from pathlib import Path
from typing import Any

import pytest

from agent.checks import check_loop
from tests.agent.mesh.network.fake_members import FakeMesh, fake_mesh

SMALL, LARGE = 20, 1_000
MORE = (LARGE - SMALL) // 2
"""Calls that a change may cost more among many. If it cost something for each member, it were twice as many at least; a tick
of the node costs some hundred."""
TRIES = 15
TURNS = 5
"""Of the event loop: what rooms do about a change they do in the next, all changes together."""
CHANGES = ("change", "load", "ping", "come", "leave")


async def work_of(there: FakeMesh, change: str) -> int:
    """Calls for one change, and for all that follows from it at once; the least of several, for now and then a tick of the
    node falls into it. Gossip's own timers are stopped: on a busy machine they would find everybody late."""
    counted = []
    for _ in range(TRIES):
        count = 0

        def called(frame: Any, event: str, arg: Any) -> None:
            nonlocal count
            count += event == "call"

        there.swim.view.timers.clear()
        sys.setprofile(called)
        try:
            getattr(there, change)()
            for _ in range(TURNS):
                await asyncio.sleep(0)
        finally:
            sys.setprofile(None)
        counted.append(count)
    return min(counted)


@pytest.mark.slow
def test_change_of_one_member_costs_a_node_the_same_among_many_as_among_few(tmp_path: Path) -> None:
    async def run(size: int) -> dict[str, int]:
        async with fake_mesh(tmp_path / str(size), size) as there:
            await asyncio.sleep(0.5)  # what follows from the meeting itself
            return {change: await work_of(there, change) for change in CHANGES}

    few, many = asyncio.run(run(SMALL)), asyncio.run(run(LARGE))
    print(few, many)
    for change in CHANGES:
        assert many[change] <= few[change] + MORE, f"{change}: {few[change]} → {many[change]} calls"


@pytest.mark.slow
def test_change_that_another_mesh_follows_costs_the_same_among_many_as_among_few(tmp_path: Path) -> None:
    async def run(size: int) -> int:
        async with fake_mesh(tmp_path / str(size), size) as there:
            server = there.node.network.federation.directory_server

            async def follow() -> None:
                async for _ in server._own_frames():
                    pass

            def reported() -> None:
                there.change()
                server._update()

            following = asyncio.create_task(follow())
            await asyncio.sleep(0.5)
            there.reported = reported
            try:
                return await work_of(there, "reported")
            finally:
                following.cancel()
                await asyncio.gather(following, return_exceptions=True)

    few, many = asyncio.run(run(SMALL)), asyncio.run(run(LARGE))
    assert many <= few + MORE, f"{few} → {many} calls"


@pytest.mark.slow
def test_checks_learn_of_new_hosts_together_and_after_a_pause(tmp_path: Path, monkeypatch: Any) -> None:
    async def scenario() -> None:
        async with fake_mesh(tmp_path, LARGE) as there:
            inventory = there.node.network.federation.inventory
            checks = check_loop.CheckLoop(
                there.node.resources.context, there.swim, inventory, None, lambda node: False, None
            )
            await checks.close()  # the test takes the turns
            began, pause_s = check_loop.now(), 10 * there.swim.slowness

            def hosts_after(seconds: float) -> int:
                monkeypatch.setattr(check_loop, "now", lambda: began._replace(s=began.s + seconds))
                checks.turn()
                return len(checks.node.aggregator.roster.hosts) - 1

            assert hosts_after(0) == LARGE
            for _ in range(3):
                there.come()
                checks.members_changed()
                assert hosts_after(pause_s - 1) == LARGE
            assert hosts_after(pause_s + 1) == LARGE + 3

    asyncio.run(scenario())
