"""Opens SSH links through relays, for nodes that can't be dialled directly. `relay` implements the relay's side."""

import asyncio
import logging
import socket
import time
from functools import partial

from agent.mesh.network.connections import ConnectionPool
from agent.mesh.network.direct_dialer import DirectDialer
from agent.mesh.network.happy_eyeballs import (
    AllFailed,
    first_success,
    is_refusal,
    most_useful_error,
)
from agent.mesh.network.open_links import OpenLinks
from agent.protocol.api.nodes import HELLO
from agent.protocol.api.relay import BY_RELAY, RELAY, RelayRequest
from agent.system.runtime.tasks import Tasks
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError, Refused, Unreachable
from discovery.identity import id_text
from discovery.links import Link, SocketStream, Tunnel, dial, splice
from discovery.member import Member
from discovery.rpc import Empty

logger = logging.getLogger(__name__)


RELAY_HEAD_START_S = 0.4
RELAY_TIMEOUT_S = 6.0
HANDSHAKE_TIMEOUT_S = 5.0
MAX_RELAYED_LINKS = 12
"""Maximum number of open relayed links, below a relay's limit of 16 tunnels per key."""
SLOT_POLL_S = 0.05
SLOT_TIMEOUT_S = 5.0
REASON_CHARS = 160
KEEPALIVE_S = 45.0
"""Interval at which a relayed link with a running call is probed. A relay closes tunnels that are silent for 120 s."""
KEEPALIVE_TIMEOUT_S = 5.0


class TargetRefused(QuarterdeckError):
    """Wraps a refusal by the target itself, as opposed to a relay. Trying other routes is then pointless."""

    def __init__(self, refusal: Refused) -> None:
        super().__init__(refusal.sentence)
        self.refusal = refusal


class _WrongNode(Refused):
    """Raised when a relay has connected to a node whose host key isn't the target's."""


