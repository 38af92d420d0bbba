"""Methods about jobs: the list, the output of a host, and the begin of its round."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

from agent.core.lists.listing import Listing, Query
from agent.core.ops.message import is_op_id
from agent.exec.jobs.job_manager import JobManager
from agent.mesh.network.call_params import text_of
from agent.rpc.forward import Forwarder
from discovery.errors import Refused
from discovery.links import Handler, Link


class JobMethods:
    """The list `jobs`, and the methods `job_output` and `job_begin`."""

    def __init__(self, jobs: JobManager, forwarder: Forwarder, name_of: Callable[[int], str]) -> None:
        self._jobs = jobs
        self._forwarder = forwarder
        self._name_of = name_of

    async def jobs(self, query: Query) -> Listing:
        """Returns the jobs of this mesh, newest first."""
        return Listing(self._jobs.rows(self._name_of))

    async def begin(self, link: Link, params: Any) -> Any:
        """Has this host begin its work in the job `job`. Refused as by `JobManager.begin_round`."""
        self._jobs.begin_round(_job_id(params))
        return {}

    async def output(self, link: Link, params: Any) -> AsyncIterator[Any]:
        """Yields the output of the command of `job` on the node `node`, as `{"out": bytes}` and `{"err": bytes}`, until the
        command ends. Refused `no_output`."""
        job_id = _job_id(params)
        target = await self._forwarder.requested_node(link, params)
        if target is not None:
            async for item in self._forwarder.stream(target, "job_output", {"job": job_id}):
                yield item
            return
        from agent.exec.remote_command import RemoteCommand  # late: few nodes ever need it

        command = RemoteCommand.find(self._jobs.folder / job_id / "command")
        if command is None:
            raise Refused("no_output", f"job {job_id}: no output on this host")
        waiting = asyncio.create_task(command.wait())
        try:
            async for piece in command.output():
                yield {piece.kind: piece.data} if piece.kind else {}
        finally:
            waiting.cancel()

    def methods(self) -> dict[str, Handler]:
        return {
            "job_begin": self.begin,
            "job_output": self.output,
        }


def _job_id(params: Any) -> str:
    text = text_of(params, "job")
    if not is_op_id(text):
        raise Refused("no_job", "not the id of a job")
    return text
