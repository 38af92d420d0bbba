"""Replicates the values of secrets and contacts to every host that may store them.

The admin chain lists the current values. A host that accepts a new value pushes it to a few peers before it responds.
All other hosts, including any that join or return later, poll their peers until they have every value that they may
hold. The sender decides that from the receiver's admission (`agent.spec.secret_rights`).
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Collection, Iterable

from agent.chain.admin.admin_state import AdminState
from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout
from agent.protocol.api.copies import (
    KEEP_SECRET,
    SECRET_VALUES,
    VALUES_PER_CALL,
    KeepSecretRequest,
    SecretValuesRequest,
    SecretValuesResponse,
)
from agent.secrets.secret_store import may_hold_secrets
from agent.spec.secret_rights import permitted_secrets
from agent.spec.spec_file import FleetSpec
from discovery.backoff import Backoff
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, RemoteError
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Empty
from discovery.versions import may_get_new_secrets, secrets_withheld

logger = logging.getLogger(__name__)

PUSH_FANOUT = 8
"""Number of hosts to which a new value is pushed immediately."""
FETCH_FANOUT = 3
"""Number of hosts to request missing values from in one round."""
CALL_TIMEOUT_S = 3.0
RETRY_BACKOFF_S = Backoff(0.5, 30.0)


class SecretSync:
    """Keeps this node's secret store in step with the secrets and contacts that the replicated admin log lists."""

    def __init__(self, context: NodeContext, fanout: Fanout, may_get_secrets: Callable[[int], bool]) -> None:
        self._store = context.folder.secrets
        self._own_id = id_text(context.id)
        self._changed = context.topics.secrets_changed
        self._fanout = fanout
        self._may_get_secrets = may_get_secrets
        self._state = AdminState()
        self._spec: FleetSpec | None = None
        self._without_right: set[str] = set()
        """Ids of the members that were admitted without the right `secrets`."""
        self._wake = asyncio.Event()
        self._pause_s = RETRY_BACKOFF_S.initial

    def admin_changed(self, state: AdminState) -> None:
        """Deletes the secrets that `state` no longer lists or allows on this node, and starts fetching the new ones."""
        self._state = state
        secrets = state.secrets
        contacts = state.contacts
        if state.is_locked_out(self._own_id):
            # Without its contacts, this node also can't report the other hosts as down.
            secrets = {}
            contacts = {}
        without_right = {node for node, member in state.members.items() if not member.secrets}
        have_rights_changed = without_right != self._without_right
        self._without_right = without_right
        if self._store.reconcile(secrets, contacts, self._withheld(secrets)) or have_rights_changed:
            self.members_changed()
            self._changed.publish()

    def apply_spec(self, spec: FleetSpec) -> None:
        """Applies a new spec. On a host admitted with `--no-secrets`, the spec decides which secrets may be stored."""
        self._spec = spec
        self.admin_changed(self._state)

    def _withheld(self, names: Collection[str]) -> frozenset[str]:
        """Returns the names of the secrets that this node may not hold."""
        state = self._state
        membership = state.members.get(self._own_id)
        # The spec is read after the state. Until then, a value that it allows must not be deleted.
        if membership is None or (self._spec is None and state.spec is not None):
            return frozenset()
        return frozenset(names) - permitted_secrets(self._spec or FleetSpec(), names, membership)

    def members_changed(self) -> None:
        """Retries fetching missing secrets immediately, because a host that has them may have joined."""
        if self._store.missing_digests():
            self._pause_s = RETRY_BACKOFF_S.initial
            self._wake.set()

    async def run(self) -> None:
        """Fetches missing secrets from other hosts until cancelled, retrying with exponential backoff."""
        while True:
            self._wake.clear()
            if self._store.missing_digests():
                await self._fetch()
                await asyncio.sleep(RETRY_BACKOFF_S.initial)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._pause_s if self._store.missing_digests() else None):
                    await self._wake.wait()
            self._pause_s = RETRY_BACKOFF_S.next_delay(self._pause_s)

    async def _fetch(self) -> None:
        missing = self._store.missing_digests()
        sources = [member for member in self._holders() if self._permitted(member, missing)]
        for member in _sample(sources, FETCH_FANOUT):
            lacking = list(self._store.missing_digests())
            if not lacking:
                return
            request = SecretValuesRequest(digests=random.sample(lacking, min(len(lacking), VALUES_PER_CALL)))
            responses = await self._fanout.call_all(
                [member], SECRET_VALUES, request, CALL_TIMEOUT_S, needs="envelopes"
            )
            for _, response in responses.received:
                for envelope in response["envelopes"][:VALUES_PER_CALL]:
                    with log_and_ignore(logger, "storing a fetched secret", RemoteError, Refused):
                        self._store.put(envelope if isinstance(envelope, bytes) else b"")
            if len(self._store.missing_digests()) < len(lacking):
                self._pause_s = RETRY_BACKOFF_S.initial
                self._changed.publish()

    async def spread(self, digest: str) -> bool:
        """Sends the secret with this hash to a few hosts. Returns False if eligible hosts exist, but none stored it."""

        def request(member: Member) -> KeepSecretRequest:
            return {"envelope": self._store.envelope_for(digest, member.record.pub)}

        permitted = (member for member in self._holders() if self._permitted(member, [digest]))
        eligible = [member for member in permitted if not self._needs_upgrade(member)]
        if not eligible:
            return True
        others = _sample([member for member in eligible if self._may_get_secrets(member.id)], PUSH_FANOUT)
        responses = await self._fanout.call_all(others, KEEP_SECRET, request, CALL_TIMEOUT_S, needs=None)
        return bool(responses.received)

    def _holders(self) -> list[Member]:
        """Returns the live peers whose settings allow storing secrets. `_permitted` decides which secrets each may get."""
        members = self._fanout.live_members()
        return [member for member in members if may_hold_secrets(member.record.kind, member.record.max_role)]

    def _permitted(self, member: Member, digests: Iterable[str]) -> set[str]:
        """Filters the hashes in `digests` to the secrets that `member` is allowed to store."""
        state = self._state
        membership = state.members.get(id_text(member.id))
        if membership is None:
            return set()
        if membership.secrets:  # This includes values whose records this node lacks.
            return set(digests)
        names = permitted_secrets(self._spec or FleetSpec(), state.secrets, membership)
        stored = [*(state.secrets[name] for name in names), *state.contacts.values()]
        return {each.sha256 for each in stored}.intersection(digests)

    def _needs_upgrade(self, member: Member) -> bool:
        return not may_get_new_secrets(member.record, after_removal=self._state.has_removal)

    def excluded_hosts(self) -> list[str]:
        """Returns the names of the live hosts that get no secrets until they are upgraded.

        Omits hosts admitted with `--no-secrets`, which could otherwise block a secret's replacement by claiming to be
        old.
        """
        trusted = (member for member in self._holders() if id_text(member.id) not in self._without_right)
        return [member.record.name for member in trusted if self._needs_upgrade(member)]

    async def _handle_fetch(self, link: Link, request: SecretValuesRequest) -> SecretValuesResponse:
        caller = next((member for member in self._holders() if member.id == link.login.node), None)
        if caller is None:
            logger.debug("request for secrets refused: the caller is not a live host that may store them")
            raise Refused("max_role", "only hosts with max_role admin receive secrets and contacts")
        if self._needs_upgrade(caller):
            logger.debug(
                "request for secrets refused: the caller runs another version, and a host was removed"
            )
            raise Refused("old_build", secrets_withheld(caller.record.name))
        if not self._may_get_secrets(caller.id):
            raise Refused("busy", "the caller hasn't yet confirmed that it stores all removals; try again")
        digests = self._permitted(caller, request["digests"])
        envelopes = (self._store.envelope_for(digest, caller.record.pub) for digest in digests)
        return {"envelopes": [envelope for envelope in envelopes if envelope is not None]}

    async def _handle_push(self, link: Link, request: KeepSecretRequest) -> Empty:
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
        return {**SECRET_VALUES.serve(self._handle_fetch), **KEEP_SECRET.serve(self._handle_push)}


def _sample(members: list[Member], limit: int) -> list[Member]:
    return random.sample(members, min(limit, len(members)))