class RelayDialer:
    """Dials nodes through relays, limits the number of relayed links, and keeps the busy ones alive."""

    def __init__(self, mesh: str, connections: ConnectionPool, direct: DirectDialer, tasks: Tasks) -> None:
        self._mesh = mesh
        self._connections = connections
        self._direct = direct
        self._tasks = tasks
        self.links = OpenLinks()
        self.outgoing: set[Link] = set()
        """The links that this node has opened through a relay."""
        self.to_members: set[Link] = set()
        """The links in `links` that lead to nodes of this mesh."""
        self._dials_in_progress = 0
        self._keepalive_at = time.monotonic()

    async def link_to(self, relays: list[Member], target: Member, failures: list[str]) -> Link:
        """Returns a link through the first relay that reaches the target.

        Appends a message per failed relay to `failures`.
        """
        relays = list({relay.id: relay for relay in relays}.values())
        # Relays that were recently slow to dial come last, unless a link to them is open.
        relays.sort(
            key=lambda relay: not self._direct.is_preferred(relay) and self._direct.open_link(relay) is None
        )
        attempts = [partial(self._dial_through, relay, target, failures) for relay in relays]
        if not attempts:
            raise Unreachable("no relay")
        await self._wait_for_slot()
        self._dials_in_progress += 1
        try:
            link = await first_success(
                attempts,
                head_start_s=self._connections.scale_timeout(RELAY_HEAD_START_S),
                dispose=lambda surplus: surplus.abort(),
                is_fatal=lambda error: isinstance(error, TargetRefused),
            )
        except AllFailed as error:
            raise most_useful_error(error.errors) from error
        finally:
            self._dials_in_progress -= 1
        if target.record.mesh == self._mesh:
            self._connections.refuse_late_link(link)
            self.to_members.add(link)
            link.on_close(lambda: self.to_members.discard(link))
        self.links.add(target.id, link)
        return link

    def send_keepalives(self, now: float) -> None:
        """Pings the busy relayed connections, at most every KEEPALIVE_S, so that their relays keep them open."""
        if now - self._keepalive_at <= KEEPALIVE_S:
            return
        self._keepalive_at = now
        for link in self.links.all:
            if link.in_use:
                self._tasks.spawn(self._send_keepalive(link))

    async def _dial_through(self, relay: Member, target: Member, failures: list[str]) -> Link:
        """Returns a connection to `target` through `relay`. On failure, appends a message to `failures` and raises.

        The target's address may lead the relay to a different host. The attempt is then repeated over the connection
        that the target keeps open to the relay.
        """
        name = relay.record.name
        target_id = id_text(target.id)
        try:
            relay_link = await self._direct.link_to(relay)
            tunnel = await relay_link.tunnel(RELAY, RelayRequest(target=target_id), RELAY_TIMEOUT_S)
            try:
                link = await self._handshake(tunnel, relay_link, relay, target)
            except (Refused, Unreachable) as error:
                if not _relay_dialled(tunnel):
                    raise
                try:
                    over_held_link = RelayRequest(target=target_id, held=True)
                    tunnel = await relay_link.tunnel(RELAY, over_held_link, RELAY_TIMEOUT_S)
                except QuarterdeckError:
                    raise error from None
                link = await self._handshake(tunnel, relay_link, relay, target)
        except (TargetRefused, _WrongNode) as error:
            failures.append(f"{name}: {error}")
            raise
        except QuarterdeckError as error:
            failures.append(
                f"not through {name}" if isinstance(error, Unreachable) else attempt_text(name, error, name)
            )
            raise Unreachable(f"{name}: {error}") from error
        self.outgoing.add(link)
        link.on_close(lambda: self.outgoing.discard(link))
        if target.record.mesh == self._mesh:
            self._tasks.spawn(self._announce_relayed(link))
        return link

    async def _announce_relayed(self, link: Link) -> None:
        """Notifies the target that the link is relayed, so that the target reports the correct route for its own calls."""
        with log_and_ignore(logger, "announcing a relayed link", QuarterdeckError):
            await link.call(BY_RELAY, Empty(), KEEPALIVE_TIMEOUT_S)

    async def _handshake(self, tunnel: Tunnel, relay_link: Link, relay: Member, target: Member) -> Link:
        """Logs in to the target through a tunnel.

        Raises TargetRefused if the target refuses the login, and _WrongNode if a different node responds.
        """
        identity, username = self._direct.credentials(target)
        is_member = target.record.mesh == self._mesh
        client_end, tunnel_end = socket.socketpair()
        self._tasks.spawn(splice(tunnel, SocketStream(tunnel_end)))
        try:
            return await dial(
                target.record.addrs[0] if target.record.addrs else relay_link.addr,
                identity=identity,
                username=username,
                expect_pub=target.record.pub,
                methods=self._connections.methods if is_member else {},
                mesh_keys=self._connections.mesh_keys() if is_member else (),
                timeout_s=HANDSHAKE_TIMEOUT_S,
                sock=client_end,
            )
        except Refused as error:
            if is_refusal(error):
                raise TargetRefused(error) from error
            raise _WrongNode(
                "host_key",
                f"relay {relay.record.name} connected this node to the wrong host: {error.sentence}",
            ) from error

    async def _wait_for_slot(self) -> None:
        """Waits until another relayed link may be opened, closing the least recently used idle link if needed.

        Raises Refused `busy` if all links stay in use for SLOT_TIMEOUT_S.
        """
        deadline = time.monotonic() + SLOT_TIMEOUT_S
        while len(self.links) + self._dials_in_progress >= MAX_RELAYED_LINKS:
            idle = self.links.least_recently_used()
            if idle is not None:
                await idle.close()
            elif time.monotonic() < deadline:
                await asyncio.sleep(SLOT_POLL_S)
            else:
                problem = f"{MAX_RELAYED_LINKS} connections through other nodes are in use"
                raise Refused("busy", f"{problem}; try again when one has ended")

    async def _send_keepalive(self, link: Link) -> None:
        with log_and_ignore(logger, "sending a keepalive", QuarterdeckError):
            await link.call(HELLO, Empty(), KEEPALIVE_TIMEOUT_S)


def attempt_text(route: str, error: QuarterdeckError, node_name: str) -> str:
    """Formats a failed attempt as "route: reason", without the node name that the error message starts with."""
    return f"{route}: {str(error).removeprefix(f'{node_name}: ')[:REASON_CHARS]}"


def _relay_dialled(tunnel: Tunnel) -> bool:
    """Returns True if the relay opened a new connection for this tunnel, which may have reached a wrong host."""
    if not isinstance(tunnel.response, dict):
        return False
    return RELAY.decode_response(tunnel.response).get("way") == "dialled"
