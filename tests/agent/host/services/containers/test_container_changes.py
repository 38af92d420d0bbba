"""An idle poll skips the inspection of containers only if the engine's list proves that nothing has changed."""

import asyncio

import pytest

from agent.host.services.containers.container_changes import REREAD_S
from agent.host.services.containers.container_services import Containers
from tests.agent.host.services.fake_engine import ID, container_engine

HEALTHY = {"Health": {"Status": "healthy"}}
UNHEALTHY = {"Health": {"Status": "unhealthy"}}
CREATED = {"Status": "created", "Running": False, "Pid": 0}


@pytest.fixture
def poll_after(socket_folder, monkeypatch):
    """Returns a function that changes the container between two polls, and returns (was inspected, has failed)."""

    async def play(before, after, state_before=(), state_after=(), pause_s=30):
        async with container_engine(socket_folder, monkeypatch, 2 * REREAD_S) as engine:
            containers = Containers(dict, lambda name: None)
            engine.status_text = before
            engine.state.update(state_before)
            await containers.failed()
            assert await containers.failed(force=False) == []
            await asyncio.sleep(pause_s)
            engine.status_text = after
            engine.state.update(state_after)
            engine.is_silent = after is None
            engine.targets.clear()
            failed = await containers.failed(force=False)
            return any(ID in target for target in engine.targets), bool(failed or containers.unread())

    return lambda *args, **options: asyncio.run(play(*args, **options))


@pytest.mark.parametrize(
    ("before", "after", "is_inspected"),
    [
        ("Up 3 hours", "Up 3 hours", False),
        ("Up 45 seconds", "Up About a minute", False),
        ("Up 59 minutes (healthy)", "Up About an hour (healthy)", False),
        ("Up 3 hours", "Up 29 seconds", True),
        ("Up 20 seconds", "Up 20 seconds", True),
        ("Up 3 hours", "Up Less than a second", True),
        ("Up 3 hours", "Up 3 hours (Paused)", True),
        ("running", "running", True),
    ],
)
def test_container_is_inspected_if_it_may_have_restarted(poll_after, before, after, is_inspected):
    assert poll_after(before, after) == (is_inspected, False)


@pytest.mark.parametrize(
    "change",
    [
        ("Up 3 hours (healthy)", "Up 3 hours (unhealthy)", HEALTHY, UNHEALTHY),
        ("Up 3 hours", "Up 3 hours", HEALTHY, UNHEALTHY),
        ("Up 3 hours", "Exited (3) 5 seconds ago", {}, {"Status": "exited", "Running": False, "ExitCode": 3}),
        ("Created", "Created", CREATED, {"Error": "port is already allocated"}),
        ("Up 3 hours (unhealthy)", "Up 3 hours (unhealthy)", HEALTHY, UNHEALTHY),  # flapping
        ("Up 3 hours", None),
    ],
)
def test_failure_is_found_at_the_next_poll(poll_after, change):
    _, has_failed = poll_after(*change)
    assert has_failed


def test_unchanged_container_is_still_inspected_occasionally(poll_after):
    assert poll_after("Up 3 hours", "Up 3 hours", pause_s=REREAD_S) == (True, False)
