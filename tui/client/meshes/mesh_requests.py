"""Sends one request to several meshes concurrently."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable
from dataclasses import dataclass, field

from agent.protocol.unanswered import Unanswered, mesh_source
from discovery.error_log import log_error
from discovery.errors import QuarterdeckError, Refused

logger = logging.getLogger(__name__)

FIRST_PARTIAL_S = 0.25
"""Time to wait for all meshes before a partial result is shown."""
NEXT_PARTIAL_S = 1.0
"""Interval between the updates of a partial result."""


@dataclass
class MeshResponses[T]:
    """The results and errors of a request to several meshes, by mesh name, and the meshes that haven't responded yet."""

    results: dict[str, T] = field(default_factory=dict)
    errors: dict[str, QuarterdeckError] = field(default_factory=dict)
    pending: list[str] = field(default_factory=list)

    def missing(self) -> Unanswered:
        """Returns the failed meshes, classified as unreachable or refusing, for the warning below an incomplete list."""
        missing = Unanswered()
        for mesh, error in self.errors.items():
            if not isinstance(error, Refused):
                missing.silent.add(mesh_source(mesh))
            else:
                missing.refused[mesh_source(mesh)] = error
        return missing


async def request_from_meshes[T](
    meshes: Iterable[str],
    request: Callable[[str], Awaitable[T]],
    on_partial: Callable[[MeshResponses[T]], None] | None = None,
) -> MeshResponses[T]:
    """Returns the result or error of `request(mesh)` for each mesh. Raises the first error if all fail.

    While waiting for slow meshes, `on_partial` gets the results of the others.
    """
    tasks = {mesh: asyncio.ensure_future(request(mesh)) for mesh in meshes}
    responses = MeshResponses[T](pending=list(tasks))
    timeout_s = FIRST_PARTIAL_S
    try:
        while responses.pending:
            await asyncio.wait(tasks.values(), timeout=timeout_s)
            count_before = len(responses.results)
            responses = _responses_so_far(tasks)
            has_new_results = len(responses.results) > count_before
            if on_partial is not None and responses.pending and has_new_results:
                on_partial(responses)
                timeout_s = NEXT_PARTIAL_S
    finally:
        await cancel_all(tasks.values())
    for mesh, error in responses.errors.items():
        logger.debug("mesh %s: request failed: %s", mesh, error)
    if responses.errors and not responses.results:
        raise next(iter(responses.errors.values()))
    return responses


def _responses_so_far[T](tasks: dict[str, asyncio.Task[T]]) -> MeshResponses[T]:
    responses = MeshResponses[T]()
    for mesh, task in tasks.items():
        if not task.done():
            responses.pending.append(mesh)
            continue
        try:
            responses.results[mesh] = task.result()
        except QuarterdeckError as error:
            responses.errors[mesh] = error
    return responses


async def merge_streams[T](streams: Collection[AsyncGenerator[T]]) -> AsyncGenerator[T]:
    """Yields the items of all streams as they arrive. An error in one stream ends all."""
    reads = {asyncio.ensure_future(anext(stream)): stream for stream in streams}
    try:
        while reads:
            done, _ = await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
            for read in done:
                stream = reads.pop(read)
                with contextlib.suppress(StopAsyncIteration):
                    item = read.result()
                    reads[asyncio.ensure_future(anext(stream))] = stream
                    yield item
    finally:
        await cancel_all(reads)
        for stream in streams:
            await stream.aclose()


async def cancel_all[T](tasks: Collection[asyncio.Future[T]]) -> None:
    """Cancels tasks, waits until they have ended, and logs any exceptions that they raised."""
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        is_end_of_stream = isinstance(result, StopAsyncIteration)
        if isinstance(result, Exception) and not is_end_of_stream:
            log_error(logger, "a concurrent request", result)
