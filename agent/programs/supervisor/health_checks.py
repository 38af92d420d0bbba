"""Checks a daemon's health with a command, a TCP connection or an HTTP request.

One failure makes a daemon degraded, because it may be transient. Two in a row make it unhealthy, and one success makes
it healthy again.
"""

import asyncio
import time
from collections.abc import Callable, Mapping

from agent.programs.reconciler.actions import DispatchError
from agent.programs.supervisor.launch import run_command
from agent.protocol.daemon_health import HEALTHY_CONDITION, Condition, DaemonHealth
from agent.protocol.ops.endpoint import parse_endpoint
from agent.spec.spec_file import DaemonSpec, HealthCheck
from discovery.errors import LocalError
from discovery.text import clean
lazy from agent.mesh.network.probe import probe

FIRST_CHECK_S = 1.0
"""Delay before the first check, unless the check's interval is shorter."""
PAUSE_MIN_S = 0.05
UNHEALTHY_FAILURES = 2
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
        elapsed_s = time.monotonic() - started
        await asyncio.sleep(max(PAUSE_MIN_S, check.interval_s - elapsed_s))


async def check_once(check: HealthCheck, spec: DaemonSpec, env: Mapping[str, str]) -> str:
    """Runs one check. Returns the reason of its failure, or "" after a success."""
    if check.exec is None:
        return await _check_address(check)
    try:
        async with asyncio.timeout(check.timeout_s):
            end, last_line = await run_command(check.exec, env, spec, check.timeout_s)
    except TimeoutError:
        return f"exec check: no response within {check.timeout_s:g} s"
    except DispatchError as error:
        return f"exec check: {error.reason}"
    except OSError as error:
        return f"check: {error.strerror or type(error).__name__}"
    if end is None:
        return f"exec check: not finished within {check.timeout_s:g} s"
    if end.status == 0:
        return ""
    detail = f": {last_line}" if last_line else ""
    return f"exec check: {end.describe()}{detail}"


async def _check_address(check: HealthCheck) -> str:
    kind = "tcp" if check.tcp is not None else "http"
    try:
        endpoint = parse_endpoint(check.tcp or check.http or "")
    except LocalError as error:
        return f"{kind} check: {clean(error, escape=True)}"
    outcome = await probe(endpoint, check.timeout_s)
    if outcome.ok:
        return ""
    if outcome.result == "timeout":
        return f"{kind} check: no response within {check.timeout_s:g} s"
    if outcome.status is not None:
        return f"http check: returned {outcome.detail}"
    return f"{kind} check: {endpoint.host_header}: {outcome.detail}"
