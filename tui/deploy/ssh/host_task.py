"""Tracks the progress and result of each host in `qd deploy` and `qd undeploy`."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from discovery.errors import LocalError, QuarterdeckError
from tui.exit_codes import FAILED, NOT_AUTHORISED, OK, UNREACHABLE, status_of
from tui.ops.scope import print_notice
lazy from tui.deploy.ssh.ssh_login import HostError, destination

logger = logging.getLogger(__name__)

KEYS = ("host", "node", "result", "step", "reason", "version", "took_ms")
STEP_TEXTS = {
    "connect": "connect",
    "look": "inspect the host",
    "pack": "pack the software",
    "copy": "copy the software",
    "join": "join the mesh",
    "admit": "admit the host",
    "start": "start the agent",
    "upgrade": "upgrade the agent",
    "self-test": "pass the self-test",
    "meet": "reach the other hosts",
    "tag": "set the tags",
    "rename": "rename the host",
    "drain": "drain the host",
    "remove": "remove the agent",
    "forget": "end the membership",
}


@dataclass
class HostTask:
    """The current step, exit status and result row of one host in `qd deploy` or `qd undeploy`."""

    to: str
    """The ssh destination from the command line: `[USER@]HOST`."""
    row: dict[str, Any] = field(default_factory=lambda: dict.fromkeys(KEYS))
    ssh_options: Sequence[str] = ()
    """Extra `ssh -o` values for this host, passed after the options from the command line."""
    step: str = "connect"
    status: int = OK
    began: float = field(default_factory=time.monotonic)

    def __post_init__(self) -> None:
        self.row["host"] = self.to.rpartition("@")[2]

    def report(self, text: str) -> None:
        print_notice(f"{self.row['host']}: {text}")

    def end(self, result: str, **more: Any) -> None:
        took_ms = round((time.monotonic() - self.began) * 1000)
        self.row |= {"result": result, "took_ms": took_ms, **more}
        logger.debug("%s: %s at step %s after %d ms", self.row["host"], result, self.step, took_ms)

    def fail(self, reason: str, status: int = FAILED) -> None:
        self.status = status
        self.end("failed", step=self.step, reason=reason)
        self.report(f"failed to {STEP_TEXTS[self.step]}")

    def fail_with(self, error: QuarterdeckError) -> None:
        self.fail(str(error), FAILED if isinstance(error, LocalError) else status_of(error))

    async def guarded[T](self, work: Awaitable[T]) -> T | None:
        """Awaits `work` and returns its result. On an error, marks only this host as failed and returns None."""
        try:
            return await work
        except HostError as error:
            if error.login:
                self.fail(str(error), NOT_AUTHORISED)
            elif error.unreachable:
                self.fail(str(error), UNREACHABLE)
            else:
                self.fail(str(error))
        except QuarterdeckError as error:
            self.fail_with(error)
        return None


def host_tasks(hosts: Sequence[str]) -> list[HostTask]:
    return [HostTask(destination(host)) for host in dict.fromkeys(hosts)]


async def gather_successful[T](steps: Iterable[Awaitable[T | None]]) -> list[T]:
    """Runs per-host steps concurrently and returns their results, omitting the None of each failed host."""
    return [host for host in await asyncio.gather(*steps) if host is not None]
