"""Present trouble of this node, by its daemons, and the services and disks of its host."""

from __future__ import annotations

from collections.abc import Callable

from agent.host.changes.trouble import trouble_began_ms
from agent.host.services.failed_services import FailedServices
from agent.process.event_log import wall_ms
from agent.rpc.local_node import LocalNode


class NodeTrouble:
    """Present trouble of this node. Each of `others` returns when some other trouble of its host began, if there is any."""

    def __init__(
        self, local_node: LocalNode, failed_services: FailedServices, *others: Callable[[], int | None]
    ) -> None:
        self._others = others
        self._local_node = local_node
        self._failed_services = failed_services

    async def began_ms(self) -> int | None:
        """Returns when the latest trouble began, or None if there is none."""
        failures = [*self._local_node.failures(), *await self._failed_services.rows()]
        began = (
            trouble_began_ms(self._local_node.daemons(), failures, wall_ms()),
            *(of() for of in self._others),
        )
        return max((at_ms for at_ms in began if at_ms is not None), default=None)

    async def is_well(self) -> bool:
        return await self.began_ms() is None
