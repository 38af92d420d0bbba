"""Detects two hosts with one identity: a disk image that was copied with the node's key in it.

A mesh takes them for one node in two places, and their chain forks as soon as both write it. So a node that starts at
another address first asks at its last address, and doesn't start if its own key answers there. If both run all the
same, the members that get reports from both say so.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence

import msgspec

from agent.context.node_context import NodeContext
from discovery.bounded_dict import BoundedDict
from discovery.errors import LocalError, QuarterdeckError, Refused
from discovery.identity import Identity
from discovery.links import dial
from discovery.member import Addr, addr_text

LAST_ADDRS = "last_addrs"
CONNECT_TIMEOUT_S = 1.0
REPORT_MAX_AGE_S = 90.0
"""Six times the push/pull period: every running process has reported by then."""
PROCESS = "node process"
"""The name under which a node reports its process among its notes on chains. It is no chain."""
REMEDY = "stop the copy, and give it a new key there with `qd rekey`"


async def refuse_duplicate(me: NodeContext, addrs: Sequence[Addr], own_calls: Callable[[], int]) -> None:
    """Raises LocalError when this node's key answers at its last address from another process: both would fork its
    feeds.

    `addrs` are its present addresses, saved for the next start. `own_calls()` returns how often this node was called
    with its own key: if that number grows, the old address still leads to this process.
    """
    identity, journal, name = me.identity, me.journal, me.name
    own_addrs = [(str(host), int(port)) for host, port in addrs]
    last_addrs = journal.get(LAST_ADDRS, [], list[Addr])
    old_addrs = [addr for addr in last_addrs if addr not in own_addrs]
    if me.bind_scope is not None:
        old_addrs = [addr for addr in old_addrs if me.bind_scope.source_for(addr[0])]
    answered = await asyncio.gather(*(_has_own_key(addr, identity) for addr in old_addrs))
    for addr in [addr for addr, has_key in zip(old_addrs, answered, strict=True) if has_key]:
        calls_before = own_calls()
        if await _has_own_key(addr, identity) and own_calls() == calls_before:
            raise LocalError(
                f"node {name}: already runs at {addr_text(addr)} with the same key, so this disk is "
                f"a copy; give the copy a new key with `qd rekey {name}`"
            )
    with contextlib.suppress(Refused):  # a full disk
        journal.set(LAST_ADDRS, own_addrs, durable=True)


async def _has_own_key(addr: Addr, identity: Identity) -> bool:
    """Returns True if the node at this address has the same key as this one. It proves its key before it checks
    ours."""
    try:
        link = await dial(
            addr, identity=identity, username="member", expect_pub=identity.pub, timeout_s=CONNECT_TIMEOUT_S
        )
    except Refused as why:
        return why.code == "login"
    except QuarterdeckError:
        return False
    await link.close()
    return True


def encode_process(name: str, addr: str, start_ms: int) -> bytes:
    """Returns the report that a node sends about its own process."""
    return msgspec.msgpack.encode((name, addr, start_ms))


class DuplicateIdentity:
    """Compares the reports that members send about their own process at each push/pull, with their notes on chains:
    name, address and start time."""

    def __init__(
        self, on_duplicate: Callable[[str], object], now: Callable[[], float] = time.monotonic
    ) -> None:
        """`tell` is called once with a sentence for each pair of hosts."""
        self._on_duplicate = on_duplicate
        self._now = now
        self._reports = BoundedDict[int, list[tuple[int, str, float]]]()
        """By node id: start time, host, and when the report arrived, the newest last."""
        self._duplicates: dict[int, tuple[str, float]] = {}

    def observe(self, node: int, report: bytes) -> None:
        """Takes the report of a member, made by `encode_process`. A new start time means a restart. An old start time
        that returns after a newer one means a second host."""
        try:
            name, addr, start = msgspec.msgpack.decode(report, type=tuple[str, str, int])
        except (msgspec.MsgspecError, ValueError):
            return
        host = f"{name[:128]} at {addr[:80]}"
        now = self._now()
        others = [
            one for one in self._reports.get(node, ()) if now - one[2] < REPORT_MAX_AGE_S and one[0] != start
        ]
        same = [one for one in self._reports.get(node, ()) if one[0] == start]
        if others and same and others[-1][2] > same[-1][2]:
            text = f"{others[-1][1]} and {host} have the same key: {REMEDY}"
            if node not in self._duplicates:
                self._on_duplicate(text)
            self._duplicates[node] = (text, now)
        self._reports[node] = [*others[-3:], (start, host, now)]

    def problems(self) -> list[str]:
        """Returns a sentence for each pair of hosts that have reported the same key lately."""
        now = self._now()
        self._duplicates = {
            node: report for node, report in self._duplicates.items() if now - report[1] < REPORT_MAX_AGE_S
        }
        return [text for text, _ in self._duplicates.values()]
