"""Runs staggered connection attempts, and returns the first that succeeds (Happy Eyeballs, RFC 8305).

Each attempt has a head start before the next one begins. So the preferred attempt wins wherever it works, and a dead
one costs no more than its head start.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from typing import Any

from discovery.error_log import log_gathered_errors
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.identity import Identity
from discovery.links import Handler, Link, dial
from discovery.member import Addr

logger = logging.getLogger(__name__)


ADDR_HEAD_START_S = 0.2


class AllFailed(Exception):
    """Every attempt failed. `errors` are in the order in which they came."""

    def __init__(self, errors: list[QuarterdeckError]) -> None:
        super().__init__(f"{len(errors)} attempts failed")
        self.errors = errors


async def first_success[T](
    attempts: Sequence[Callable[[], Coroutine[Any, Any, T]]],
    *,
    head_start_s: float,
    dispose: Callable[[T], object],
    is_fatal: Callable[[QuarterdeckError], bool] = lambda error: False,
) -> T:
    """Starts the attempts `head_start_s` apart, and returns the first successful result. Raises AllFailed if all fail.

    The remaining attempts are cancelled, and any surplus results are passed to `dispose`. An error for which `is_fatal`
    returns True cancels all attempts and is raised.
    """
    waiting = deque(attempts)
    running: set[asyncio.Task[T]] = set()
    errors: list[QuarterdeckError] = []
    try:
        while waiting or running:
            if waiting:
                attempt = waiting.popleft()
                running.add(asyncio.create_task(attempt()))
            wait_s = head_start_s if waiting else None
            done, _ = await asyncio.wait(running, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                running.discard(task)
                try:
                    result = task.result()
                except QuarterdeckError as error:
                    if is_fatal(error):
                        raise
                    errors.append(error)
                else:
                    return result
        raise AllFailed(errors)
    finally:
        for task in running:
            task.cancel()
        leftovers = await asyncio.gather(*running, return_exceptions=True)
        log_gathered_errors(logger, "connection attempt", leftovers)
        for leftover in leftovers:
            if not isinstance(leftover, BaseException):
                dispose(leftover)


async def dial_any(
    addrs: Sequence[Addr],
    *,
    node_name: str,
    identity: Identity,
    username: str,
    expect_pub: bytes,
    methods: Mapping[str, Handler],
    timeout_s: float,
    mesh_keys: Sequence[bytes] = (),
) -> tuple[Link, Addr]:
    """Dials a node at several addresses, and returns (link, address) for the first that works.

    `timeout_s` applies to each step at each address. A refusal by the node itself is raised immediately. Otherwise
    raises Refused `host_key` if a different node responded, or else the last address's Unreachable.
    """

    async def dial_addr(addr: Addr) -> tuple[Link, Addr]:
        link = await dial(
            addr,
            identity=identity,
            username=username,
            expect_pub=expect_pub,
            methods=methods,
            timeout_s=timeout_s,
            timeout_per_step=True,
            mesh_keys=mesh_keys,
        )
        return link, addr

    if not addrs:
        raise Unreachable(f"{node_name}: has no address that this node can connect to")
    try:
        return await first_success(
            [partial(dial_addr, addr) for addr in addrs],
            head_start_s=ADDR_HEAD_START_S,
            dispose=lambda result: result[0].abort(),
            is_fatal=is_refusal,
        )
    except AllFailed as error:
        raise most_useful_error(error.errors) from error


def shared_task[T](
    tasks: dict[int, asyncio.Task[T]], node: int, work: Coroutine[Any, Any, T]
) -> asyncio.Task[T]:
    """Starts a task that several callers can await, and keeps it in `tasks[node]` until it is done.

    An exception goes to the waiting callers. It isn't logged as unhandled if all of them have given up.
    """

    def on_done(done: asyncio.Task[T]) -> None:
        tasks.pop(node, None)
        if not done.cancelled():
            done.exception()

    task = tasks[node] = asyncio.create_task(work)
    task.add_done_callback(on_done)
    return task


def is_refusal(error: QuarterdeckError) -> bool:
    """Returns True if the intended node refused the connection.

    A Refused error with the code `host_key` doesn't count, because it means that a different node responded.
    """
    return isinstance(error, Refused) and error.code != "host_key"


def most_useful_error(errors: Sequence[QuarterdeckError]) -> QuarterdeckError:
    """Returns the most useful error: a refusal if there is one, else the last error."""
    for error in errors:
        if isinstance(error, Refused):
            return error
    return errors[-1]
