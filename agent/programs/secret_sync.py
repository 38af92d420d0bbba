"""Brings the values of secrets and contacts to every host that may hold them.

The admin chain says which values are in force. The host that took a new one gives it to a few others before it answers.
Every other host, also one that joins later or was off, asks the members until it has all of them.
"""

from __future__ import annotations

import asyncio
import contextlib
import random

from agent.chain.admin.admin_state import AdminState
from agent.context.node_context import NodeContext
from agent.core.api.copies import (
    KEEP_SECRET,
    SECRET_VALUES,
    VALUES_PER_CALL,
    KeepSecretRequest,
    SecretValuesRequest,
    SecretValuesResponse,
)
from agent.mesh.federation.fanout import Fanout
from agent.secrets.secret_store import may_hold_secrets
from discovery.backoff import Backoff
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text
from discovery.levels import SECRETS, supports
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Empty

GIVEN_TO = 8
"""Number of hosts that get a new value at once."""
ASKED = 3
"""Number of hosts that are asked in one round."""
CALL_S = 3.0
RETRY_BACKOFF_S = Backoff(0.5, 30.0)


class SecretSync:
    """Keeps the store of one node in step with the admin chain."""

    def __init__(self, context: NodeContext, fanout: Fanout) -> None:
        self._store = context.place.secrets
        self._own_id = id_text(context.id)
        self._changed = context.topics.secrets_changed
        self._fanout = fanout
        self._news = asyncio.Event()
        self._pause_s = RETRY_BACKOFF_S.initial

    def admin_changed(self, state: AdminState) -> None:
        """Deletes the values that are no longer in force, and has the new ones fetched."""
        secrets = state.secrets
        contacts = state.contacts
        if state.is_locked_out(self._own_id):
            # Without its contacts, this node also can't report the other hosts as down.
            secrets = {}
            contacts = {}
        if self._store.follow(secrets, contacts):
            self.members_changed()
            self._changed.publish()

    def members_changed(self) -> None:
        """Asks for lacking values at once, because a host that has them may have come."""
        if self._store.lacking():
            self._pause_s = RETRY_BACKOFF_S.initial
            self._news.set()

    async def run(self) -> None:
        """Fetches values whenever some are lacking."""
        while True:
            self._news.clear()
            if self._store.lacking():
                await self._fetch()
                await asyncio.sleep(RETRY_BACKOFF_S.initial)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._pause_s if self._store.lacking() else None):
                    await self._news.wait()
            self._pause_s = RETRY_BACKOFF_S.next_delay(self._pause_s)

    async def _fetch(self) -> None:
        for member in self._holders(ASKED):
            if not (lacking := list(self._store.lacking())):
                return
            request = SecretValuesRequest(digests=random.sample(lacking, min(len(lacking), VALUES_PER_CALL)))
            responses = await self._fanout.ask([member], SECRET_VALUES, request, CALL_S, needs="envelopes")
            for _, response in responses.given:
                for envelope in response["envelopes"][:VALUES_PER_CALL]:
                    with contextlib.suppress(RemoteError, Refused):
                        self._store.put(envelope if isinstance(envelope, bytes) else b"")
            if len(self._store.lacking()) < len(lacking):
                self._pause_s = RETRY_BACKOFF_S.initial
                self._changed.publish()

    async def spread(self, digest: str) -> bool:
        """Gives a value to some other hosts. Returns False if there are some, and none took it."""

        def request(member: Member) -> KeepSecretRequest:
            return {"envelope": self._store.envelope_for(digest, member.record.pub)}

        others = self._holders(GIVEN_TO)
        if not others:
            return True
        responses = await self._fanout.ask(others, KEEP_SECRET, request, CALL_S, needs=None)
        return bool(responses.given)

    def _holders(self, most: int) -> list[Member]:
        """Returns some of the other live nodes that may hold values, by chance."""
        found = [
            member
            for member in self._fanout.live_members()
            if may_hold_secrets(member.record.kind, member.record.max_role)
            and supports(member.record, SECRETS)
        ]
        return random.sample(found, min(most, len(found)))

    async def _serve(self, link: Link, request: SecretValuesRequest) -> SecretValuesResponse:
        caller = next((m.record for m in self._fanout.live_members() if m.id == link.login.node), None)
        if caller is None or not may_hold_secrets(caller.kind, caller.max_role):
            raise Refused("max_role", "only hosts with max_role admin receive secrets and contacts")
        found = (self._store.envelope_for(digest, caller.pub) for digest in request["digests"])
        return {"envelopes": [envelope for envelope in found if envelope is not None]}

    async def _keep(self, link: Link, request: KeepSecretRequest) -> Empty:
        envelope = request["envelope"]
        if envelope is None:
            raise RemoteError("envelope: bytes expected")
        self._store.put(envelope)
        self._changed.publish()
        try:
            await self._store.wait_until_saved()
        except OSError as error:
            raise Refused("disk", f"the value can't be stored: {error.strerror}") from error
        return {}

    def methods(self) -> dict[str, Handler]:
        return {**SECRET_VALUES.serve(self._serve), **KEEP_SECRET.serve(self._keep)}
