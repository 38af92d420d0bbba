"""Waits for a node to reach a state after an operation, as `--wait` requests."""

import asyncio
import contextlib
import logging
import time
from pathlib import Path

from agent.protocol.lists.nodes import ListedNode
from agent.system.home import Home
from discovery.error_log import log_and_continue, log_and_ignore
from discovery.errors import QuarterdeckError, Refused
from tui.client.client import Client
from tui.client.dial.connect import attach_entry
from tui.client.meshes.mesh_config import local_agents
from tui.keys.known_hosts import KnownHosts
from tui.ops.scope import Scope, print_notice
from tui.ops.sender import POLL_EVERY_S, Target
lazy from agent.views.fleet.node_row import NodeRow
lazy from tui.client.dial.any_host import attach_any
lazy from tui.client.dial.mesh_relay import MeshRelay

logger = logging.getLogger(__name__)

REPORT_EVERY_S = 5.0
"""Time before the first report of why a wait continues, and the minimum time between two reports."""


async def wait_for(
    scope: Scope, target: Target, wanted: str, timeout_s: float, *, restarted: bool = False
) -> bool:
    """Returns True if the target reaches the state `wanted` in time: a lifecycle state, a maintenance state or `gone`.

    With `restarted`, as for an update, the node's agent must also have restarted. Raises Refused `drain_failed` as soon
    as the node fails to enter maintenance. During a long wait, prints a notice whenever the node's reason changes.
    """
    deadline = time.monotonic() + timeout_s
    poller = _StatePoller(scope, target, wanted, restarted=restarted)
    report_at = time.monotonic() + REPORT_EVERY_S
    reported = None
    async with contextlib.aclosing(poller):
        while not await poller.has_reached_state():
            now = time.monotonic()
            has_new_reason = bool(poller.reason) and poller.reason != reported
            if has_new_reason and now >= report_at:
                print_notice(f"{target.name}: waiting; {poller.reason}")
                reported = poller.reason
                report_at = now + REPORT_EVERY_S
            if now >= deadline:
                return False
            await asyncio.sleep(POLL_EVERY_S)
        return True


class _StatePoller:
    """Polls a node's state, through another agent of its mesh if possible, because the node may stop or restart."""

    def __init__(self, scope: Scope, target: Target, wanted: str, *, restarted: bool) -> None:
        self._scope = scope
        self._target = target
        self._wanted = wanted
        self._old_incarnation = target.row.incarnation if target.row and restarted else None
        self._last_maintenance = target.row.maintenance if target.row else None
        self._client = None if target.is_agent else target.client
        self._opened_client: Client | None = None
        self.reason: str | None = None
        """The node's last known reason for its state, such as the daemons that a drain still has to stop."""

    async def aclose(self) -> None:
        if self._opened_client is not None:
            with log_and_continue(logger, "closing a connection"):
                await self._opened_client.close()

    async def has_reached_state(self) -> bool:
        """Polls once. Raises Refused `drain_failed` if the awaited drain has failed since the last poll."""
        target_id = self._target.id
        try:
            client = await self._connected_client()
            if client is None:
                # Without any agent, only the local run file shows whether the node has stopped.
                return self._wanted == "gone" and not _is_running_locally(self._scope.home, target_id)
            row = next((row for row in await client.nodes() if row.id == target_id), None)
        except QuarterdeckError as error:
            logger.debug("polling %s failed: %s", self._target.name, type(error).__name__)
            self._client = None
            return False

        if _has_state(row, self._wanted, self._old_incarnation):
            return True
        if row is not None:
            self.reason = row.reason
            self._check_drain(row)
        return False

    async def _connected_client(self) -> Client | None:
        if self._client is None or self._client.closed:
            self._opened_client = await _connect_to_observer(
                self._scope.home, self._target, self._scope.operator_key
            )
            self._client = self._opened_client
        # As a last resort, poll the target itself. It can report any state except `gone`.
        if self._client is None and self._wanted != "gone" and not self._target.client.closed:
            self._client = self._target.client
        return self._client

    def _check_drain(self, row: ListedNode) -> None:
        # A `drain_failed` that was already there belongs to an earlier command.
        has_just_failed = row.maintenance == "drain_failed" and self._last_maintenance != "drain_failed"
        self._last_maintenance = row.maintenance
        if self._wanted == "maintenance" and has_just_failed:
            reason = row.reason or "its deadline passed"
            raise Refused("drain_failed", f"{self._target.name}: drain_failed: {reason}")


async def wait_for_node(client: Client, text: str, wanted: str, timeout_s: float) -> bool:
    """Returns True if the client's agent reports the state `wanted` in time for the node with this name or id.

    The node doesn't have to be in the node list yet.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        with log_and_ignore(logger, "polling the node list", Refused):
            row = next((row for row in await client.nodes() if text in (row.name, row.id)), None)
            if _has_state(row, wanted, None):
                return True
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(POLL_EVERY_S)


def _has_state(row: ListedNode | None, wanted: str, old_incarnation: int | None) -> bool:
    if row is None:
        return wanted == "gone"

    if old_incarnation is not None and row.incarnation == old_incarnation:
        return False
    if wanted == "alive" and row.state == "degraded":
        return True
    return wanted in (row.state, row.maintenance, NodeRow(row, 0.0).word)


async def _connect_to_observer(home: Home, target: Target, operator_key: Path | None) -> Client | None:
    """Connects to an agent of the target's mesh, or returns None if none responds.

    Local agents are tried before known hosts. In both groups, the target itself comes last.
    """
    entries = [entry for entry in local_agents(home, target.mesh) if entry.mesh == target.mesh]
    for entry in sorted(entries, key=lambda entry: entry.id == target.id):
        with log_and_ignore(logger, "connecting to a local agent", QuarterdeckError):
            return await attach_entry(home, entry, operator_key)

    hosts = KnownHosts(home).of(target.mesh)
    other_hosts = [host for host in hosts if host.id != target.id]
    for candidates in (other_hosts, hosts):
        if not candidates:
            continue
        with log_and_ignore(logger, "connecting to a known host", QuarterdeckError):
            relay = MeshRelay(home, operator_key, target.mesh)
            return await attach_any(home, candidates, operator_key, {target.mesh}, relay=relay)
    return None


def _is_running_locally(home: Home, node: str) -> bool:
    return any(entry.id == node for entry in home.running())
