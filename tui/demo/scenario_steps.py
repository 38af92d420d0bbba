"""Helpers for the test scenarios of `qd demo --check`: running `qd`, and waiting for a condition."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from agent.system.home import Home
from agent.system.home.spawn import agent_environment
from discovery.errors import QuarterdeckError

POLL_INTERVAL_S = 0.05


class ScenarioFailed(QuarterdeckError):
    """Raised if the fleet doesn't behave as a test scenario expects. The message describes the actual behaviour."""


class CommandResult(NamedTuple):
    status: int
    stdout: str
    stderr: str


async def run_qd(home: Home, *args: str) -> CommandResult:
    """Runs `qd` as a subprocess with `home` as its configuration folder, and returns its exit status and output."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "tui.cli", *args, "--home", str(home.root)),
        env=agent_environment(home),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    stdout, stderr = (output.decode("utf-8", "replace").strip() for output in await process.communicate())
    return CommandResult(process.returncode or 0, stdout, stderr)


async def require_qd(home: Home, command: str, *args: str) -> None:
    """Runs a `qd` command. Raises ScenarioFailed if it fails."""
    result = await run_qd(home, command, *args)
    if result.status:
        raise ScenarioFailed(f"qd {command}: exit {result.status}: {result.stderr}")


async def wait_until(condition: Callable[[], Awaitable[bool]], timeout_s: float, description: str) -> None:
    """Polls `condition` until it returns True, and retries failed requests. Raises ScenarioFailed after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    while True:
        cause = ""
        try:
            if await condition():
                return
        except ScenarioFailed:
            raise
        except QuarterdeckError as error:
            cause = f": {error}"
        if time.monotonic() > deadline:
            raise ScenarioFailed(f"timed out after {timeout_s:g} s waiting for {description}{cause}")
        await asyncio.sleep(POLL_INTERVAL_S)
