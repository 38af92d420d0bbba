"""Starts jobs, changes them and follows them, whichever agent answers."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from agent.core.api.jobs import JOB_OUTPUT, JobOutput, JobOutputRequest
from agent.core.lists.decode_row import decode_row
from agent.core.lists.jobs import JOBS, ListedJob
from agent.core.lists.list_spec import Row
from agent.core.ops.message import NOT_AUTHORISED_CODES
from discovery.errors import QuarterdeckError, Refused, Unreachable
from tui.model.ops.job_plan import has_ended
from tui.ops.find_by_id import find_id

if TYPE_CHECKING:
    from tui.client.client import Client

LOOK_EVERY_S = 0.5
SILENT_S = 660.0
"""Time without any agent that answers. The one that we use may be rebooted, too."""
OUTPUT_S = 20.0


async def list_jobs(client: Client) -> list[Row]:
    """Returns the jobs of the agent's mesh, newest first, in wire form so that `--json` prints every key."""
    return (await client.fetch(JOBS)).rows


def _by_id(rows: Sequence[Row]) -> dict[str, Row]:
    return {job.id: row for job, row in zip(JOBS.typed_rows(rows), rows, strict=True)}


def find_job(text: str, rows: Sequence[Row]) -> Row:
    """Returns the job with this id, or with this beginning or end of it. Refused `unknown`, `ambiguous`."""
    jobs = _by_id(rows)
    return jobs[find_id(text, jobs, "job", "qd jobs")]


def change_fields(verb: str, row: Mapping[str, object], *, retry: bool = False) -> dict[str, object]:
    """Returns the arguments of an op that changes a job. When resumed, it goes on without the hosts that failed, or with
    `retry` they begin again."""
    (job,) = JOBS.typed_rows([row])
    failed = [host["node_id"] for host in job.hosts if host["failed"]] if verb == "job_resume" else []
    return {"job": job.id, "retry" if retry and failed else "skip": failed}


class JobFollower:
    """Reads one job again and again, over another agent when the first one is gone. `attach()` finds an agent."""

    def __init__(self, job_id: str, client: Client, attach: Callable[[], Awaitable[Client]]) -> None:
        self._job_id = job_id
        self._client = client
        self._attach = attach

    async def rows(self) -> AsyncGenerator[Row, None]:
        """Yields the job whenever it has changed, until it has ended. Raises Unreachable after SILENT_S without an agent
        that knows the job."""
        last: Row | None = None
        heard = time.monotonic()
        while True:
            if (row := await self._read()) is not None:
                heard = time.monotonic()
                if row != last:
                    last = row
                    yield row
                if has_ended(decode_row(ListedJob, row)):
                    return
            if time.monotonic() - heard > SILENT_S:
                raise Unreachable(
                    f"job {self._job_id}: no agent responds; the job continues without this command"
                )
            await asyncio.sleep(LOOK_EVERY_S)

    async def _read(self) -> Row | None:
        """Returns the job, or None if no agent knows it now. Raises Refused once the key has lost its rights."""
        try:
            rows = await list_jobs(await self._reach())
        except (QuarterdeckError, TimeoutError) as error:
            if isinstance(error, Refused) and error.code in NOT_AUTHORISED_CODES:
                raise
            return None
        return _by_id(rows).get(self._job_id)

    async def _reach(self) -> Client:
        if self._client.closed:
            self._client = await self._attach()
        return self._client

    async def output(self, node: str) -> list[JobOutput]:
        """Returns the output of the job's command on a node, as `{"out": bytes}` and `{"err": bytes}`; empty if it can't be
        read any more."""
        found: list[JobOutput] = []
        until = time.monotonic() + OUTPUT_S
        while time.monotonic() < until:
            found.clear()
            try:
                async with asyncio.timeout(OUTPUT_S):
                    client = await self._reach()
                    request = JobOutputRequest(job=self._job_id, node=node)
                    async for item in client.link.stream(JOB_OUTPUT, request):
                        found.append(item)
                return found
            except Refused:
                return []
            except (QuarterdeckError, TimeoutError):
                await asyncio.sleep(LOOK_EVERY_S)
        return found
