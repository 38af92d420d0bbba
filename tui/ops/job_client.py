"""Lists jobs and follows their progress and output, failing over between agents."""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, Awaitable, Callable

from agent.protocol.api.jobs import JOB_OUTPUT, JobOutput, JobOutputRequest
from agent.protocol.lists.jobs import JOBS, ListedJob
from agent.protocol.ops.job_args import REBOOT_MS
from agent.protocol.ops.message import NOT_AUTHORISED_CODES
from discovery.errors import QuarterdeckError, Refused, Unreachable
from tui.model.ops.job_plan import has_ended
from tui.ops.find_by_id import find_id
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5
UNREACHABLE_MARGIN_S = 60.0
"""Time to follow a job while no agent responds, beyond the time that the job waits for a host that reboots."""
OUTPUT_TIMEOUT_S = 20.0


async def find_job(client: Client, text: str) -> ListedJob:
    """Returns the job whose id equals, starts with or ends with `text`. Raises Refused `unknown` or `ambiguous`."""
    jobs = {job.id: job for job in (await client.fetch(JOBS)).rows}
    return jobs[find_id(text, jobs, "job", "qd jobs")]


def change_fields(verb: str, job: ListedJob, *, retry: bool = False) -> dict[str, object]:
    """Returns the arguments for pausing, resuming or cancelling a job.

    A resumed job skips its failed hosts, or restarts them if `retry` is set.
    """
    failed = [host.node_id for host in job.hosts if host.failed] if verb == "job_resume" else []
    action = "retry" if retry and failed else "skip"
    return {"job": job.id, action: failed}


class JobFollower:
    """Polls one job. If the connection closes, it calls `attach` to connect to another agent."""

    def __init__(self, job_id: str, client: Client, attach: Callable[[], Awaitable[Client]]) -> None:
        self._job_id = job_id
        self._client = client
        self._attach = attach

    async def rows(self) -> AsyncGenerator[ListedJob]:
        """Yields the job's row on every change, until the job ends.

        Raises Unreachable if no agent has reported the job for longer than a reboot may take.
        """
        previous: ListedJob | None = None
        last_seen_at = time.monotonic()
        away_ms = REBOOT_MS
        while True:
            job = await self._read()
            if job is not None:
                last_seen_at = time.monotonic()
                if job != previous:
                    previous = job
                    yield job
                if has_ended(job):
                    return
                away_ms = max([away_ms, *(host.away_ms or 0 for host in job.hosts)])
            if time.monotonic() - last_seen_at > away_ms / 1000 + UNREACHABLE_MARGIN_S:
                raise Unreachable(
                    f"job {self._job_id}: no agent responds; the job continues without this command"
                )
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _read(self) -> ListedJob | None:
        """Returns the job's row, or None if it is unavailable. Raises Refused if the key is no longer authorized."""
        try:
            client = await self._connected_client()
            jobs = (await client.fetch(JOBS)).rows
        except (QuarterdeckError, TimeoutError) as error:
            if isinstance(error, Refused) and error.code in NOT_AUTHORISED_CODES:
                raise
            logger.debug("polling job %s failed: %s", self._job_id, type(error).__name__)
            return None
        return next((job for job in jobs if job.id == self._job_id), None)

    async def _connected_client(self) -> Client:
        if self._client.closed:
            self._client = await self._attach()
        return self._client

    async def output(self, node: str) -> list[JobOutput]:
        """Returns the job's output on a node as `{"out": bytes}` and `{"err": bytes}` items. Empty if it is unavailable."""
        items: list[JobOutput] = []
        deadline = time.monotonic() + OUTPUT_TIMEOUT_S
        while time.monotonic() < deadline:
            items.clear()
            try:
                async with asyncio.timeout(OUTPUT_TIMEOUT_S):
                    client = await self._connected_client()
                    request = JobOutputRequest(job=self._job_id, node=node)
                    async for item in client.stream(JOB_OUTPUT, request):
                        items.append(item)
                return items
            except Refused as error:
                logger.debug("reading the job output of %s was refused: %s", node, error.code)
                return []
            except (QuarterdeckError, TimeoutError) as error:
                logger.debug("retrying the job output of %s after %s", node, type(error).__name__)
                await asyncio.sleep(POLL_INTERVAL_S)
        return items
