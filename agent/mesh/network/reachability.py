"""Checks the paths between this node and the others, for `qd doctor`. Gossip uses UDP; ops, logs and chains use TCP.

A firewall that drops one of the two leaves a mesh that looks healthy, or half healthy. So does one that only lets old
connections through, and a path that drops large packets. NAT is no fault, as long as some node has a link.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Sequence
from functools import partial

import msgspec

from agent.core.api.doctor import DoctorCheck
from agent.core.api.gossip import ECHO, EchoRequest, EchoResponse
from agent.mesh.network.advertise import AdvertisedAddrs
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.happy_eyeballs import AllFailed, first_success
from agent.mesh.network.router import Router
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.links import Handler, Link
from discovery.member import Addr, Member
from discovery.nat import is_across_nat
from discovery.swim import Swim
from discovery.wording import some_names

SAMPLE_SIZE = 16
"""Number of members that are tried by TCP, chosen at random each time."""
CONNECT_TIMEOUT_S = 1.5
"""Long enough for a second try after a lost packet."""
LARGE_BYTES = 20_000
"""Fills more than one packet, also where the MTU is 9000."""
ECHO_TIMEOUT_S = 2.0
CHECK_TIMEOUT_S = 7.0
"""A client waits 10 s for all checks."""
NAMES_SHOWN = 8


class Path(msgspec.Struct):
    """Findings on the path to one member."""

    name: str
    across_nat: bool = False
    tcp: bool = True
    """True if the member accepts a new connection; across NAT, if any link reaches it."""
    tcp_back: bool = True
    """False if the member has tried in vain to connect to this node."""
    drops_large: bool = False


class PathChecks:
    """Tries the paths to members, and serves the method `echo`, by which they try theirs."""

    def __init__(
        self, swim: Swim, connections: ConnectionPool, router: Router, advertised: AdvertisedAddrs
    ) -> None:
        self._advertised = advertised
        self._swim = swim
        self._connections = connections
        self._router = router

    def methods(self) -> dict[str, Handler]:
        return {**ECHO.serve(self.echo)}

    async def echo(self, link: Link, request: EchoRequest) -> EchoResponse:
        if not request.get("dial_back"):
            return {"large": bytes(LARGE_BYTES)}
        caller = self._swim.members.get(link.login.node or 0)
        if caller is None or not self._is_dialled(caller):
            return {"connects": None}
        return {"connects": await accepts_tcp(self._connections.usable_addrs(caller))}

    async def check(self, others: Sequence[Member]) -> DoctorCheck:
        """Returns the check `others` of `qd doctor`."""
        if (awaited := self._advertised.awaited) is not None:
            text = f"this node is unreachable: waiting for its bind address, {awaited}"
            return {"what": "others", "ok": False, "text": text}
        sample = random.sample(others, min(SAMPLE_SIZE, len(others)))
        paths = await asyncio.gather(*map(self._try, sample))
        me = self._swim.local.record
        lost = [
            member.record.name
            for member in others
            if member.id in self._swim.udp_unreachable and not is_across_nat(member, me)
        ]
        return verdict(me.name, paths, lost, len(others))

    def _is_dialled(self, member: Member) -> bool:
        """Returns True if the member's port has to be open to this node. That of an operator's machine needn't."""
        return member.record.is_host and not is_across_nat(member, self._swim.local.record)

    async def _try(self, member: Member) -> Path:
        is_dialled = self._is_dialled(member)
        path = Path(member.record.name, is_across_nat(member, self._swim.local.record))
        if is_dialled and not await accepts_tcp(self._connections.usable_addrs(member)):
            path.tcp = False
            return path
        path.tcp = is_dialled  # a process that doesn't answer is no fault of the path
        with contextlib.suppress(QuarterdeckError, TimeoutError):
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                # A link is stuck after its first lost packet, maybe before this check: the second try takes a new one.
                for _ in range(2):
                    link = await self._link_to(member, directly=is_dialled)
                    with contextlib.suppress(Unreachable):
                        await self._try_link(link, path)
                        break
        return path

    async def _link_to(self, member: Member, *, directly: bool) -> Link:
        return (
            await self._connections.link_to(member) if directly else (await self._router.link_to(member))[0]
        )

    async def _try_link(self, link: Link, path: Path) -> None:
        """Sends a small message and a large one, and adds the findings to `path`. Raises Unreachable for no answer."""
        path.drops_large = False
        response = await self._echo(link, {"dial_back": True}, CONNECT_TIMEOUT_S)
        path.tcp = True
        path.tcp_back = response.get("connects") is not False
        try:
            await self._echo(link, {"large": bytes(LARGE_BYTES)})
        except Unreachable:
            path.drops_large = not link.closed
            raise

    async def _echo(self, link: Link, request: EchoRequest, more_s: float = 0.0) -> EchoResponse:
        """Returns a member's response; an empty one if its version doesn't know the method. It got the request then."""
        try:
            return await link.call(ECHO, request, ECHO_TIMEOUT_S + more_s)
        except Refused:
            return {}
        except Unreachable:
            self._router.mark_unresponsive(link)
            raise


async def accepts_tcp(addrs: Sequence[Addr]) -> bool:
    """Returns True as soon as one of these addresses accepts a new connection."""

    async def one(addr: Addr) -> None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(*addr)
        except OSError as error:
            raise Unreachable(str(error)) from error
        writer.transport.abort()

    try:
        await first_success([partial(one, addr) for addr in addrs], head_start_s=0, dispose=lambda none: None)
    except AllFailed:
        return False
    return True


def verdict(me: str, paths: Sequence[Path], udp_lost: Sequence[str], others: int) -> DoctorCheck:
    """Returns the check for these findings of the node `me`. `udp_lost` names those of all `others` members from which no
    datagram arrives, without those across NAT."""
    direct = [path for path in paths if not path.across_nat]
    behind = [path for path in paths if path.across_nat]
    no_tcp = [path.name for path in direct if not path.tcp]
    closed = [
        f"{way} can't reach {_names(failed, tried)}"
        for way, failed, tried in (("TCP", no_tcp, len(paths)), ("UDP", udp_lost, others))
        if failed
    ]
    problems = (
        [f"{'; '.join(closed)}: open their TCP and UDP ports in every firewall on the path"] if closed else []
    )
    if refused := [path.name for path in paths if not path.tcp_back]:
        problems.append(
            f"{_names(refused)} can't connect to {me} by TCP: open its port in every firewall on the path"
        )
    if small := [path.name for path in paths if path.drops_large]:
        problems.append(
            f"large packets get lost between {me} and {_names(small)}, so copies and large responses hang: lower the MTU "
            "there, or let ICMP through"
        )
    if cut := [path.name for path in behind if not path.tcp]:
        problems.append(f"no node has a link to {_names(cut)}, behind NAT")
    reached = [path.name for path in behind if path.tcp]
    notes = [f"{_names(reached)} behind NAT, reached over reverse connections"] if reached else []
    if problems:
        is_wrong = bool(small) or len(no_tcp) == len(paths) or len(udp_lost) == others
        return {"what": "others", "ok": False if is_wrong else None, "text": "; ".join(problems + notes)}
    if direct:
        count = f"{len(direct)} of {others}" if others > len(paths) else str(len(direct))
        notes.insert(0, f"{count} reached by UDP and TCP")
    return {"what": "others", "ok": True, "text": "; ".join(notes) or "no other nodes visible"}


def _names(names: Sequence[str], tried: int = 0) -> str:
    if len(names) == tried > 1:
        return f"any of {tried} others"
    return some_names(sorted(names), NAMES_SHOWN)
