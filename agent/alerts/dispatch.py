"""Makes one attempt to send a message, unless it turns out not to be true any more."""

from __future__ import annotations

import asyncio
import contextlib
import time

from agent.alerts.delivery import Message
from agent.alerts.gossip_peers import GossipPeers
from agent.alerts.notifiers import Notification, send
from agent.alerts.receivers import Receiver, ReceiverProblem, Receivers
from agent.core.secrets.contact_url import is_plain_json
from agent.core.spec.alert_rules import AlertRule

GREETING_S, LAST_GREETING_S = 2.0, 0.2
"""Seconds for the answer of a missing node: if this node's line may just have come back, and otherwise."""
SLOW_CONNECT_S = 0.9
"""Time for a connection from which its first packet was lost, so that the line may have come back only now."""


async def dispatch(contacts: Receivers, message: Message, word: Notification, peers: GossipPeers) -> bool:
    """Returns True once the receiver has the message; False if a node that it reports as missing has answered first.
    Raises ReceiverProblem.

    After a failed attempt this node's own line may have been down. The first attempt that gets through would then report
    nodes that never failed, long before gossip finds them again.
    """
    receiver, missed = message.receiver, message.missed_nodes
    if missed and await peers.find(missed, LAST_GREETING_S):
        return False
    if missed and is_plain_json(receiver.url):
        return await _send_checked(contacts, message, word, peers)
    if not missed or not message.is_retry:
        await _send(contacts, receiver, word)
        return True
    if await peers.find(missed, GREETING_S):
        return False
    # Another process connects, at a moment that this one doesn't learn.
    sending = asyncio.ensure_future(_send(contacts, receiver, word))
    finding = asyncio.ensure_future(peers.find(missed))
    try:
        await asyncio.wait((sending, finding), return_when=asyncio.FIRST_COMPLETED)
        if was_sent := sending.done():
            sending.result()
        return was_sent
    finally:
        sending.cancel()
        finding.cancel()
        await asyncio.gather(sending, finding, return_exceptions=True)


async def dispatch_to_all(contacts: Receivers, rule: AlertRule, word: Notification) -> dict[str, str]:
    """Sends a notification to all receivers of a rule. Returns the reason of each failure by receiver."""
    failed = {}

    async def attempt(receiver: Receiver) -> None:
        try:
            await _send(contacts, receiver, word)
        except ReceiverProblem as why:
            failed[receiver.name] = str(why)

    await asyncio.gather(*map(attempt, contacts.receivers_for(rule)))
    return failed


async def _send(contacts: Receivers, receiver: Receiver, word: Notification) -> None:
    async with contacts.slots if receiver.program else contextlib.nullcontext():
        await send(contacts, receiver, word)


async def _send_checked(
    contacts: Receivers, message: Message, word: Notification, peers: GossipPeers
) -> bool:
    """Greets the missing nodes between connecting and sending: then the line is known to work."""
    began_s, is_outdated = time.monotonic(), False

    async def check() -> None:
        nonlocal is_outdated
        if message.is_retry or time.monotonic() - began_s > SLOW_CONNECT_S:
            is_outdated = await peers.find(message.missed_nodes, GREETING_S)
        if is_outdated:
            raise ReceiverProblem("the line of this host was down")

    try:
        await send(contacts, message.receiver, word, check)
    except ReceiverProblem:
        if not is_outdated:
            raise
    return not is_outdated
