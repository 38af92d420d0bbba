"""The base of the clients that run with the operator's configuration folder, and can therefore verify their agent."""

import logging
from pathlib import Path

from agent.protocol.api.nodes import Hello
from agent.system.home import Home, RunEntry
from discovery.errors import QuarterdeckError, Refused
from discovery.links import Link
from tui.client.client import Client, PrintLine
from tui.client.dial.stored_access import Origin, needs_exchange
from tui.client.dial.ticket_signer import TicketSigner
lazy from agent.chain.admin.access_set import AccessSet
lazy from tui.client.dial.access_sync import AccessSync

logger = logging.getLogger(__name__)


class VerifiedClient(Client):
    def __init__(
        self,
        link: Link,
        hello: Hello,
        home: Home,
        operator_key: Path | None,
        origin: Origin,
        entry: RunEntry | None = None,
    ) -> None:
        super().__init__(link, hello, entry)
        self._home = home
        self._operator_key = operator_key
        self.origin = origin
        self.add_ticket = TicketSigner(self, home, operator_key).add_to
        self._sync: AccessSync | None = None

    def access_sync(self) -> AccessSync:
        if self._sync is None:
            self._sync = AccessSync(self, self._home, self._operator_key, self.origin)
        return self._sync

    async def verify_agent(self, warn: PrintLine) -> AccessSet:
        return await self.access_sync().verify(warn)

    async def catch_up(self) -> bool:
        """Synchronises access records with the agent if they differ from this machine's. Returns True if they differed.

        Raises Refused `unverified`, and closes the connection, if the agent was removed or other hosts contradict it.
        """
        if not needs_exchange(self._home, self.hello, self.node_id):
            return False
        try:
            await self.access_sync().update()
        except QuarterdeckError as error:
            if isinstance(error, Refused) and error.code in ("unverified", "signing"):
                await self.close()
                raise
            # A read must not fail because of this. `verify_agent` repeats the exchange, and reports its error.
            logger.debug("agent %s: exchanging the access records failed: %s", self.name, error)
        return True


def access_sync_of(client: Client) -> AccessSync | None:
    """Returns the `AccessSync` of a client's connection, or None if the client has no configuration folder."""
    direct = client.for_mesh(client.mesh)
    return direct.access_sync() if isinstance(direct, VerifiedClient) else None
