"""RPC methods for rolling jobs: list them, start a job on a host, and read a host's output and health."""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass

from agent.jobs.job_manager import CALL_S, JobManager
from agent.protocol.api.jobs import (
    IMAGE_PLAN,
    IMAGE_PLAN_TIMEOUT_S,
    JOB_BEGIN,
    JOB_LACKS,
    JOB_OUTPUT,
    ImagePlan,
    ImagePlanRequest,
    JobBeginRequest,
    JobLacksResponse,
    JobOutput,
    JobOutputRequest,
    JobRequest,
)
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.ops.message import is_op_id
from agent.rpc.routing.forward import Forwarder
from discovery.errors import Refused
from discovery.links import Handler, Link
from discovery.rpc import Empty
lazy from agent.exec.remote_command import RemoteCommand
lazy from agent.jobs.image_preview import preview_images
lazy from agent.jobs.turn_state import COMMAND_FOLDER


@dataclass
class JobMethods:
    manager: JobManager
    forwarder: Forwarder

    async def jobs(self, query: Query) -> Listing:
        """Returns the jobs of this mesh, newest first."""
        return Listing(self.manager.rows())

    async def begin(self, link: Link, request: JobBeginRequest) -> Empty:
        """Starts this host's part of the job. Raises Refused as `JobManager.begin_turn` does."""
        await self.manager.begin_turn(_job_id(request), request["attempt"])
        return {}

    async def unmet(self, link: Link, request: JobRequest) -> JobLacksResponse:
        """Returns the local services that are worse than before the job."""
        unmet = await self.manager.unmet(_job_id(request))
        return {
            "lacks": [[condition.name, condition.detail, condition.settling] for condition in unmet],
            "unread": [condition.name for condition in unmet if condition.is_read_failure],
        }

    async def output(self, link: Link, request: JobOutputRequest) -> AsyncGenerator[JobOutput]:
        """Streams the output of a job's command on the node `node`, until the command ends.

        Raises Refused `no_output` if that node has no record of a command for the job.
        """
        job_id = _job_id(request)
        target = await self.forwarder.requested_node(link, request.get("node"))
        if target is not None:
            async for item in self.forwarder.stream(target, JOB_OUTPUT, JobOutputRequest(job=job_id)):
                yield item
            return
        command = RemoteCommand.find(self.manager.folder / job_id / COMMAND_FOLDER)
        if command is None:
            raise Refused("no_output", f"job {job_id}: no output on this host")
        waiting = asyncio.create_task(command.wait())
        try:
            async for piece in command.output():
                if not piece.kind:
                    yield {}
                elif piece.kind == "out":
                    yield {"out": piece.data}
                else:
                    yield {"err": piece.data}
        finally:
            waiting.cancel()

    async def image_plan(self, link: Link, request: ImagePlanRequest) -> ImagePlan:
        """Returns what an update or rollback of images would do on the host `node`."""
        target = await self.forwarder.requested_node(link, request.get("node"))
        if target is not None:
            plan, _ = await self.forwarder.call(target, IMAGE_PLAN, request, IMAGE_PLAN_TIMEOUT_S + CALL_S)
            return plan

        return await preview_images(self.manager.folder.parent, request)

    def methods(self) -> dict[str, Handler]:
        return {
            **IMAGE_PLAN.serve(self.image_plan),
            **JOB_BEGIN.serve(self.begin),
            **JOB_LACKS.serve(self.unmet),
            **JOB_OUTPUT.serve(self.output),
        }


def _job_id(request: JobRequest) -> str:
    text = request["job"]
    if not is_op_id(text):
        raise Refused("no_job", "not a job id")
    return text
