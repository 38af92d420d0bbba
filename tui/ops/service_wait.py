"""Waits for a service to reach a state, and keeps a failed restart or reload from spreading to further hosts."""

import asyncio
import logging
import time
from collections.abc import Collection, Sequence

from agent.protocol.lists.listing import Query
from agent.protocol.lists.services import SERVICES, ListedService
from agent.protocol.ops.message import VERBS_IN_TURN
from agent.text.formatting import mappings
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from tui.ops.op_result import OpResult
lazy from tui.client.client import Client
lazy from tui.model.ops.service_ref import find_service, is_daemon

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.1
MIN_UPTIME_S = 1.5
"""Uptime after which a daemon counts as running, because a daemon that crashes at startup also runs briefly."""
WATCH_S = 3.0
"""Time for which a service is watched before the next host's turn, beyond the second that its agent has watched."""
RESTART_S = 180.0
"""Shortest timeout for a restart. By default, systemd allows 90 s each for the stop and the start."""
CRASHED_STATES = ("failed", "backing_off", "crash_looping")


class RestartTurns:
    """Decides whether a restart or reload continues with the next host. Has no effect on other verbs, or on a single host.

    `hosts` has the host id of each service, in the order of the restarts.
    """

    def __init__(self, verb: str, hosts: Sequence[str], timeout_s: float = 0.0) -> None:
        self._awaited_hosts = set(hosts).difference(hosts[-1:]) if verb in VERBS_IN_TURN else set()
        self._timeout_s = max(timeout_s, RESTART_S)
        self._down: dict[str, str] = {}

    def blocker(self, host: str) -> str | None:
        """Returns the label of a service on another host that failed to restart, which stops the sequence; else None."""
        return next((label for other, label in self._down.items() if other != host), None)

    async def confirm(self, client: Client, host: str, name: str, label: str, result: OpResult) -> OpResult:
        """Waits until a restarted service runs and stays up. Returns `result`, or a failed result if the service doesn't."""
        if host not in self._awaited_hosts:
            return result
        service = None
        if result["result"] == "accepted" and result.get("state") != "stopped":
            service = await wait_for_service(client, host, name, "running", self._timeout_s, CRASHED_STATES)
        elif result["result"] == "done" and result.get("state") == "running":
            service = await _watch_for_crash(client, host, name)
        if service is not None:
            reason = f"it did not come back: {service.reason or service.state}; see `qd logs {label}`"
            result = result | {
                "result": "refused",
                "state": service.state,
                "code": "failed",
                "reason": reason,
            }
        # Other refusals, as by a host that lacks the service, have stopped nothing.
        if result["result"] in ("unknown", "failed") or result.get("code") == "failed":
            self._down.setdefault(host, label)
        return result


async def _watch_for_crash(client: Client, host: str, name: str) -> ListedService | None:
    """Returns the row of a service that crashes within WATCH_S, or else None."""
    first = None
    deadline_s = time.monotonic() + WATCH_S
    while time.monotonic() < deadline_s:
        with log_and_ignore(logger, "polling the service's state", QuarterdeckError):
            if service := await read_service_row(client, host, name):
                first = first or service
                if service.state in CRASHED_STATES or (service.restarts or 0) > (first.restarts or 0):
                    return service
        await asyncio.sleep(POLL_INTERVAL_S)
    return None


async def read_service_row(client: Client, host: str, name: str) -> ListedService | None:
    """Returns the row of the daemon, unit or container from its node; None if the node has none of that name."""
    if not is_daemon(name):
        units = (name.removeprefix("unit:"),) if name.startswith("unit:") else ()
        listing = await client.fetch(SERVICES, Query(nodes=(host,), all=True, units=units))
        return find_service(name, listing.rows)
    page = await client.node(host)
    return find_service(name, SERVICES.decode(mappings(page.get("daemons"))))


async def wait_for_service(
    client: Client, host: str, name: str, state: str, timeout_s: float, final_states: Collection[str] = ()
) -> ListedService | None:
    """Polls until a service has `state`, and returns None. On a timeout or in one of `final_states`, returns its row."""
    stable_since_s = time.monotonic()
    deadline_s = stable_since_s + timeout_s
    min_stable_s = MIN_UPTIME_S if state == "running" else 0.0
    service = ListedService(name=name, kind="", state="unknown")
    while time.monotonic() < deadline_s and service.state not in final_states:
        with log_and_ignore(logger, "polling the service's state", QuarterdeckError):
            pid = service.pid
            row = await read_service_row(client, host, name)
            service = row or ListedService(name=name, kind="", state="stopped")
            if service.state != state or service.pid != pid:
                stable_since_s = time.monotonic()
            if service.state == state and time.monotonic() - stable_since_s >= min_stable_s:
                return None
        await asyncio.sleep(POLL_INTERVAL_S)
    return service
