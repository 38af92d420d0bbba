"""Checks that this node reaches the others by UDP and by TCP. Gossip uses UDP; ops, logs and chains use TCP. A firewall
that drops one of the two leaves a mesh that looks healthy, or half healthy."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

from agent.mesh.network.connections import ConnectionPool
from discovery.errors import QuarterdeckError
from discovery.member import Addr, Member
from discovery.wording import some_names

SAMPLE_SIZE = 16
"""Number of members that are tried by TCP, chosen at random each time."""
CONNECT_TIMEOUT_S = 1.0
NAMES_SHOWN = 8


async def accepts_tcp(addrs: Sequence[Addr]) -> bool:
    """Returns True if one of these addresses accepts a new connection."""

    async def one(addr: Addr) -> bool:
        with contextlib.suppress(OSError, TimeoutError):
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(*addr)
            writer.transport.abort()
            return True
        return False

    return any(await asyncio.gather(*map(one, addrs)))


async def check_reachability(contacts: ConnectionPool, member: Member) -> bool:
    """Returns True if a member answers over an open link (the only way to a node behind NAT), or accepts a new
    connection."""
    if (link := contacts.open_link(member.id)) is not None:
        with contextlib.suppress(QuarterdeckError):
            await contacts.call_over(member.id, link, "hello", {}, CONNECT_TIMEOUT_S)
            return True
    return await accepts_tcp(contacts.usable_addrs(member))


async def check_members(
    others: Sequence[Member], lost: Mapping[int, float], by_tcp: Callable[[Member], Awaitable[bool]]
) -> dict[str, Any]:
    """Returns a check for `qd doctor` on the way to these members. `lost` are the members from which no datagram
    arrives."""
    sample = random.sample(others, min(SAMPLE_SIZE, len(others)))
    reachable = await asyncio.gather(*map(by_tcp, sample))
    unreachable = {
        "TCP": [member.record.name for member, reached in zip(sample, reachable, strict=True) if not reached],
        "UDP": [member.record.name for member in others if member.id in lost],
    }
    totals = {"TCP": len(sample), "UDP": len(others)}
    problems = [
        f"{way} can't reach {_name_list(failed, totals[way])}"
        for way, failed in unreachable.items()
        if failed
    ]
    if problems:
        text = f"{'; '.join(problems)}: open their ports for both in every firewall between"
        all_failed = any(len(failed) == totals[way] for way, failed in unreachable.items())
        return {"what": "others", "ok": False if all_failed else None, "text": text}
    count = f"{len(sample)} of {len(others)}" if len(others) > len(sample) else str(len(others))
    return {
        "what": "others",
        "ok": True,
        "text": f"{count} reached by UDP and TCP" if others else "none in view",
    }


def _name_list(failed: Sequence[str], tried: int) -> str:
    if len(failed) == tried > 1:
        return f"any of {tried} others"
    return some_names(sorted(failed), NAMES_SHOWN)
