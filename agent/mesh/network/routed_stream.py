"""Reads an RPC stream from another node, and reroutes or gives up if the connection stops responding.

A healthy stream, such as a slow search or a quiet log, may send nothing for a long time. Failures are therefore
detected by probing the connection, not by a timeout between items.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator

from agent.mesh.network.link_silence import is_silent, wait_until_silent
from agent.mesh.network.router import PROBE_AFTER_S, PROBE_TIMEOUT_S, Router
from discovery.errors import Unreachable
from discovery.links import Link
from discovery.member import Member
from discovery.rpc import StreamMethod

logger = logging.getLogger(__name__)

RECOVERY_TIMEOUT_S = 7.0
"""Time for a silent link to recover. Short enough that the error reaches a client within its timeout of 10 s."""


async def routed_stream[Request, Response](
    router: Router, target: Member, method: StreamMethod[Request, Response], request: Request
) -> AsyncGenerator[Response]:
    """Yields the items of a node's stream. Raises Unreachable if the node stops responding.

    Until the first item arrives, the request may be repeated once on another route, so the method must only read.
    """
    request = router.with_ticket(target, method, request)
    link, _ = await router.link_to(target)
    is_final = asyncio.Event()  # set when the request can no longer be repeated
    while True:
        async with contextlib.aclosing(link.stream(method, request)) as items:
            replacement = asyncio.create_task(_replace_when_silent(router, target, link, is_final))
            read = asyncio.ensure_future(anext(items))
            try:
                while True:
                    await asyncio.wait([read, replacement], return_when=asyncio.FIRST_COMPLETED)
                    has_further_item = is_final.is_set() and read.done()
                    if replacement.done() and not has_further_item:
                        link = replacement.result()
                        break
                    is_final.set()
                    yield read.result()
                    read = asyncio.ensure_future(anext(items))
            except StopAsyncIteration:
                return
            finally:
                read.cancel()
                replacement.cancel()
                # The stream can't be closed while it is being read.
                await asyncio.gather(read, replacement, return_exceptions=True)
        logger.debug("%s: repeating %s on another route", target.record.name, method.name)
        is_final.set()  # a slow node fails the probes on every route, and would never get to finish


async def _replace_when_silent(router: Router, target: Member, link: Link, is_final: asyncio.Event) -> Link:
    """Waits until the connection `link` stops responding, and returns another connection to the target.

    `is_final` is set once the stream's request can no longer be repeated on another connection. In that case, or if no
    other route works, raises Unreachable unless `link` recovers.
    """
    while True:
        await wait_until_silent(
            link, router.scale_timeout(PROBE_AFTER_S), router.scale_timeout(PROBE_TIMEOUT_S)
        )
        stays_silent = asyncio.create_task(is_silent(link, router.scale_timeout(RECOVERY_TIMEOUT_S)))
        # Even if this request is final, the client's next one needs a working route.
        rerouting = asyncio.create_task(router.reroute(target, link))
        try:
            await asyncio.wait([stays_silent, rerouting], return_when=asyncio.FIRST_COMPLETED)
            other_link = rerouting.result() if rerouting.done() else None
            if other_link is not None and not is_final.is_set():
                return other_link
            if await stays_silent:
                raise Unreachable(f"{target.record.name}: stopped responding; `qd nodes` shows its state")
        finally:
            # Not awaited: the stream must not begin between the decision above and the return.
            stays_silent.cancel()
            rerouting.cancel()
