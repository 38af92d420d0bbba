"""Finds the hosts whose agent can never patch or reboot, so that such a job is refused before it starts."""

import asyncio
import logging
from dataclasses import dataclass

from agent.context.node_context import NodeContext
from agent.jobs.host_reboot import find_reboot_command
from agent.mesh.federation.fanout import Fanout
from agent.protocol.api.jobs import JOB_OBSTACLES, JobObstacle, JobObstaclesRequest, JobObstaclesResponse
from agent.system.processes.machine import machine
from agent.system.processes.reader import Reader, ReaderFailed
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.links import Link
from discovery.member import Member

logger = logging.getLogger(__name__)

TIMEOUT_S = 7.0
_PATCH_OBSTACLE = Reader("agent.patches.reading:find_patch_obstacle", str, str, is_heavy=False)


@dataclass
class JobObstacles:
    context: NodeContext
    fanout: Fanout

    async def find(self, link: Link, request: JobObstaclesRequest) -> JobObstaclesResponse:
        """Returns the reason for each requested host that can't patch or reboot. Each other host is queried about itself."""

        def request_for(member: Member) -> JobObstaclesRequest:
            return {**request, "hosts": [id_text(member.id)]}

        wanted = set(request["hosts"])
        others = [member for member in self.fanout.live_members() if id_text(member.id) in wanted]
        by_host, responses = await asyncio.gather(
            self._find_own(request),
            self.fanout.call_all(others, JOB_OBSTACLES, request_for, TIMEOUT_S, needs=None),
        )
        for _, response in responses.received:
            by_host |= response.by_host
        return JobObstaclesResponse(by_host)

    async def _find_own(self, request: JobObstaclesRequest) -> dict[str, JobObstacle]:
        own_id = id_text(self.context.id)
        if own_id not in request["hosts"]:
            return {}
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if request["reboots"]:
                    await find_reboot_command(self.context.settings.reboot_command)
                if request["patches"] and not machine().is_isolated:
                    reason = await _PATCH_OBSTACLE.run(self.context.name, TIMEOUT_S)
                    if reason:
                        raise Refused("no_patch", reason)
        except Refused as error:
            logger.debug("this host can't do the job: %s", error.code)
            return {own_id: JobObstacle(error.code, error.sentence)}
        except TimeoutError, ReaderFailed:
            # The job repeats both checks on this host before it changes anything.
            logger.debug("can't determine whether this host can do the job")
        return {}
