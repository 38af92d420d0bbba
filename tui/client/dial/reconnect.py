"""Retries streams and requests when their agent restarts for an update, or stops and another agent can be used."""

import asyncio
import contextlib
import functools
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from typing import Any

from agent.protocol.ops.message import NOT_AUTHORISED_CODES
from discovery.errors import LinkClosed, QuarterdeckError, Refused, Unreachable
from discovery.member import Addr
lazy from tui.client.client import Client

logger = logging.getLogger(__name__)


RECONNECT_TIMEOUT_S = 30.0
"""How long to keep retrying after an agent was lost."""
STABLE_AFTER_S = 5.0
"""A connection must last this long to count as a successful reconnect."""
START_TIMEOUT_S = 8.0
"""How long to wait for a local agent whose process has started, but doesn't listen yet."""
RETRY_INTERVAL_S = 0.25
PROBE_TIMEOUT_S = 0.25
AFTER_UPDATE_GRACE_S = 2.0
"""How long to retry a request when no node is updating.

A node that was just updated may be listed as alive before it is reachable.
"""
READ_RETRIES = 2
RESTARTING_STATES = {"updating", "joining"}
"""States of a node that is expected to respond again soon."""
PERMANENT_REFUSALS = NOT_AUTHORISED_CODES - {"role"}
"""Authorization error codes that reconnecting can't fix.

`role` isn't among them, because a changed role takes effect at the next login.
"""


async def reconnecting[C, T](
    connect: Callable[[], AbstractAsyncContextManager[C]], items: Callable[[C], AsyncIterator[T]]
) -> AsyncIterator[T]:
    """Yields from `items(client)`, and reconnects whenever the stream ends or breaks. `items` must skip what it has
    already yielded.

    Raises at once if the first connection fails, or if the operator isn't authorized. Otherwise raises the last error
    after RECONNECT_TIMEOUT_S without a stable connection.
    """
    has_connected = False
    had_role_refusal = False
    outage_began_at: float | None = None
    while True:
        attempt_began_at = time.monotonic()
        try:
            async with connect() as client:
                has_connected = True
                async with contextlib.aclosing(items(client)) as stream:  # type: ignore[type-var]
                    async for item in stream:
                        yield item
            last_error: QuarterdeckError = Unreachable("the agent has stopped, and no other agent responds")
        except QuarterdeckError as error:
            code = error.code if isinstance(error, Refused) else None
            if not has_connected or code in PERMANENT_REFUSALS:
                raise
            if code == "role":
                # A change of the operator's role ends the stream once. If the next login is refused right away,
                # the new role is too low.
                if had_role_refusal and time.monotonic() - attempt_began_at < STABLE_AFTER_S:
                    raise
                had_role_refusal = True
            last_error = error

        now = time.monotonic()
        was_stable = now - attempt_began_at >= STABLE_AFTER_S
        if outage_began_at is None or was_stable:
            outage_began_at = now
        if now - outage_began_at >= RECONNECT_TIMEOUT_S:
            raise last_error
        logger.debug("stream interrupted; reconnecting: %s", last_error)
        await asyncio.sleep(RETRY_INTERVAL_S)


def retry_on_lost_link[**P, T](
    read: Callable[P, Coroutine[Any, Any, T]],
) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorator that calls `read` again if its connection closes, as in a reboot, so that another agent can respond.

    `read` must open its own connection, change nothing, and not print a result twice when repeated.
    """

    @functools.wraps(read)
    async def retrying(*args: P.args, **kwargs: P.kwargs) -> T:
        for _ in range(READ_RETRIES):
            try:
                return await read(*args, **kwargs)
            except LinkClosed as error:
                logger.debug("connection lost; repeating the request: %s", error)
        return await read(*args, **kwargs)

    return retrying


@contextlib.contextmanager
def optional_request() -> Iterator[None]:
    """Suppresses the error of a request whose result is optional. A lost connection (LinkClosed) is still raised."""
    try:
        yield
    except LinkClosed:
        raise
    except QuarterdeckError as error:
        logger.debug("optional request failed (%s); continuing without it", type(error).__name__)


async def retry_during_node_update[T](client: Client, request: Callable[[], Awaitable[T]]) -> T:
    """Returns the result of `request()`.

    Retries on Unreachable: briefly in any case, and longer while a node is updating or joining.
    """
    started_at = time.monotonic()
    while True:
        try:
            return await request()
        except Unreachable:
            waited_s = time.monotonic() - started_at
            states = {row.state for row in await client.nodes(client.mesh)}
            timeout_s = RECONNECT_TIMEOUT_S if states & RESTARTING_STATES else AFTER_UPDATE_GRACE_S
            if waited_s >= timeout_s:
                raise
            logger.debug("a node may be restarting; repeating the request for up to %g s", timeout_s)
        await asyncio.sleep(RETRY_INTERVAL_S)


async def retry_while_updating[C](
    attach: Callable[[], Awaitable[C]],
    addrs: Callable[[], list[Addr]],
    is_agent_starting: Callable[[], bool] = lambda: False,
) -> C:
    """Returns the result of `attach()`.

    Retries on Unreachable for up to START_TIMEOUT_S while a local agent is starting. `addrs` returns the listen
    addresses of the local agent processes.
    """
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            return await attach()
        except Unreachable:
            if time.monotonic() >= deadline:
                raise
            will_listen_soon = await _any_refuses_connections(addrs()) or is_agent_starting()
            if not will_listen_soon:
                raise
            logger.debug("a local agent is starting; retrying")
        await asyncio.sleep(RETRY_INTERVAL_S)


async def _any_refuses_connections(addrs: list[Addr]) -> bool:
    """Returns True if any address refuses a TCP connection. For a running agent, that means it doesn't listen yet."""

    async def refuses(addr: Addr) -> bool:
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                _, writer = await asyncio.open_connection(*addr)
        except ConnectionRefusedError:
            return True
        except OSError, TimeoutError:
            return False
        writer.close()
        return False

    return any(await asyncio.gather(*map(refuses, addrs)))
