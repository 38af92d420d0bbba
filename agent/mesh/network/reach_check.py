"""Check whether this host gets through to an address: the name, the connection, TLS, and the status of an HTTP answer.

A check is limited in time, and tries few addresses of a name. It reads one line of an HTTP answer, and never its body.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import threading
import time
from collections.abc import Callable
from http import HTTPStatus
from typing import TypedDict

from agent.core.ops.endpoint import Endpoint
from agent.process.event_log import plain
from discovery.lazy_openssl import load_tls

CHECK_S = 5.0
ADDRESSES_MAX = 4
"""Addresses of one name that are tried, one after the other."""
HTTP_LINE_MAX = 8192
DETAIL_MAX = 200
NO_HTTP = "answers, but not in HTTP"
UNREACHABLE = (errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENETDOWN, errno.EHOSTDOWN, errno.EADDRNOTAVAIL)

Outcome = tuple[str, str | None]
"""Result of a step, and its detail."""


class Reach(TypedDict):
    result: str
    address: str | None
    """The address that answered, or the first one."""
    addresses: list[str]
    """All addresses that the name has here."""
    took_ms: float
    detail: str | None


async def check_endpoint(endpoint: Endpoint, limit_s: float = CHECK_S) -> Reach:
    """Returns how far this host gets to an endpoint."""
    began = time.monotonic()
    addresses, address = list[str](), None
    try:
        async with asyncio.timeout(limit_s):
            addresses = await _resolve(endpoint.host)
        (result, detail), address = await _check_all(endpoint, addresses, began + limit_s)
    except TimeoutError:
        result, detail = "no_name", f"no answer to the query for {endpoint.host}"
    except OSError as why:
        result, detail = "no_name", why.strerror or str(why)
    return {
        "result": result,
        "address": address,
        "addresses": addresses,
        "took_ms": round((time.monotonic() - began) * 1000, 1),
        "detail": plain(detail)[:DETAIL_MAX] if detail else None,
    }


async def _resolve(host: str) -> list[str]:
    """Returns the addresses of a name as this host's own programs see them. The query has a thread of its own, because it
    can't be interrupted."""
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[list[str]] = loop.create_future()

    def settle(set_it: Callable[[], None]) -> None:
        if not answer.done():
            set_it()

    def query() -> None:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            addresses = list(dict.fromkeys(str(entry[4][0]) for entry in found))
            done: Callable[[], None] = lambda: answer.set_result(addresses)  # noqa: E731
        except OSError as why:
            error = why
            done = lambda: answer.set_exception(error)  # noqa: E731
        try:
            loop.call_soon_threadsafe(settle, done)
        except RuntimeError:
            pass  # the agent has stopped meanwhile

    threading.Thread(target=query, name="resolve", daemon=True).start()
    return await answer


async def _check_all(endpoint: Endpoint, addresses: list[str], until: float) -> tuple[Outcome, str | None]:
    """Tries the addresses until a connection is made. Returns the outcome there, or that of the first address."""
    tried = addresses[:ADDRESSES_MAX]
    failed: list[tuple[Outcome, str]] = []
    for at, address in enumerate(tried):
        left_s = max(0.1, until - time.monotonic())
        try:
            async with asyncio.timeout(left_s / (len(tried) - at)):
                reader, writer = await asyncio.open_connection(address, endpoint.port, limit=HTTP_LINE_MAX)
        except (OSError, TimeoutError) as why:
            failed.append((_connect_failure(why), address))
            continue
        try:
            result, detail = await _check_connected(endpoint, reader, writer, until)
        finally:
            writer.transport.abort()
        skipped = [f"{other}: {outcome[1]}" for outcome, other in failed]
        return (result, "; ".join([*filter(None, [detail]), *skipped]) or None), address
    return failed[0] if failed else (("no_name", "the name has no address"), None)


def _connect_failure(why: OSError) -> Outcome:
    if isinstance(why, ConnectionRefusedError):
        return "refused", "connection refused"
    if isinstance(why, TimeoutError):
        return "timeout", "no answer"
    if why.errno in UNREACHABLE or why.errno in (errno.EACCES, errno.EPERM):
        return "unreachable", why.strerror
    return "refused", why.strerror or str(why)


async def _check_connected(
    endpoint: Endpoint, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, until: float
) -> Outcome:
    """Does the TLS handshake and the HTTP request, as far as the endpoint needs them."""
    details: list[str] = []
    if endpoint.uses_tls:
        load_tls()
        import ssl  # late: few agents ever need it

        try:
            async with asyncio.timeout(max(0.1, until - time.monotonic())):
                await writer.start_tls(ssl.create_default_context(), server_hostname=endpoint.host)
        except ssl.SSLCertVerificationError as why:
            return "tls", f"certificate: {why.verify_message}"
        except TimeoutError:
            return "tls", "no answer to the TLS handshake"
        except (OSError, ValueError) as why:
            return "tls", _tls_text(why)
        certificate = writer.get_extra_info("peercert") or {}
        if "notAfter" in certificate:
            days = (ssl.cert_time_to_seconds(certificate["notAfter"]) - time.time()) / 86400
            details.append(f"certificate valid for {days:.0f} days")
    if not endpoint.uses_http:
        return "open", "; ".join(details) or None
    try:
        async with asyncio.timeout(max(0.1, until - time.monotonic())):
            writer.write(_request(endpoint))
            line = (await reader.readline()).decode("latin-1").split()
    except TimeoutError:
        return "timeout", "connected, but no answer to the HTTP request"
    except OSError:
        line = []
    except ValueError:
        return "http", NO_HTTP
    if len(line) < 2 or not line[0].startswith("HTTP/") or not (line[1].isascii() and line[1].isdigit()):
        return "http", NO_HTTP if line else "closed the connection without an answer"
    status = int(line[1][:3])
    details.insert(0, f"{status} {_phrase(status)}".rstrip())
    return ("open" if status < 400 else "http"), "; ".join(details)


def _request(endpoint: Endpoint) -> bytes:
    lines = [
        f"GET {endpoint.path} HTTP/1.1",
        f"Host: {endpoint.host_header}",
        "User-Agent: quarterdeck",
        "Accept: */*",
        "Connection: close",
    ]
    return ("\r\n".join(lines) + "\r\n\r\n").encode("ascii")


def _phrase(status: int) -> str:
    """Returns the standard text of a status: that of the answer could say anything."""
    try:
        return HTTPStatus(status).phrase
    except ValueError:
        return ""


def _tls_text(why: Exception) -> str:
    reason = getattr(why, "reason", None)
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return "answers, but not in TLS"
    if reason:
        return str(reason).replace("_", " ").lower()
    return getattr(why, "strerror", None) or "the connection was closed during the TLS handshake"
