"""Daemons inherit no descriptor, blocked signal or private variable of the agent."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from tests.agent.programs.supervisor.supervisor_fixture import environment_of, spec, supervised
from tests.needs import needs
from tests.waiting import async_wait_until

pytestmark = pytest.mark.real_time


def test_daemon_started_by_agent_inherits_no_descriptor_and_no_blocked_signal(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("root only")
    fd = os.open(secret, os.O_RDONLY)
    os.set_inheritable(fd, True)
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR1})

    async def play() -> None:
        async with supervised(tmp_path / "place", spec("sleep", "100")) as harness:
            await harness.supervisor.start("d")
            proc = Path(f"/proc/{harness.pid()}")
            await async_wait_until(
                lambda: {path.name for path in (proc / "fd").iterdir()} == {"0", "1", "2"},
                "it has loaded its libraries, and nothing else is open",
                step_s=0.005,
            )
            masks = dict(
                line.split(":\t") for line in (proc / "status").read_text().splitlines() if ":\t" in line
            )
            assert int(masks["SigBlk"], 16) == 0
            assert signal.SIGUSR1 in signal.pthread_sigmask(signal.SIG_BLOCK, ()), "the agent's own stay"
            await harness.supervisor.stop("d", 10_000)
            assert (await harness.wait_for_event("exited_cleanly")).reason == ""

    try:
        asyncio.run(play())
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        os.close(fd)


@needs(root=True)
def test_daemon_of_other_user_inherits_no_variable_of_the_agents_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = (
        "XDG_RUNTIME_DIR",
        "DBUS_SESSION_BUS_ADDRESS",
        "CREDENTIALS_DIRECTORY",
        "SUDO_USER",
        "SSH_CONNECTION",
    )
    for name in names:
        monkeypatch.setenv(name, "the agent's")

    async def play() -> None:
        async with supervised(
            tmp_path, spec("sleep", "100", user="nobody", cwd="/"), spec("sleep", "100", name="own")
        ) as harness:
            await harness.supervisor.start("d")
            await harness.supervisor.start("own")
            assert "the agent's" not in environment_of(harness.pid()).values()
            kept = {
                name for name, value in environment_of(harness.pid("own")).items() if value == "the agent's"
            }
            assert kept == {"XDG_RUNTIME_DIR", "DBUS_SESSION_BUS_ADDRESS"}

    asyncio.run(play())
