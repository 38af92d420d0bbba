"""Detects lockouts: another node, the witness, connects to this host before a change and again at its confirmation.

The connection that carries the confirmation proves nothing, because firewalls keep established connections open.
"""

import logging
from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from agent.mesh.federation.fanout import Fanout
from agent.mesh.network.banner_check import (
    BASELINE_TIMEOUT_S,
    RECHECK_TIMEOUT_S,
    access_endpoints,
    lockout_text,
    reachable_endpoints,
)
from agent.protocol.api.commands import CONNECT_BACK, ConnectBackRequest, ConnectBackResponse
from agent.protocol.ops.exec_args import AccessAddress, Witness
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text
from discovery.links import Link
from discovery.member import Member
from discovery.swim import Swim

logger = logging.getLogger(__name__)


CANDIDATES_MAX = 3
"""Number of nodes tried as witnesses before a change. Behind NAT, not all of them can connect."""
CALL_MARGIN_S = 2.0


@dataclass
class Witnesses:
    """Requests connection tests from other nodes, and serves their requests for the same test."""

    swim: Swim
    fanout: Fanout
    ssh_port: int

    async def connect_back(self, link: Link, request: ConnectBackRequest) -> ConnectBackResponse:
        """Tests new connections to the calling node's agent and sshd, and returns the addresses that accept them.

        The caller uses this to detect that a change, such as a firewall rule, has locked others out.
        """
        member = self.swim.members.get(link.login.node or 0)
        port = request["ssh_port"]
        if member is None or not 0 < port < 2**16:
            raise RemoteError(f"{CONNECT_BACK.name}: a member and its ssh_port expected")
        addresses = await reachable_endpoints(
            access_endpoints(member.record.addrs, port),
            RECHECK_TIMEOUT_S if request["again"] else BASELINE_TIMEOUT_S,
        )
        return {"open": msgspec.to_builtins(addresses)}

    async def find(self) -> Witness | None:
        """Returns the node that can connect to the most addresses of this host, or None if no node can connect.

        Nodes on other machines are preferred.
        """
        machine = self.swim.local.record.host
        candidates = [member for member in self.fanout.live_members() if member.record.is_host]
        candidates = [member for member in candidates if member.record.host != machine] or candidates
        candidates.sort(key=lambda member: (member.rtt_s is None, member.rtt_s))
        witnesses = await self._request_tests(candidates[:CANDIDATES_MAX], self.ssh_port, again=False)
        connected = [witness for witness in witnesses if witness.ways]
        return max(connected, key=lambda witness: len(witness.ways), default=None)

    async def require_no_lockout(self, witnesses: Iterable[Witness]) -> None:
        """Raises Refused `locked_out` if a change has made this host unreachable for one of the `witnesses`.

        Each witness is another node, which retries the addresses that it could connect to before the change.
        """
        for witness in dict.fromkeys(witnesses):
            closed = await self.closed_addresses(witness)
            # A witness that doesn't respond (None) counts as locked out.
            if closed != []:
                logger.debug("confirmation refused: the witness %s can't connect", witness.name)
                raise Refused("locked_out", lockout_text(closed or witness.ways, witness.name))

    async def closed_addresses(self, witness: Witness) -> list[AccessAddress] | None:
        """Returns the addresses of this host that the node `witness` could reach before a change, but can't now.

        Returns None if that node doesn't respond.
        """
        members = [member for member in self.fanout.live_members() if id_text(member.id) == witness.node]
        ssh_port = next(
            (address.port for address in witness.ways if address.service == "sshd"), self.ssh_port
        )
        responses = await self._request_tests(members, ssh_port, again=True)
        if not responses:
            return None
        return [address for address in witness.ways if address not in responses[0].ways]

    async def _request_tests(self, members: Iterable[Member], ssh_port: int, *, again: bool) -> list[Witness]:
        timeout_s = (RECHECK_TIMEOUT_S if again else BASELINE_TIMEOUT_S) + CALL_MARGIN_S
        responses = await self.fanout.call_all(
            members, CONNECT_BACK, ConnectBackRequest(ssh_port=ssh_port, again=again), timeout_s, needs="open"
        )
        witnesses = []
        for member, response in responses.received:
            try:
                addresses = msgspec.convert(response["open"], tuple[AccessAddress, ...])
            except msgspec.ValidationError:
                logger.debug("ignoring an invalid connection test from %s", member.record.name)
                continue
            witnesses.append(Witness(id_text(member.id), member.record.name, addresses))
        return witnesses
