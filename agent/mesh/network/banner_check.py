"""Checks whether a host's agent and sshd accept new connections, by waiting for their `SSH-` banner."""

import asyncio
import logging
from collections.abc import Iterable

from agent.protocol.ops.exec_args import WAYS_MAX, AccessAddress
from discovery.member import Addr

logger = logging.getLogger(__name__)


BASELINE_TIMEOUT_S = 2.0
"""Timeout of the connection check before a change that could lock operators out of a host."""
RECHECK_TIMEOUT_S = 5.0
"""Timeout of the connection check after such a change. It is longer, so that a slow host isn't taken for a lock-out."""


def access_endpoints(addrs: Iterable[Addr], ssh_port: int | None) -> list[AccessAddress]:
    """Returns the endpoints to check: the agent at each address, and the host's sshd if `ssh_port` is set."""
    endpoints = []
    for host, port in addrs:
        endpoints.append(AccessAddress("agent", host, port))
        if ssh_port:
            endpoints.append(AccessAddress("sshd", host, ssh_port))
    return list(dict.fromkeys(endpoints))[:WAYS_MAX]


async def reachable_endpoints(endpoints: Iterable[AccessAddress], timeout_s: float) -> list[AccessAddress]:
    """Returns the endpoints that accept a new connection and send an SSH banner within `timeout_s`."""
    candidates = list(endpoints)
    results = await asyncio.gather(*(_sends_banner(endpoint, timeout_s) for endpoint in candidates))
    return [endpoint for endpoint, is_open in zip(candidates, results, strict=True) if is_open]


async def _sends_banner(endpoint: AccessAddress, timeout_s: float) -> bool:
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(endpoint.host, endpoint.port)
            try:
                while (line := await reader.readline()) and not line.startswith(b"SSH-"):
                    pass  # RFC 4253 allows other lines before it
                return bool(line)
            finally:
                writer.close()
    except (OSError, ValueError) as error:
        logger.debug("no banner from %s: %s", endpoint.service, type(error).__name__)
        return False


def endpoints_text(endpoints: Iterable[AccessAddress]) -> str:
    """Formats endpoints for a message, with one address per service."""
    return " and ".join({endpoint.service: str(endpoint) for endpoint in endpoints}.values())


def lockout_text(closed: Iterable[AccessAddress], source: str) -> str:
    """Returns the error message for a change after which `source` can no longer connect to the `closed` endpoints."""
    endpoints = endpoints_text(closed)
    return (
        f"{source} could connect to {endpoints} before the change, and can't now; wait for the rollback, "
        "or keep the change with `qd confirm --force`"
    )
