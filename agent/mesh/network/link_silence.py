"""Distinguishes an idle or slow link from one whose peer is frozen or unreachable."""

import asyncio
import contextlib

from agent.protocol.api.nodes import HELLO
from discovery.backoff import Backoff
from discovery.errors import Refused, RemoteError, Unreachable
from discovery.links import Link
from discovery.rpc import Empty

PROBE_INTERVAL_MAX_S = 5.0


async def is_silent(link: Link, timeout_s: float) -> bool:
    """Probes the peer, and returns True if no data arrives within `timeout_s`.

    Any data counts, because on a slow network the probe's response queues behind stream items.
    """
    received_bytes = link.received_bytes
    try:
        with contextlib.suppress(Refused, RemoteError):  # an error is a response too
            await link.call(HELLO, Empty(), timeout_s)
    except Unreachable:
        return link.received_bytes == received_bytes
    return False


async def wait_until_silent(link: Link, first_probe_s: float, timeout_s: float) -> None:
    """Returns when a probe fails. Probes at growing intervals, and only while no data arrives."""
    backoff = Backoff(first_probe_s, PROBE_INTERVAL_MAX_S)
    interval_s = backoff.initial
    while True:
        received_bytes = link.received_bytes
        await asyncio.sleep(interval_s)
        is_quiet = link.received_bytes == received_bytes
        if is_quiet and await is_silent(link, timeout_s):
            return
        interval_s = backoff.next_delay(interval_s)
