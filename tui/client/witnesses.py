"""Asks the known hosts of a mesh whether the agent at the end of a connection still belongs to that mesh.

A stolen host keeps its node key, and this machine doesn't learn of a colleague's lock-out. Only the other hosts can
tell. The thief's host votes too, so the majority decides.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from agent.core.api.admission import PROVE_MESH_KEY, VOUCH, VouchRequest
from agent.process.home import Home
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.links import Link
from discovery.rpc import Empty
from discovery.wording import some_names
from tui.client.client import CALL_TIMEOUT_S, Client, PrintLine, reaches_node
from tui.client.routes import OpenRoute, Route, is_refusal, open_fastest_route, routes_to
from tui.keys.known_hosts import KnownHost, KnownHosts
from tui.keys.signers import login_keys

logger = logging.getLogger(__name__)

VOTES_MAX = 5
"""Maximum number of hosts that vote. Each costs a login, except the connected host."""
LOGINS_MAX = 8
"""Maximum number of logins, including those at hosts that turn out to have no vote."""
RESPONSE_TIMEOUT_S = 3.0
"""Time to wait for any further witness to respond."""
SSH_RESPONSE_TIMEOUT_S = 6.0
"""The same for a mesh that this machine reaches through ssh logins."""
ACCEPTANCE_VALID_S = 30.0
"""Time for which an accepted agent stays accepted, so that `qd import` doesn't collect votes for every secret."""
OWN_VOTE = "a lock-out on this machine"


@dataclass
class Votes:
    """The names of the hosts that accept an agent as a member, and of those that reject it."""

    accepting: list[str] = field(default_factory=list)
    rejecting: list[str] = field(default_factory=list)

    @property
    def count(self) -> int:
        return len(self.accepting) + len(self.rejecting)

    @property
    def is_accepted(self) -> bool:
        return not self.rejecting or len(self.accepting) > len(self.rejecting)

    @property
    def is_outvoted(self) -> bool:
        """In a tie, the agent is neither accepted nor outvoted."""
        return len(self.rejecting) > len(self.accepting)

    def is_decided(self, witnesses_left: int) -> bool:
        """Returns True if no further vote is possible, or could change the result."""
        votes_left = min(witnesses_left, VOTES_MAX - self.count)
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
        self._accepted_until = -math.inf
        self._pending_warning: str | None = None

    async def require_acceptance(self, warn: PrintLine, without: Collection[str] = ()) -> None:
        """Raises Refused `unverified` unless the votes accept the agent. Calls `warn` if no witness could vote."""
        if time.monotonic() >= self._accepted_until:
            votes = await self.collect_votes(without)
            if not votes.is_accepted:
                raise votes.refusal(self._client.name)
        if self._pending_warning is not None:
            warn(self._pending_warning)
            self._pending_warning = None

    async def collect_votes(self, without: Collection[str] = ()) -> Votes:
        """Returns the votes of the known hosts, except those whose ids are in `without`."""
        votes = Votes()
        witnesses = []
        # A workstation isn't a known host. It must not vote, because a lock-out leaves it on the thief's side.
        for host in KnownHosts(self._home).of(self._client.mesh):
            is_connected_host = reaches_node(self._client.link, host.id)
            if is_connected_host and host.left_out:
                votes.rejecting.append(OWN_VOTE)
            elif is_connected_host:
                votes.accepting.append(host.name)
            elif not host.left_out and host.id not in without:
                witnesses.append(host)
        self._pending_warning = None
        if witnesses:
            count_before = votes.count
            await self._ask_witnesses(witnesses, votes)
            if votes.count == count_before:
                self._pending_warning = _no_votes_warning(self._client.name, witnesses)
        if votes.is_accepted:
            self._accepted_until = time.monotonic() + ACCEPTANCE_VALID_S
        return votes

    async def _ask_witnesses(self, witnesses: Sequence[KnownHost], votes: Votes) -> None:
        """Adds to `votes` until the result is certain, or no further witness responds.

        A witness has no vote if it is unreachable or refuses the login. Otherwise an outage would keep the operator
        from adding a contact.
        """
        evidence = await request_proof(self._client.link)
        keys = await login_keys(self._home, self._operator_key)
        routes = routes_to(witnesses)
        for _ in range(LOGINS_MAX):
            if votes.is_decided(len({route.host for route in routes})):
                return
            opened = await self._open_any(routes)
            if opened is None:
                return
            witness = opened.route.host
            try:
                is_member = await _ask(opened, evidence, keys)
            except QuarterdeckError as error:
                if isinstance(error, Refused) and error.code == "signing":
                    raise  # the operator didn't touch the key, which says nothing about the witness
                logger.debug("witness %s: no vote via %s: %s", witness.name, opened.route.text, error)
                if not is_refusal(error):
                    routes.remove(opened.route)
                    continue
            else:
                logger.debug("witness %s: accepts %s: %s", witness.name, self._client.name, is_member)
                voters = votes.accepting if is_member else votes.rejecting
                voters.append(witness.name)
            routes = [route for route in routes if route.host != witness]

    async def _open_any(self, routes: Sequence[Route]) -> OpenRoute | None:
        needs_ssh = any(host.through_ssh for host in KnownHosts(self._home).of(self._client.mesh))
        try:
            async with asyncio.timeout(SSH_RESPONSE_TIMEOUT_S if needs_ssh else RESPONSE_TIMEOUT_S):
                return await open_fastest_route(routes, {})
        except (Unreachable, TimeoutError):
            logger.debug("no further witness responds")
            return None


def _no_votes_warning(agent_name: str, witnesses: Sequence[KnownHost]) -> str:
    names = some_names(sorted(host.name for host in witnesses))
    return (
        f"{agent_name}: used without verification, because {names} can't be asked whether it was locked out"
    )


async def request_proof(link: Link) -> VouchRequest:
    """Returns the evidence that the agent on this link is a member. The proof is empty if the agent refuses."""
    assert link.login.node is not None and link.session_id is not None
    try:
        proof = (await link.call(PROVE_MESH_KEY, Empty(), CALL_TIMEOUT_S)).proof
    except Refused as error:
        logger.debug("the agent gave no proof of the mesh key (%s)", error.code)
        proof = ""
    return VouchRequest(link.login.node.to_bytes(8, "big"), link.session_id, proof)


async def _ask(opened: OpenRoute, evidence: VouchRequest, keys: Sequence[Any]) -> bool:
    link = await opened.log_in(keys, "op")
    try:
        return (await link.call(VOUCH, evidence, CALL_TIMEOUT_S)).is_member
    finally:
        await link.close()
