"""Health checks of a daemon: the exit status of a command, a TCP connection, or an HTTP answer.

One failure makes a daemon degraded, because it may be a chance; two in a row make it unhealthy. One success makes it
healthy again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from urllib.parse import SplitResult, urlsplit

from agent.core.reconciler.actions import DispatchError
from agent.core.reconciler.inputs import DaemonHealth
from agent.core.spec.spec_file import DaemonSpec, HealthCheck
from agent.daemons.daemon_log import escaped
from agent.daemons.launch import run_command
from agent.daemons.reported_health import HEALTHY_CONDITION, Condition
from discovery.lazy_openssl import load_tls

FIRST_CHECK_S = 1.0
"""Time before the first check; a shorter interval counts instead."""
UNHEALTHY_FAILURES = 2
HTTP_LINE_MAX = 8192
REASON_MAX = 160


async def run_checks(
    spec: DaemonSpec, env: Mapping[str, str], on_result: Callable[[Condition], None]
) -> None:
    """Checks the health at each interval until this task is cancelled. Never runs two checks at a time."""
    check = spec.health
    if check is None:
        return
    failures = 0
    await asyncio.sleep(min(FIRST_CHECK_S, check.interval_s))
    while True:
        started = time.monotonic()
        reason = await check_once(check, spec, env)
        failures = failures + 1 if reason else 0
        if not reason:
            on_result(HEALTHY_CONDITION)
        else:
            health = DaemonHealth.UNHEALTHY if failures >= UNHEALTHY_FAILURES else DaemonHealth.DEGRADED
            on_result((health, reason[:REASON_MAX]))
        await asyncio.sleep(max(0.05, check.interval_s - (time.monotonic() - started)))


async def check_once(check: HealthCheck, spec: DaemonSpec, env: Mapping[str, str]) -> str:
    """Runs one check. Returns the reason of its failure; "" after a success."""
    try:
        async with asyncio.timeout(check.timeout_s):
            if check.exec is not None:
                return await _check_exec(check.exec, spec, env, check.timeout_s)
            if check.tcp is not None:
                return await _check_tcp(check.tcp)
            return await _check_http(check.http or "")
    except TimeoutError:
        kind = "exec" if check.exec is not None else "tcp" if check.tcp is not None else "http"
        return f"{kind} check: no answer within {check.timeout_s:g} s"
    except DispatchError as error:
        return f"exec check: {error.reason}"
    except OSError as error:
        return f"check: {error.strerror or type(error).__name__}"


async def _check_exec(argv: list[str], spec: DaemonSpec, env: Mapping[str, str], timeout_s: float) -> str:
    end, last_line = await run_command(argv, env, spec, timeout_s)
    if end is None:
        return f"exec check: not finished within {timeout_s:g} s"
    if end.status == 0:
        return ""
    return f"exec check: {end.words()}" + (f": {last_line}" if last_line else "")


async def _check_tcp(address: str) -> str:
    host, _, port = address.rpartition(":")
    if not port.isascii() or not port.isdigit():
        return f"tcp check: {escaped(address)}: HOST:PORT expected"
    try:
        _, writer = await asyncio.open_connection(host.strip("[]") or "127.0.0.1", int(port))
    except (OSError, OverflowError, ValueError) as error:
        return f"tcp check: {escaped(address)}: {_error_text(error)}"
    writer.transport.abort()
    return ""


async def _check_http(url: str) -> str:
    try:
        parts = urlsplit(url)
        secure = {"http": False, "https": True}[parts.scheme]
        port = parts.port or (443 if secure else 80)
        host = parts.hostname or ""
    except (KeyError, ValueError):
        return f"http check: {escaped(url)}: http://HOST[:PORT]/PATH expected"
    try:
        if secure:
            load_tls()
        reader, writer = await asyncio.open_connection(
            host, port, ssl=True if secure else None, limit=HTTP_LINE_MAX
        )
    except (OSError, ValueError) as error:
        return f"http check: {escaped(parts.netloc)}: {_error_text(error)}"
    try:
        writer.write(_request(parts))
        status_line = (await reader.readline()).decode("latin-1").split()
    except (OSError, ValueError) as error:
        return f"http check: {escaped(parts.netloc)}: {_error_text(error)}"
    finally:
        writer.transport.abort()
    if len(status_line) < 2 or not status_line[0].startswith("HTTP/1.") or not status_line[1].isdigit():
        return f"http check: {escaped(parts.netloc)}: answers, but not in HTTP/1.1"
    if 200 <= int(status_line[1]) < 400:
        return ""
    return f"http check: answered {escaped(' '.join(status_line[1:]))}"


def _request(parts: SplitResult) -> bytes:
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    host = parts.netloc.rpartition("@")[2]
    lines = [
        f"GET {path} HTTP/1.1",
        f"Host: {host}",
        "User-Agent: quarterdeck",
        "Accept: */*",
        "Connection: close",
    ]
    return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1", "replace")


def _error_text(error: Exception) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    return escaped(getattr(error, "strerror", None) or str(error) or type(error).__name__)
