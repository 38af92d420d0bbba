"""Checks the network paths between this node and the other members, for `qd doctor`.

Gossip uses UDP, while ops, logs and chains use TCP. A mesh can appear healthy although a firewall blocks one protocol
or only new connections, or a path drops large packets. NAT isn't a problem as long as some node has a link to the
member.
"""

import asyncio
import logging
import random
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from agent.mesh.network.advertise import AdvertisedAddrs
from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.happy_eyeballs import AllFailed, first_success
from agent.mesh.network.router import Router
from agent.protocol.api.doctor import DoctorCheck
from agent.protocol.api.gossip import ECHO, EchoRequest, EchoResponse
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.links import Handler, Link
from discovery.member import Addr, Member
from discovery.nat import is_across_nat
from discovery.swim import Swim
from discovery.wording import some_names

logger = logging.getLogger(__name__)


SAMPLE_SIZE = 16
"""Number of members that are tried by TCP, chosen at random each time."""
CONNECT_TIMEOUT_S = 1.5
"""Timeout of a test connection, long enough for one retransmission."""
LARGE_BYTES = 20_000
"""Payload size of the MTU test. It needs more than one packet, even with an MTU of 9000."""
ECHO_TIMEOUT_S = 2.0
CHECK_TIMEOUT_S = 7.0
"""Time limit for testing one member. It must stay below the 10 s that a client waits for all checks."""
NAMES_SHOWN = 8


class Path(msgspec.Struct):
    """The results of testing the network path to one member."""

    name: str
    across_nat: bool = False
    tcp: bool = True
    """True if the member accepts a new connection; across NAT, if any link reaches it."""
    tcp_back: bool = True
    """False if the member failed to open a TCP connection back to this node."""
    drops_large: bool = False


@dataclass
class PathChecks:
    """Tests the network paths to members, and serves the `echo` method that their tests call."""

    swim: Swim
    connections: ConnectionPool
    router: Router
    advertised: AdvertisedAddrs

    def methods(self) -> dict[str, Handler]:
        return {**ECHO.serve(self.echo)}

    async def echo(self, link: Link, request: EchoRequest) -> EchoResponse:
        if not request.get("dial_back"):
            return {"large": bytes(LARGE_BYTES)}
        caller = self.swim.members.get(link.login.node or 0)
        if caller is None or not self._is_dialable(caller):
            return {"connects": None}
        return {"connects": await accepts_tcp(self.connections.usable_addrs(caller))}

    async def check(self, others: Sequence[Member]) -> DoctorCheck:
        """Tests the network paths to a random sample of `others`, and returns the result for `qd doctor`."""
        pending_bind = self.advertised.pending_bind
        if pending_bind is not None:
            text = f"this node is unreachable: waiting for its bind address, {pending_bind}"
            return {"what": "others", "ok": False, "text": text}
        sample = random.sample(others, min(SAMPLE_SIZE, len(others)))
        paths = await asyncio.gather(*map(self._test_path, sample))
        local = self.swim.local.record
        udp_lost = [
            member.record.name
            for member in others
            if member.id in self.swim.udp_unreachable and not is_across_nat(member, local)
        ]
        return summarize_paths(local.name, paths, udp_lost, len(others))

    def _is_dialable(self, member: Member) -> bool:
        """Returns True if the member is expected to accept direct connections from this node.

        That isn't expected of operators' machines, or of hosts behind NAT.
        """
        return member.record.is_host and not is_across_nat(member, self.swim.local.record)

    async def _test_path(self, member: Member) -> Path:
        is_dialable = self._is_dialable(member)
        path = Path(member.record.name, is_across_nat(member, self.swim.local.record))
        if is_dialable and not await accepts_tcp(self.connections.usable_addrs(member)):
            path.tcp = False
            return path
        path.tcp = is_dialable  # An unresponsive process isn't a network problem.
        with log_and_ignore(logger, "testing a network path", QuarterdeckError, TimeoutError):
            async with asyncio.timeout(CHECK_TIMEOUT_S):
                # A link is stuck after its first lost packet, maybe before this check: the second try takes a new one.
                for _ in range(2):
                    if is_dialable:
                        link = await self.connections.link_to(member)
                    else:
                        link, _ = await self.router.link_to(member)
                    with log_and_ignore(logger, "testing a link", Unreachable):
                        await self._test_link(link, path)
                        break
        return path

    async def _test_link(self, link: Link, path: Path) -> None:
        """Sends a small and a large message, and stores the results in `path`.

        Raises Unreachable if a response is missing.
        """
        path.drops_large = False
        response = await self._echo(link, {"dial_back": True}, CONNECT_TIMEOUT_S)
        path.tcp = True
        path.tcp_back = response.get("connects") is not False
        try:
            await self._echo(link, {"large": bytes(LARGE_BYTES)})
        except Unreachable:
            path.drops_large = not link.closed
            raise

    async def _echo(self, link: Link, request: EchoRequest, extra_timeout_s: float = 0.0) -> EchoResponse:
        """Calls the RPC method `echo` on a member, to test the network path to it.

        A refusal also proves that the path works, so it yields an empty response.
        """
        try:
            return await link.call(ECHO, request, ECHO_TIMEOUT_S + extra_timeout_s)
        except Refused:
            return {}
        except Unreachable:
            self.router.mark_unresponsive(link)
            raise


