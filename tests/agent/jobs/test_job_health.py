"""The test "as well as before" while systemd, another host or the keepers of the checks give no answer."""

from __future__ import annotations

import asyncio
import os
import signal
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from agent.core.lists.listing import Report
from agent.core.lists.services import ListedService
from agent.core.unanswered import Unanswered
from agent.host.services.host_services import HostServices
from agent.jobs.as_before import lacks_text
from agent.jobs.job_health import JobHealth
from agent.jobs.round_state import RoundState
from agent.mesh.federation.fanout import Answers
from tests.agent.host.services.fake_systemd import FakeSystemd
from tests.agent.programs.test_adoption import run_scenario
from tests.needs import needs


@needs("dbus-daemon")
def test_silent_systemd_is_a_lack_before_and_after_a_turn(
    socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(there: FakeSystemd) -> None:
        there.add("web.service")
        services = HostServices({"node": "n1"}, daemons=list, adopted=dict, stopped_by=lambda name: None)
        unused: Any = None
        health, state = JobHealth(services, unused, unused, str), RoundState(job="job", began_ms=0)
        os.kill(there.bus_pid, signal.SIGSTOP)
        before = await health.note_before(state, ())
        assert state.services is None
        state.services = ["unit:web.service"]
        for lacks in (before, await health.lacks_here(state, 0), await health.lacks(state, 0, ())):
            assert lacks_text(lacks) == "systemd not read (systemd: no answer in time)"
        os.kill(there.bus_pid, signal.SIGCONT)

    monkeypatch.setattr("agent.host.services.systemd_services.LIST_TIMEOUT_S", 0.05)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{socket_folder}/none")
    run_scenario(socket_folder, monkeypatch, scenario)


@pytest.mark.parametrize(
    ("silent", "up", "text"),
    [
        ({"n2"}, [], "n2 not answering"),
        (set(), None, "checks not read (no host that keeps the checks answers)"),
        (set(), ["shop"], ""),
    ],
)
def test_nothing_is_noted_before_a_turn_until_all_have_answered(silent, up, text) -> None:
    web = ListedService(kind="daemon", name="web", state="running", enabled=True)
    services = Mock(services=AsyncMock(return_value=Report([msgspec.to_builtins(web)])))
    fanout = Mock(live_members=list, ask=AsyncMock(return_value=Answers(missing=Unanswered(silent))))
    health = JobHealth(services, Mock(up_urls=AsyncMock(return_value=up)), fanout, str)
    state = RoundState(job="job", began_ms=0)
    assert lacks_text(asyncio.run(health.note_before(state, ()))) == text
    assert (state.services, state.daemons, state.checks) == ((None, {}, []) if text else ([], {"web": 0}, up))
