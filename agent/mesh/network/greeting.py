"""Finds out which addresses of a host take a new connection. Agents and sshd both speak first, with `SSH-`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from agent.core.ops.exec_args import WAYS_MAX, AccessAddress
from discovery.member import Addr

NOTE_S, AGAIN_S = 2.0, 5.0
"""Time for a greeting before a change, and after it: a slow answer is no lock-out."""


def ways_to(addrs: Iterable[Addr], ssh_port: int | None) -> list[AccessAddress]:
    """Returns the ways to the agent at these addresses, and to the sshd of its host."""
    ways = []
    for host, port in addrs:
        ways += [
            AccessAddress("agent", host, port),
            *([AccessAddress("sshd", host, ssh_port)] if ssh_port else []),
        ]
    return list(dict.fromkeys(ways))[:WAYS_MAX]


async def open_ways(ways: Iterable[AccessAddress], timeout_s: float) -> list[AccessAddress]:
    """Returns the ways on which a new connection is greeted within `timeout_s`."""
    tried = list(ways)
    greeted = await asyncio.gather(*(_is_greeted(way, timeout_s) for way in tried))
    return [way for way, is_open in zip(tried, greeted, strict=True) if is_open]


async def _is_greeted(way: AccessAddress, timeout_s: float) -> bool:
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(way.host, way.port)
            try:
                while (line := await reader.readline()) and not line.startswith(b"SSH-"):
                    pass  # RFC 4253 allows other lines before it
                return bool(line)
            finally:
                writer.close()
    except (OSError, ValueError):
        return False


def ways_text(ways: Iterable[AccessAddress]) -> str:
    """Names the ways, with one address for each service."""
    return " and ".join({way.service: str(way) for way in ways}.values())


def lockout_text(closed: Iterable[AccessAddress], source: str) -> str:
    """Returns why a change is not confirmed."""
    ways = ways_text(closed)
    return (
        f"{source} could connect to {ways} before the change, and can't now; wait for the rollback, or keep the change with "
        "`qd confirm --force`"
    )
