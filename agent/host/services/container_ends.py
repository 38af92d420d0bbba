"""Decides of which ends of containers without a restart policy a person has to hear. Most are somebody's experiment."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from agent.host.services.container_state import mapping, parse_time_ms
from agent.host.services.container_units import ended_with_engine
from agent.host.services.docker_api import DockerApi
from agent.process.event_log import wall_ms

ENDS = "container ends"
"""Name of the fact in the journal."""
LONG_RUN_MS = 600_000
SHUTDOWN_MS = 30_000
"""Time in which a shutdown that has ended a container would have ended the agent, too."""
KEPT_MAX = 100


def is_meant_to_run(details: Mapping[str, object]) -> bool:
    """Returns True for a service of Compose, and for a container without a terminal that had run for ten minutes."""
    config, state = mapping(details.get("Config")), mapping(details.get("State"))
    labels = mapping(config.get("Labels"))
    if "com.docker.compose.config-hash" in labels:
        return labels.get("com.docker.compose.oneoff") != "True"
    started_ms, ended_ms = (parse_time_ms(state.get(key)) for key in ("StartedAt", "FinishedAt"))
    return not config.get("Tty") and (ended_ms or 0) - (started_ms or ended_ms or 0) >= LONG_RUN_MS


class WatchedEnds:
    """Knows the ends that came while agent and engine ran. `store` keeps them for the next agent, which gets them as
    `known`."""

    def __init__(self, known: Sequence[str] = (), store: Callable[[list[str]], object] = list) -> None:
        self._known = list(known)
        self._store = store
        self._answering_since_ms: dict[Path, int] = {}

    def engine_answers(self, socket: Path) -> None:
        self._answering_since_ms.setdefault(socket, wall_ms())

    def engine_has_ended(self, socket: Path) -> None:
        self._answering_since_ms.pop(socket, None)

    async def counts(self, engine: DockerApi, container_id: str, details: Mapping[str, object]) -> bool:
        """Returns True if a person has to hear that this container has ended badly."""
        ended_ms = parse_time_ms(mapping(details.get("State")).get("FinishedAt")) or 0
        end = f"{container_id[:12]} {ended_ms}"
        if end in self._known:
            return True
        if not is_meant_to_run(details) or ended_ms < self._answering_since_ms.get(engine.socket, 2**53):
            return False
        if await ended_with_engine(engine, ended_ms):
            return False
        if wall_ms() - ended_ms >= SHUTDOWN_MS:
            self._known = [*self._known, end][-KEPT_MAX:]
            self._store(self._known)
        return True
