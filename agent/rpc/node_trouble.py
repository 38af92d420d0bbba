"""Present trouble of this node, by its daemons and the services of its host."""

from __future__ import annotations

from agent.host.changes.trouble import trouble_began_ms
from agent.host.services.failed_services import FailedServices
from agent.process.event_log import wall_ms
from agent.rpc.local_node import LocalNode


class NodeTrouble:
    """Present trouble of this node."""

    def __init__(self, local_node: LocalNode, failed_services: FailedServices) -> None:
        self._local_node = local_node
        self._failed_services = failed_services

    async def began_ms(self) -> int | None:
        """Returns when the latest trouble began, or None if there is none."""
        failures = [*self._local_node.failures(), *await self._failed_services.rows()]
        return trouble_began_ms(self._local_node.daemons(), failures, wall_ms())

    async def is_well(self) -> bool:
        return await self.began_ms() is None
