"""The watchdog of a daemon ends with its process."""

import asyncio
from pathlib import Path

import pytest

from agent.programs.supervisor import daemon_process
from tests.agent.programs.supervisor.supervisor_fixture import sh, supervised


@pytest.mark.real_time
def test_watchdog_does_not_fire_after_a_clean_exit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("EARLY_EXIT_S", "ABORT_TIMEOUT_S", "KILL_TIMEOUT_S"):
        monkeypatch.setattr(daemon_process, name, 0.0)

    async def play() -> None:
        async with supervised(tmp_path, sh("exit 0", watchdog_s=1.0)) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_event("exited_cleanly")
            await asyncio.sleep(1.2)
            assert harness.failures == []

    asyncio.run(play())
