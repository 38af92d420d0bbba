"""Has another node open new connections to this host, before a change and when that is confirmed. The connection over which
the confirmation comes proves nothing: a firewall keeps those that were open."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from agent.core.api.commands import CONNECT_BACK, ConnectBackRequest, ConnectBackResponse
from agent.core.ops.exec_args import AccessAddress, Witness
from agent.mesh.federation.fanout import Fanout
from agent.mesh.network.greeting import AGAIN_S, NOTE_S, lockout_text, open_ways, ways_to
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text
from discovery.levels import NEW_CONNECTIONS, supports
from discovery.links import Link
from discovery.member import Member
from discovery.swim import Swim

ASKED_MAX = 3
"""Nodes that are asked before a change. Behind NAT not each of them gets through."""
CALL_MARGIN_S = 2.0


class Witnesses:
    """Asks other nodes to connect to this one, and does that for them."""

    def __init__(self, swim: Swim, fanout: Fanout, ssh_port: int) -> None:
        self._swim = swim
        self._fanout = fanout
        self._ssh_port = ssh_port

    async def connect_back(self, link: Link, request: ConnectBackRequest) -> ConnectBackResponse:
        """Returns the addresses in the calling member's record that accept a new connection from this node."""
        member = self._swim.members.get(link.login.node or 0)
        port = request["ssh_port"]
        if member is None or not 0 < port < 2**16:
            raise RemoteError(f"{CONNECT_BACK.name}: a member and its ssh_port expected")
        found = await open_ways(
            ways_to(member.record.addrs, port), AGAIN_S if request.get("again") else NOTE_S
        )
        return {"open": msgspec.to_builtins(found)}

    async def find(self) -> Witness | None:
        """Returns the node with the most ways to this host, on another machine if there is one; None if none has any."""
        machine = self._swim.local.record.host
        able = [
            m for m in self._fanout.live_members() if m.record.is_host and supports(m.record, NEW_CONNECTIONS)
        ]
        able = [member for member in able if member.record.host != machine] or able
        able.sort(key=lambda member: (member.rtt_s is None, member.rtt_s))
        found = await self._ask(able[:ASKED_MAX], self._ssh_port, again=False)
        return max((each for each in found if each.ways), key=lambda each: len(each.ways), default=None)

    async def refuse_lockout(self, noted: Iterable[Witness]) -> None:
        """Refused `locked_out` unless each of these nodes still has the ways that it had."""
        for before in dict.fromkeys(noted):
            if (closed := await self.closed_ways(before)) != []:
                raise Refused("locked_out", lockout_text(closed or before.ways, before.name))

    async def closed_ways(self, before: Witness) -> list[AccessAddress] | None:
        """Returns the ways that this node had, and has no longer; None if it doesn't answer."""
        members = [member for member in self._fanout.live_members() if id_text(member.id) == before.node]
        ssh_port = next((way.port for way in before.ways if way.service == "sshd"), self._ssh_port)
        responses = await self._ask(members, ssh_port, again=True)
        return [way for way in before.ways if way not in responses[0].ways] if responses else None

    async def _ask(self, members: Iterable[Member], ssh_port: int, *, again: bool) -> list[Witness]:
        timeout_s = (AGAIN_S if again else NOTE_S) + CALL_MARGIN_S
        responses = await self._fanout.ask(
            members, CONNECT_BACK, ConnectBackRequest(ssh_port=ssh_port, again=again), timeout_s, needs="open"
        )
        found = []
        for member, response in responses.given:
            try:
                ways = msgspec.convert(response["open"], tuple[AccessAddress, ...])
            except msgspec.ValidationError:
                continue
            found.append(Witness(id_text(member.id), member.record.name, ways))
        return found
