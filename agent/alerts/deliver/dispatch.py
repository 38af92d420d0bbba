"""Makes one delivery attempt, after verifying that the nodes which the message reports as down still don't respond."""

import asyncio
import contextlib
import time

from agent.alerts.collect.gossip_peers import GossipPeers
from agent.alerts.collect.mesh_source import MeshSource
from agent.alerts.deliver.notifiers import Connected, Notification, send
from agent.alerts.deliver.queues import Message
from agent.alerts.route.receivers import Receiver, ReceiverProblem, Receivers
from agent.protocol.lists.problem import CUT_OFF
from agent.secrets.contact_url import is_plain_json
from agent.spec.alert_rules import AlertRule

RETRY_PROBE_S = 5.0
"""Timeout for probing a missing node before a notification is retried."""
PROBE_S = 2.0
"""Timeout for probing a missing node when this node's own uplink may have been down."""
QUICK_PROBE_S = 0.2
"""Timeout for the probe of a missing node that precedes every delivery attempt."""
SLOW_CONNECT_S = 0.9
"""A connection slower than this has lost its first packet, so the uplink may have only just recovered."""


async def dispatch(
    contacts: Receivers, message: Message, notification: Notification, peers: GossipPeers, meshes: MeshSource
) -> bool:
    """Sends a message. Returns False instead if a node or mesh that the message reports as down responds first.

    After an outage of this host's own uplink, healthy nodes look dead until gossip finds them again. To avoid a
    false alert, the reported nodes are probed (contacted directly) before connecting to the receiver, and again
    once connected if the uplink may have been down. Reported meshes are probed only once connected.

    Raises ReceiverProblem if the delivery fails.
    """
    # This probe is brief, because it delays every attempt.
    if message.missed_nodes and await peers.find(message.missed_nodes, QUICK_PROBE_S):
        return False
    recheck = _OutageRecheck(message, peers, meshes)
    on_connected = recheck.abort_if_recovered if recheck.is_worthwhile() else None
    try:
        await _send(contacts, message.receiver, notification, on_connected)
    except ReceiverProblem:
        # A send that was aborted because of a recovery is not a delivery failure.
        if not recheck.found_recovery:
            raise
    return not recheck.found_recovery


class _OutageRecheck:
    """Probes the nodes and meshes that a message reports as down, between connecting to the receiver and sending.

    At that moment, this host's own uplink is known to work.
    """

    def __init__(self, message: Message, peers: GossipPeers, meshes: MeshSource) -> None:
        self._message = message
        self._peers = peers
        self._meshes = meshes
        self._is_uplink_suspect = message.is_retry or any(
            notice.alert.cause == CUT_OFF for notice in message.notices
        )
        self._connect_began_s = time.monotonic()
        self.found_recovery = False

    def is_worthwhile(self) -> bool:
        """Returns True if the outage should be verified again between connecting to the receiver and sending.

        A separate connection step is cheap for a plain JSON webhook, but costs a process with Apprise. With Apprise,
        nodes are therefore probed again only if this host's uplink is suspect. Unreachable meshes are always probed.
        """
        message = self._message
        if message.missed_nodes and (self._is_uplink_suspect or is_plain_json(message.receiver.url)):
            return True
        return bool(message.missed_meshes)

    async def abort_if_recovered(self) -> None:
        """Raises ReceiverProblem, which aborts the send, if a node or mesh that is reported as down responds."""
        message = self._message
        uplink_was_down = self._is_uplink_suspect or time.monotonic() - self._connect_began_s > SLOW_CONNECT_S
        if message.missed_nodes and uplink_was_down:
            timeout_s = RETRY_PROBE_S if message.is_retry else PROBE_S
            self.found_recovery = await self._peers.find(message.missed_nodes, timeout_s)
        if message.missed_meshes and not self.found_recovery:
            timeout_s = RETRY_PROBE_S if uplink_was_down else 0.0
            self.found_recovery = await self._meshes.find(message.missed_meshes, timeout_s)
        if self.found_recovery:
            raise ReceiverProblem("this host's uplink was down")


async def dispatch_to_all(contacts: Receivers, rule: AlertRule, notification: Notification) -> dict[str, str]:
    """Sends a notification to all receivers of a rule. Returns the reason of each failure by receiver."""
    failed = {}

    async def attempt(receiver: Receiver) -> None:
        try:
            await _send(contacts, receiver, notification)
        except ReceiverProblem as error:
            failed[receiver.name] = str(error)

    await asyncio.gather(*map(attempt, contacts.receivers_for(rule)))
    return failed


async def _send(
    contacts: Receivers, receiver: Receiver, notification: Notification, connected: Connected | None = None
) -> None:
    async with contacts.slots if receiver.program else contextlib.nullcontext():
        await send(contacts, receiver, notification, connected)
