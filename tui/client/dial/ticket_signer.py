"""Signs the tickets with which a client reads other hosts' private data through its agent (see `agent.protocol.tickets`)."""

import asyncio
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.protocol.api.operations import KNOWN_KEYS, KnownKeysRequest
from agent.protocol.ops.message import ROLES, role_suffices
from agent.protocol.rights import OPERATE, RIGHTS, Right
from agent.protocol.tickets import KEY, LIFETIME_MS, NAMESPACE, Terms, Ticket
from agent.system.home import Home
from agent.system.runtime.event_log import wall_ms
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.rpc import to_wire
lazy from tui.client.client import Client
lazy from tui.keys.signers import KeySigner, login_signers, unattended_signers

logger = logging.getLogger(__name__)

RENEW_AFTER_MS = LIFETIME_MS * 2 // 3
"""Age at which a ticket is replaced. The rest of its lifetime allows for hosts whose clocks are ahead."""
RETRY_AFTER_MS = 60_000
"""Time for which a failure to sign is repeated, so that a console's polls don't keep asking for a touch."""


class _Attempt(NamedTuple):
    began_ms: int
    signing: asyncio.Task[Ticket | None]

    @property
    def has_failed(self) -> bool:
        return self.signing.done() and (self.signing.cancelled() or self.signing.exception() is not None)

    @property
    def is_current(self) -> bool:
        return 0 <= wall_ms() - self.began_ms < (RETRY_AFTER_MS if self.has_failed else RENEW_AFTER_MS)


class TicketSigner:
    """Adds tickets (signed proofs of the operator's role) to the requests of one client.

    A request that needs no ticket never prompts for a passphrase or for a touch of a hardware key.
    """

    def __init__(self, client: Client, home: Home, operator_key: Path | None) -> None:
        self._client = client
        self._home = home
        self._operator_key = operator_key
        self._attempts: dict[bool, _Attempt] = {}
        """The latest attempt to sign, by whether it could involve the user."""

    async def add_to(self, method: str, request: object) -> object:
        """Adds a ticket (a signed proof of the operator's role) if the method needs one. Raises if signing fails."""
        right = RIGHTS.get(method)
        params = to_wire(request)
        if right is None or not isinstance(params, dict) or not (right.operator or right.has_quotes):
            return request
        login_role = self._client.hello.get("role")
        if login_role is not None and not role_suffices(login_role, OPERATE):
            ticket = None
        elif self._is_needed(right, params):
            ticket = await self._ticket(may_ask=True)
        else:
            ticket = self._signed_earlier()
            # The client key, which has no role, doesn't tell the agent whether its user may see other hosts' quotes.
            if ticket is None and login_role is None and right.has_quotes:
                with log_and_ignore(logger, "signing an optional ticket", QuarterdeckError):
                    ticket = await self._ticket(may_ask=False)
        return {**params, KEY: to_wire(ticket)}

    def _is_needed(self, right: Right, params: Mapping[str, object]) -> bool:
        if right.operator is None or right.operator(params) is None:
            return False
        own_id = self._client.id
        if right.node_key is not None:
            return params.get(right.node_key) not in (None, own_id)
        return params.get("nodes") not in ([own_id], (own_id,))

    def _signed_earlier(self) -> Ticket | None:
        attempt = self._attempts.get(True)
        if attempt is None or not attempt.is_current or not attempt.signing.done() or attempt.has_failed:
            return None
        return attempt.signing.result()

    async def _ticket(self, *, may_ask: bool) -> Ticket | None:
        attempt = self._attempts.get(may_ask)
        if attempt is None or not attempt.is_current:
            signing = asyncio.create_task(self._sign(may_ask=may_ask))
            attempt = self._attempts[may_ask] = _Attempt(wall_ms(), signing)
        # Concurrent requests share one signature, which continues if one of them is cancelled.
        return await asyncio.shield(attempt.signing)

    async def _sign(self, *, may_ask: bool) -> Ticket | None:
        """Signs a new ticket, the proof of the operator's role. Returns None if no key is usable."""
        find = login_signers if may_ask else unattended_signers
        signers = await find(self._home, self._operator_key)
        if not signers:
            return None
        signer = await self._choose(signers)
        terms = msgspec.json.encode(Terms(self._client.id, wall_ms() + LIFETIME_MS))
        return Ticket(terms, await signer.sign(terms, NAMESPACE))

    async def _choose(self, signers: list[KeySigner]) -> KeySigner:
        """Returns the signer whose key was used for the login, or else the one with the highest role in the mesh."""
        client = self._client
        for signer in signers:
            if len(signers) == 1 or signer.fingerprint == client.hello["key"]:
                return signer
        request = KnownKeysRequest(target=client.id, keys=[signer.line for signer in signers])
        known = (await client.call(KNOWN_KEYS, request)).get("known") or []
        ranks = [ROLES.index(row["mesh"]) if row.get("mesh") in ROLES else -1 for row in known]
        return signers[ranks.index(max(ranks))] if ranks else signers[0]
