"""Detects from an engine's list of containers that none has changed, so that an idle poll needn't inspect each one."""

import asyncio
import logging
import re
import time
from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec

from agent.host.services.containers.container_inspection import inspect_container
from agent.host.services.containers.container_state import container_health
from agent.host.services.containers.container_units import is_asleep, running_engines
from agent.host.services.containers.docker_api import DockerApi
from agent.host.services.service import Service
from agent.protocol.reading import NEVER
from discovery.errors import Refused, Unreachable
from discovery.time_units import HOUR_S, MINUTE_S

logger = logging.getLogger(__name__)

TIMEOUT_S = 3.0
REREAD_S = 900.0
"""Interval at which a change is assumed. The list omits some settings, such as the restart policy."""
_AGE = re.compile(r"(?:Up|Exited \(-?\d+\)) (?:About an?|(\d+)) (second|minute|hour|day|week|month|year)s?")
_UNIT_S = {"second": 1, "minute": MINUTE_S}

type KnownRows = Mapping[Path, Mapping[str, Service]]
"""The rows of the last inspection, by engine socket and container id."""


class _Summary(msgspec.Struct, rename="pascal"):
    """Entry of an engine's list of containers."""

    id: str
    names: tuple[str, ...]
    state: str
    status: str
    """Text such as `Up 3 hours (healthy)`, `Exited (1) 2 days ago` or `Created`."""


class ContainerChanges:
    """Compares the containers of all engines with their state at the previous call."""

    def __init__(self) -> None:
        self._fingerprint: int | None = None
        self._compared_at = NEVER
        self._changed_at = NEVER

    async def may_have_changed(self, known: KnownRows, watched: Collection[Path]) -> bool:
        """Returns False only if no container has started, exited or changed its health since the previous call.

        `watched` has the sockets of the Podman engines whose folders the caller watches. Those aren't woken needlessly.
        """
        now_s = time.monotonic()
        previous = self._fingerprint
        interval_s = 0.0 if previous is None else now_s - self._compared_at + TIMEOUT_S
        self._compared_at = now_s
        try:
            async with asyncio.timeout(TIMEOUT_S):
                self._fingerprint = await _read_fingerprint(interval_s, known, watched)
        except (Refused, Unreachable, OSError, ValueError, msgspec.DecodeError) as error:
            logger.debug("can't compare the lists of containers: %s", type(error).__name__)
            self._fingerprint = None
        is_same = previous is not None and self._fingerprint == previous
        if is_same and now_s - self._changed_at < REREAD_S:
            return False
        self._changed_at = now_s
        return True


async def _read_fingerprint(interval_s: float, known: KnownRows, watched: Collection[Path]) -> int | None:
    """Returns a hash of the states of the containers; None if one may have started or exited within `interval_s`."""
    engines, gaps, _ = await running_engines()
    states: set[object] = set(gaps)
    for engine in engines:
        rows = known.get(engine.socket, {})
        health_checked = {container_id for container_id, row in rows.items() if row.health_check}
        # Podman's folders show neither a health check nor the start of a container that has exited.
        needs_list = bool(health_checked) or any(row.bad for row in rows.values())
        states.add(engine.socket)
        if engine.socket in watched and is_asleep(engine) and not needs_list:
            continue
        listed = await engine.send_raw("GET", "/containers/json", {"all": "1"})
        for summary in msgspec.json.decode(listed, type=list[_Summary]):
            # Only the uptime shows that a container has crashed and restarted between two calls.
            age = _AGE.match(summary.status)
            if summary.state != "created" and _minimum_age_s(age) <= interval_s:
                return None
            health = summary.status[age.end() :] if age else ""
            # The list lacks the error of a failed start or health check. That of Podman also lacks the health.
            is_healthy = "(healthy)" in health or (not health and summary.id not in health_checked)
            is_complete = summary.state == "running" and is_healthy
            details = health if is_complete else await _inspected_state(engine, summary.id)
            states.add((summary.id, summary.names, summary.state, details))
    return hash(frozenset(states))


def _minimum_age_s(age: re.Match[str] | None) -> float:
    """Returns the fewest seconds that an age such as `About a minute` can mean. Engines round hours and longer units."""
    if age is None:
        return 0
    count, unit = age.groups()
    return int(count or 1) * _UNIT_S[unit] if unit in _UNIT_S else HOUR_S


async def _inspected_state(engine: DockerApi, container_id: str) -> str:
    container = await inspect_container(engine, container_id)
    if container is None:
        return ""
    return repr((container.state.get("Error"), container_health(container.state)))
