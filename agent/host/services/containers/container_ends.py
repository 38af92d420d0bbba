"""Decides which exits of containers without a restart policy should alert. Most such containers are experiments."""

import logging
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from agent.host.services.containers.container_inspection import Container
from agent.host.services.containers.container_state import is_orchestrated, mapping, parse_time_ms
from agent.host.services.containers.container_units import ended_with_engine
from agent.system.runtime.event_log import wall_ms

logger = logging.getLogger(__name__)

CONTAINER_EXITS_KEY = "container ends"
"""Key under which the agent's journal stores the container exits that alert."""
LONG_RUN_MS = 600_000
SHUTDOWN_MS = 30_000
"""Delay before a container's exit is stored, so that exits caused by a host shutdown are never stored."""
STORED_EXITS_MAX = 100


def is_meant_to_run(details: Mapping[str, object], *, is_established: bool = False) -> bool:
    """Returns True if an exited container looks like a permanent service rather than an experiment.

    That applies to a Compose service, and to a container without a terminal that ran for at least ten minutes.
    `is_established` means that a recent earlier run lasted that long.
    """
    config = mapping(details.get("Config"))
    state = mapping(details.get("State"))
    labels = mapping(config.get("Labels"))
    if is_orchestrated(details):
        return False
    if "com.docker.compose.config-hash" in labels:
        return labels.get("com.docker.compose.oneoff") != "True"
    started_ms = parse_time_ms(state.get("StartedAt"))
    ended_ms = parse_time_ms(state.get("FinishedAt")) or 0
    if config.get("Tty") or not started_ms:
        return False
    return is_established or ended_ms - started_ms >= LONG_RUN_MS


class ExitTracker:
    """Decides which container exits raise an alert, and remembers those exits across agent restarts.

    An exit counts only if the agent and the container engine were both running at the time. `store` is a callback that
    saves the list of exits, and `stored` is the list that it saved before the restart.
    """

    def __init__(self, stored: Sequence[str] = (), store: Callable[[list[str]], object] = list) -> None:
        self._alerted_exits = list(stored)
        self._store = store
        self._up_since_ms: dict[Path, int] = {}

    def mark_engine_up(self, socket: Path) -> None:
        self._up_since_ms.setdefault(socket, wall_ms())

    def mark_engine_down(self, socket: Path) -> None:
        self._up_since_ms.pop(socket, None)

    def was_observed(self, container: Container) -> bool:
        """Returns True if the agent was running, and could read the engine, when a container last exited."""
        up_since_ms = self._up_since_ms.get(container.engine.socket)
        return up_since_ms is not None and _ended_ms(container) >= up_since_ms

    def has_alerted(self, container: Container) -> bool:
        """Returns True if a container's last exit is stored as a failure."""
        return _exit_key(container) in self._alerted_exits

    async def should_alert(self, container: Container, *, is_established: bool) -> bool:
        """Returns True if the failure of a container without a restart policy should alert."""
        if self.has_alerted(container):
            return True
        if not is_meant_to_run(container.details, is_established=is_established):
            return False
        if not self.was_observed(container):
            return False
        return not await ended_with_engine(container.engine, _ended_ms(container))

    def record_alert(self, container: Container) -> None:
        """Stores that a container's last exit was a failure, so that its alert survives a restart of the agent."""
        is_settled = wall_ms() - _ended_ms(container) >= SHUTDOWN_MS
        if is_settled and not self.has_alerted(container):
            logger.debug("container %s was meant to keep running; storing its exit", container.name)
            self._alerted_exits = [*self._alerted_exits, _exit_key(container)][-STORED_EXITS_MAX:]
            self._store(self._alerted_exits)


def _ended_ms(container: Container) -> int:
    return parse_time_ms(container.state.get("FinishedAt")) or 0


def _exit_key(container: Container) -> str:
    return f"{container.id[:12]} {_ended_ms(container)}"
