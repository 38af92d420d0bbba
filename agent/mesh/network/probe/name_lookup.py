"""Resolves host names with the system's resolver.

`getaddrinfo` can't be interrupted, so each query has its own thread, outside the event loop's executor. Concurrent
probes of one name share a query, so that threads don't pile up while a name server is down.
"""

import asyncio
import logging
import socket
import threading
from concurrent.futures import Future
from typing import Any

from agent.mesh.network.probe.failure import EXHAUSTED, ProbeFailed, socket_failure
from agent.system.network.addresses import is_numeric
from discovery.error_log import log_and_ignore

logger = logging.getLogger(__name__)

_queries: dict[str, Future[tuple[str, ...]]] = {}


async def resolve(host: str, timeout_s: float) -> tuple[str, ...]:
    """Returns the addresses of a host name, or an empty tuple if the lookup fails or times out."""
    with log_and_ignore(logger, "resolving a name", ProbeFailed, TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await look_up(host)
    return ()


async def look_up(host: str) -> tuple[str, ...]:
    """Returns at least one address of a name, or raises ProbeFailed."""
    if (host[0].isdigit() or ":" in host) and is_numeric((host, 0)):
        return (host,)
    query = _queries.get(host)
    if query is None:
        query = _queries[host] = Future()
        query.set_running_or_notify_cancel()  # A cancelled probe must not cancel the shared query.
        try:
            threading.Thread(target=_run_query, args=(host, query), name="resolve", daemon=True).start()
        except RuntimeError as error:
            del _queries[host]
            raise ProbeFailed("unable", "this host can't start a thread") from error
    try:
        return await asyncio.wrap_future(query)
    except OSError as error:
        if error.errno in EXHAUSTED:
            raise socket_failure(error) from error
        raise ProbeFailed("no_name", error.strerror or str(error)) from error


def _run_query(host: str, query: Future[tuple[str, ...]]) -> None:
    try:
        try:
            entries = socket.getaddrinfo(host.encode(), None, type=socket.SOCK_STREAM)
        finally:
            del _queries[host]
    except OSError as error:
        query.set_exception(error)
    else:
        query.set_result(tuple(dict.fromkeys(_address_text(address) for *_, address in entries)))


def _address_text(socket_address: tuple[Any, ...]) -> str:
    """Returns the IP address of a socket address, followed by `%` and the scope id if it is link-local."""
    host, _port, *ipv6_fields = socket_address
    scope_id = ipv6_fields[-1] if ipv6_fields else 0
    return f"{host}%{scope_id}" if scope_id else str(host)
