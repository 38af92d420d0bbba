"""Asks the known hosts of a mesh whether the agent at the end of a connection still belongs to that mesh.

A stolen host keeps its node key, and this machine doesn't learn of a colleague's lock-out. Only the other hosts can
tell. The thief's host votes too, so the majority decides.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from agent.core.api.admission import PROVE_MESH_KEY, VOUCH, VouchRequest
from agent.process.home import Home
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.links import Link
from discovery.rpc import Empty
from discovery.wording import some_names
from tui.client.client import CALL_TIMEOUT_S, Client
from tui.client.connect import reaches_node
from tui.client.routes import OpenRoute, open_fastest_route, routes_to
from tui.keys.known_hosts import KnownHost, KnownHosts
from tui.keys.signers import login_keys

logger = logging.getLogger(__name__)

VOTES_MAX = 5
"""Maximum number of hosts that vote. Each costs a login, except the connected host."""
RESPONSE_TIMEOUT_S = 3.0
"""Time to wait for any further witness to respond."""
VOTES_VALID_S = 30.0
"""Time for which votes are reused, so that `qd import` doesn't collect them for every secret."""


@dataclass
class Votes:
    """The names of the hosts that accept an agent as a member, and of those that reject it."""

    accepting: list[str] = field(default_factory=list)
    rejecting: list[str] = field(default_factory=list)

    @property
    def is_accepted(self) -> bool:
        return not self.rejecting or len(self.accepting) > len(self.rejecting)

    @property
    def is_outvoted(self) -> bool:
        """In a tie, the agent is neither accepted nor outvoted."""
        return len(self.rejecting) > len(self.accepting)

    def is_decided(self, witnesses_left: int) -> bool:
        """Returns True if no further vote is possible, or could change the result."""
        votes_left = min(witnesses_left, VOTES_MAX - len(self.accepting) - len(self.rejecting))
        lead = abs(len(self.accepting) - len(self.rejecting))
        return votes_left == 0 or lead > votes_left

    def refusal(self, agent_name: str) -> Refused:
        names = some_names(sorted(self.rejecting))
        return Refused(
            "unverified",
            f"{agent_name}: rejected by {names}, so one side was locked out or missed a new mesh key; "
            "choose a host that you trust with --via HOST",
        )


class Witnesses:
    """Collects the votes of this machine's known hosts on the agent of one client."""

    def __init__(self, home: Home, operator_key: Path | None, client: Client) -> None:
        self._home = home
        self._operator_key = operator_key
        self._client = client
        self._votes = Votes()
        self._votes_expire_at = -math.inf

    async def require_acceptance(self) -> None:
        """Raises Refused `unverified` unless the votes accept the agent."""
        votes = await self.votes()
        if not votes.is_accepted:
            raise votes.refusal(self._client.name)

    async def votes(self) -> Votes:
        if time.monotonic() >= self._votes_expire_at:
            self._votes = await self._collect_votes()
            self._votes_expire_at = time.monotonic() + VOTES_VALID_S
        return self._votes

    async def _collect_votes(self) -> Votes:
        """Asks witnesses until the result is certain, or no further witness responds.

        A witness has no vote if it is unreachable, refuses the login, or is older than 0.7.0. Otherwise an outage
        would keep the operator from adding a contact.
        """
        link = self._client.link
        hosts = KnownHosts(self._home).of(self._client.mesh)
        remaining = [host for host in hosts if not reaches_node(link, host.id)]
        # A known host votes for itself. A workstation has no vote, because a lock-out leaves it on the thief's side.
        votes = Votes(accepting=[host.name for host in hosts if reaches_node(link, host.id)])
        if not remaining:
            return votes

        evidence = await request_proof(link)
        keys = await login_keys(self._home, self._operator_key)
        while not votes.is_decided(len(remaining)):
            opened = await _reach_any(remaining)
            if opened is None:
                break
            witness = opened.route.host
            remaining.remove(witness)
            is_member = await _ask(opened, evidence, keys)
            logger.debug("witness %s: its vote on %s is %s", witness.name, self._client.name, is_member)
            if is_member is True:
                votes.accepting.append(witness.name)
            elif is_member is False:
                votes.rejecting.append(witness.name)
        return votes


async def request_proof(link: Link) -> VouchRequest:
    """Returns the evidence that the agent on this link is a member. The proof is empty if the agent refuses."""
    assert link.login.node is not None and link.session_id is not None
    try:
        proof = (await link.call(PROVE_MESH_KEY, Empty(), CALL_TIMEOUT_S)).proof
    except Refused as error:
        logger.debug("the agent gave no proof of the mesh key (%s)", error.code)
        proof = ""
    return VouchRequest(link.login.node.to_bytes(8, "big"), link.session_id, proof)


async def _reach_any(hosts: Sequence[KnownHost]) -> OpenRoute | None:
    routes = routes_to(hosts)
    if not routes:
        return None
    try:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            return await open_fastest_route(routes, {})
    except (Unreachable, TimeoutError):
        logger.debug("none of the %d remaining witnesses responds", len(hosts))
        return None


async def _ask(opened: OpenRoute, evidence: VouchRequest, keys: Sequence[Any]) -> bool | None:
    """Returns a witness's vote, or None if it has none."""
    try:
        link = await opened.log_in(keys, "op")
        try:
            return (await link.call(VOUCH, evidence, CALL_TIMEOUT_S)).is_member
        finally:
            await link.close()
    except QuarterdeckError as error:
        if isinstance(error, Refused) and error.code == "signing":
            raise  # the operator didn't touch the key, which says nothing about the witness
        logger.debug("witness %s: %s", opened.route.host.name, error)
        return None