async def accepts_tcp(addrs: Sequence[Addr]) -> bool:
    """Returns True as soon as one of these addresses accepts a new connection."""

    async def connect(addr: Addr) -> None:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(*addr)
        except OSError as error:
            raise Unreachable(str(error)) from error
        writer.transport.abort()

    try:
        await first_success(
            [partial(connect, addr) for addr in addrs], head_start_s=0, dispose=lambda _: None
        )
    except AllFailed:
        return False
    return True


def summarize_paths(
    own_name: str, paths: Sequence[Path], udp_lost: Sequence[str], member_count: int
) -> DoctorCheck:
    """Summarizes the results of the path tests as one `qd doctor` check.

    `paths` covers a sample of the `member_count` other members. `udp_lost` names all members from which no datagrams
    arrive, except those across NAT. In the result, `ok` is True for success, None for a warning, and False for an error.
    """
    # Members across NAT aren't expected to accept direct connections.
    direct = [path for path in paths if not path.across_nat]
    tcp_lost = [path.name for path in direct if not path.tcp]
    problems = _blocked_port_problems(tcp_lost, len(paths), udp_lost, member_count)
    problems += _path_problems(own_name, paths)
    reached = [path.name for path in paths if path.across_nat and path.tcp]
    notes = [f"{_names(reached)} behind NAT, reached over reverse connections"] if reached else []

    if problems:
        # A protocol that fails for only some of the members is just a warning.
        is_isolated = len(tcp_lost) == len(paths) or len(udp_lost) == member_count
        is_error = is_isolated or any(path.drops_large for path in paths)
        return {"what": "others", "ok": False if is_error else None, "text": "; ".join(problems + notes)}
    if direct:
        count = f"{len(direct)} of {member_count}" if member_count > len(paths) else str(len(direct))
        notes.insert(0, f"{count} reached by UDP and TCP")
    return {"what": "others", "ok": True, "text": "; ".join(notes) or "no other nodes visible"}


def _blocked_port_problems(
    tcp_lost: Sequence[str], tcp_tested: int, udp_lost: Sequence[str], udp_tested: int
) -> list[str]:
    failures = []
    if tcp_lost:
        failures.append(f"TCP can't reach {_names(tcp_lost, tcp_tested)}")
    if udp_lost:
        failures.append(f"UDP can't reach {_names(udp_lost, udp_tested)}")
    if not failures:
        return []
    return [f"{'; '.join(failures)}: open their TCP and UDP ports in every firewall on the path"]


def _path_problems(own_name: str, paths: Sequence[Path]) -> list[str]:
    """Returns messages about blocked inbound connections, lost large packets, and unreachable members behind NAT."""
    problems = []
    no_inbound = [path.name for path in paths if not path.tcp_back]
    if no_inbound:
        problems.append(
            f"{_names(no_inbound)} can't connect to {own_name} by TCP: open its port in every firewall on the path"
        )
    low_mtu = [path.name for path in paths if path.drops_large]
    if low_mtu:
        problems.append(
            f"large packets get lost between {own_name} and {_names(low_mtu)}, so copies and large responses hang: "
            "lower the MTU there, or let ICMP through"
        )
    no_link = [path.name for path in paths if path.across_nat and not path.tcp]
    if no_link:
        problems.append(f"no node has a link to {_names(no_link)}, behind NAT")
    return problems


def _names(names: Sequence[str], tested_count: int = 0) -> str:
    if len(names) == tested_count > 1:
        return f"any of {tested_count} others"
    return some_names(sorted(names), NAMES_SHOWN)
