"""Handles changes of access that arrive while this node's disk is full or read-only.

The admin state only includes stored records, so such a node would keep accepting a revoked key. These records may
therefore use the disk reserve, and a revocation also applies from memory until it is stored.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence

import msgspec

from agent.chain.admin.admin_record import ADMIN, OP, AdminEvent, read_event
from agent.chain.admin.admin_state import AdminState, Revocation, parse_grant
from agent.chain.record import decode, record_hash
from agent.chain.replication.feed_reader import FeedReader
from agent.chain.verify import RecordRun
from agent.core.ops.op_args import Grant, Revoke
from discovery.errors import LocalError, RemoteError

logger = logging.getLogger(__name__)

ACCESS_VERBS = ("grant_operator", "revoke_operator", "lock_out", "finish_lock_out")


class UnstoredAccess:
    """Keeps key revocations in effect from memory while a full or read-only disk can't store them.

    `stored_state()` returns the admin state according to the stored records. `release_reserve()` frees reserved disk
    space, and returns False if it can't.
    """

    def __init__(
        self,
        store: FeedReader,
        mesh: str,
        stored_state: Callable[[], AdminState],
        release_reserve: Callable[[], Awaitable[bool]],
    ) -> None:
        self._store = store
        self._mesh = mesh
        self._stored_state = stored_state
        self._release_reserve = release_reserve
        self._revocations: dict[str, tuple[bytes, Revocation]] = {}
        """The writer and the revocation, by the fingerprint of the revoked key."""
        self._new_admins: set[str] = set()
        """Keys that unstored records made admins. The replacement of a stolen key signs that key's revocation."""

    def state(self) -> AdminState:
        """Returns the stored state, with the unstored revocations added."""
        state = self._stored_state()
        # Once the record is stored, the fold decides whether the revocation is valid.
        self._revocations = {
            fingerprint: (writer, cut)
            for fingerprint, (writer, cut) in self._revocations.items()
            if not self._is_stored(writer, cut.at.number)
        }
        if not self._revocations:
            return state
        unstored = {fingerprint: cut for fingerprint, (_, cut) in self._revocations.items()}
        return msgspec.structs.replace(state, cuts=unstored | state.cuts)

    async def handle_refusal(self, chain: str, runs: Sequence[RecordRun]) -> bool:
        """Handles batches of records (`runs`) that couldn't be written to disk, remembering any changes of access.

        Returns True if they include a grant or revocation by an admin, and reserved disk space was freed to store it.
        """
        if chain != ADMIN:
            return False
        changes_access = False
        for writer, event in self._unstored_events(runs):
            if self._is_signed_by_admin(event):
                logger.debug("operation %s %s: refused by the disk", event.verb, event.op_id)
                self._note(writer, event)
                changes_access = True
        return changes_access and await self._release_reserve()

    def _unstored_events(self, runs: Sequence[RecordRun]) -> Iterator[tuple[bytes, AdminEvent]]:
        """Yields (writer's public key, event) for each correctly signed change of operator access not yet on disk."""
        for run in runs:
            for blob, _ in run.rows:
                try:
                    record = decode(blob)
                except RemoteError:
                    logger.debug("skipping an unstored record that can't be decoded")
                    continue
                is_about_access = record.kind == OP and (record.body or {}).get("verb") in ACCESS_VERBS
                if not is_about_access or self._is_stored(run.writer, record.id):
                    continue
                event = read_event(record, record_hash(blob), run.writer, self._mesh)
                if event is not None and event.defect is None:
                    yield run.writer, event

    def _is_stored(self, writer: bytes, number: int) -> bool:
        return number <= self._store.head_of(ADMIN, writer).id

    def _is_signed_by_admin(self, event: AdminEvent) -> bool:
        state = self._stored_state()
        admins = {key for key, grant in state.roster.items() if grant.role == "admin"} | self._new_admins
        is_revoked = any(key in state.cuts for key in event.keys)
        return not is_revoked and not admins.isdisjoint(event.keys)

    def _note(self, writer: bytes, event: AdminEvent) -> None:
        args = None if event.op is None else event.op.args
        if isinstance(args, Revoke):
            cut = Revocation(
                args.fingerprint, event.position, event.by or "an admin", event.op_id, event.position
            )
            self._revocations[args.fingerprint] = (writer, cut)
        elif isinstance(args, Grant):
            try:
                grant, _ = parse_grant(args.line)
            except LocalError:
                logger.debug("operation %s: ignoring an invalid grant", event.op_id)
                return
            if grant.role == "admin":
                self._new_admins.add(grant.fingerprint)
