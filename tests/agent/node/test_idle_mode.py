"""A real node becomes quiet when nothing happens, and each kind of activity wakes it."""

import asyncio
import time

import pytest

from agent.host.changes.tracker import ChangeTracker
from agent.host.hardware.monitor import HardwareMonitor
from agent.host.services.failed_services import FailedServices
from agent.host.vitals import ProcessorLoad
from agent.node.idle_mode import IDLE_AFTER_S, QUIET_AFTER_S
from agent.patches.patch_watch import PatchWatch
from agent.system.runtime import ticker
from tests.agent.mesh.network.fake_members import fake_mesh
from tests.waiting import async_wait_until

ACTIVITIES = {
    "edited file": (0.1, lambda node: node.resources.context.home.operators_file.touch()),
    "journal record": (0.0, lambda node: node.resources.context.journal.append("test.record")),
    "change of access": (0.1, lambda node: node.network.access.changed.publish()),
    "event": (5.1, lambda node: node.resources.context.events.emit("keys.problem", reason="test")),
    "request for metrics": (5.1, lambda node: node.gossip.swim.request_loads(time.monotonic())),
}
"""The time within which each activity must end the quiet, and a function that causes it."""


@pytest.mark.slow
def test_node_is_quiet_until_there_is_activity_and_again_afterwards(tmp_path, monkeypatch):
    for reader in (HardwareMonitor, PatchWatch, ChangeTracker, FailedServices):  # they read the real host
        monkeypatch.setattr(reader, "run", lambda self: asyncio.Event().wait())
    monkeypatch.setattr(ProcessorLoad, "permille", lambda self: 10)
    monkeypatch.setattr("agent.host.vitals._memory_permille", lambda limits: (100, 0))
    monkeypatch.setattr("agent.host.vitals._disk_permille", lambda path: 100)

    async def scenario():
        async with fake_mesh(tmp_path, 0) as mesh:
            for name, (within_s, cause) in ACTIVITIES.items():
                await async_wait_until(
                    ticker.is_node_quiet, timeout_s=10 * (IDLE_AFTER_S + QUIET_AFTER_S), step_s=1
                )
                cause(mesh.node)
                await asyncio.sleep(within_s)
                assert not ticker.is_node_quiet(), name

    asyncio.run(scenario())
