"""Redeems the invitations that name this node, and hands out the mesh's keys to new hosts.

The access set holds all state. The holder of a token logs in as `join`, over SSH with the host key pinned, and signs a
`join` record for its node key. That record is stored before any key is sent, so a lost response needs a new invitation.
Expiry depends only on this node's clock.
"""

import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakSet

from agent.chain.admin.access_record import AccessRecord, read_entry
from agent.chain.admin.access_set import Offer
from agent.chain.admin.access_state import Invitation
from agent.mesh.admission.access_exchange import first_page, to_wire_records
from agent.mesh.admission.access_sync import AccessSync
from agent.mesh.admission.join_bundle import JoinBundles
from agent.protocol.api.admission import (
    ADDRS_MAX,
    ADMISSION,
    GENERATIONS_PER_ROTATION,
    INVITER,
    JOIN,
    JOIN_KEYS,
    JOINED_ACCESS,
    AccessPage,
    Inviter,
    JoinBundle,
    JoinRequest,
    MeshPreview,
    PageRequest,
)
from agent.protocol.ops.access_args import Invite, Join
from agent.protocol.ops.message import Op
from agent.system.runtime.event_log import wall_ms
from discovery.errors import Refused
from discovery.member import Addr, addr_text
from discovery.rpc import Empty
from discovery.sshkey import blob_of, pub_fingerprint
from discovery.wording import span_text
lazy from discovery.links import Handler, Link

logger = logging.getLogger(__name__)

OPEN_MAX = 64
REFUSAL_EVENTS_PER_MINUTE = 10


@dataclass(kw_only=True)
class Invitations:
    """Serves `qd invite`, `qd join` and `qd deploy`."""

    node: str
    store: AccessSync
    addrs: Callable[[], Sequence[Addr]]
    """Returns the addresses at which other hosts can reach this agent, best first."""
    bundles: JoinBundles
    require_admin: Callable[[bytes], None]
    """Raises Refused unless a key is an admin of the whole mesh now."""
    emit: Callable[..., Any]
    counters: Counter[str] = field(default_factory=Counter)
    """Number of refused join attempts, by refusal code."""
    _joined_links: WeakSet[Link] = field(default_factory=WeakSet)
    _used_from: dict[bytes, str] = field(default_factory=dict)
    """The address from which each invitation was used since this node started."""
    _refusals_at: deque[float] = field(default_factory=deque)

    def admits_key(self, pub: bytes, addr: Addr) -> bool:
        """Returns True if this key may log in as `join`.

        The keys of used and expired invitations may log in too, so that the host receives the reason for its refusal.
        """
        if any(invitation.pub == pub for invitation in self._invitations()):
            return True
        self._count_refusal("invitation_unknown", addr, pub)
        return False

    async def announce(self, op: Op, by: str) -> None:
        """Emits the event of an accepted `invite` op."""
        invite = op.args_as(Invite)
        expires_at_ms = op.message.issued_at_ms + invite.ttl_ms
        key = pub_fingerprint(invite.pub) if invite.pub else None
        self.emit(
            "admission.invited", by=by, operator=by, op_id=op.op_id, expires_at_ms=expires_at_ms, key=key
        )

    def methods(self) -> dict[str, Handler]:
        return {
            **INVITER.serve(self._describe_inviter),
            **ADMISSION.serve(self._preview),
            **JOIN.serve(self._redeem),
            **JOINED_ACCESS.serve(self._access_page),
            **JOIN_KEYS.serve(self._keys_for_admin),
        }

    async def _describe_inviter(self, link: Link, request: Empty) -> Inviter:
        open_count = sum(self._state(invitation) == "open" for invitation in self._invitations())
        if open_count >= OPEN_MAX:
            raise Refused(
                "too_many_invitations",
                f"invite: {OPEN_MAX} invitations of this node are open; wait until one is used or expires",
            )
        return Inviter(list(self.addrs())[:ADDRS_MAX], self.bundles.ring.generation, open_count)

    async def _keys_for_admin(self, link: Link, request: Empty) -> JoinBundle:
        self.require_admin(blob_of(link.login.key_line))
        return self.bundles.bundle()

    async def _preview(self, link: Link, request: Empty) -> MeshPreview:
        invitation = self._invitation_of(link)
        return self.bundles.preview(self._state(invitation), invitation.op_id)

    async def _redeem(self, link: Link, request: JoinRequest) -> JoinBundle:
        """Admits the calling host with its invitation, and returns the keys and addresses that it needs to join."""
        invitation = self._invitation_of(link)
        record = AccessRecord(request.message, request.signature)
        args = read_entry(record, self.store.own.access.mesh).op.args
        if not isinstance(args, Join) or args.invitation != invitation.op_id:
            raise Refused("malformed", "the record doesn't use this invitation")
        self._require_open(link, invitation, self._state(invitation))

        bundle = self.bundles.bundle()
        merge = await self.store.add([record], Offer(link.addr[0], wall_ms()))
        # During a slow write, another host may have used the token, or its author may have been revoked.
        invitation = self._invitation_of(link)
        if not merge.added or invitation.joined != args.pub:
            self._require_open(link, invitation, self._state(invitation))
            raise merge.refused[0]
        self._require_open(link, invitation, "withdrawn" if self._withdrawal_reason(invitation) else "open")

        self._joined_links.add(link)
        self._used_from[invitation.pub] = link.addr[0]
        key = pub_fingerprint(invitation.pub)
        self.emit("admission.joined", by=invitation.by, addr=addr_text(link.addr), key=key)
        return bundle

    async def _access_page(self, link: Link, request: PageRequest) -> AccessPage:
        if link not in self._joined_links:
            raise Refused("login", "this connection hasn't joined")
        access = self.store.own.access
        # Void records are included, so that the positions stay the same between two calls.
        rest = (entry.record for entry in access.entries[request.start :])
        return AccessPage(to_wire_records(first_page(rest, access.ids)))

    def _invitations(self) -> list[Invitation]:
        return [
            each for each in self.store.own.access.state.invitations.values() if each.inviter == self.node
        ]

    def _invitation_of(self, link: Link) -> Invitation:
        for invitation in self._invitations():
            if invitation.pub == link.login.pub:
                return invitation
        raise Refused(
            "invitation_unknown", "invitation: unknown to this node; ask for a new one with `qd invite`"
        )

    def _state(self, invitation: Invitation) -> str:
        if invitation.joined is not None:
            return "used"
        if invitation.expires_ms <= wall_ms():
            return "expired"
        return "withdrawn" if self._withdrawal_reason(invitation) else "open"

    def _withdrawal_reason(self, invitation: Invitation) -> str:
        """Returns why an invitation has stopped working before its expiry, or an empty string if it still works."""
        ring = self.bundles.ring
        kept_generations = GENERATIONS_PER_ROTATION * (len(ring.secrets()) - 1)
        if ring.generation - invitation.args.generation > kept_generations:
            return "the mesh key was replaced after it was issued"
        try:
            self.require_admin(invitation.signer)
        except Refused as error:
            logger.debug("the author of an invitation is refused: %s", error.code)
            return "the key that issued it is no longer an admin"
        return ""

    def _require_open(self, link: Link, invitation: Invitation, state: str) -> None:
        """Raises Refused `invitation_used`, `invitation_expired` or `invitation_withdrawn` unless `state` is open."""
        if state == "open":
            return
        if state == "used":
            reason = f"already used {span_text(max(0, wall_ms() - (invitation.joined_ms or 0)))} ago"
            if invitation.pub in self._used_from:
                reason += f" from {self._used_from[invitation.pub]}"
        elif state == "expired":
            reason = f"expired {span_text(wall_ms() - invitation.expires_ms)} ago by that host's clock"
        else:
            reason = self._withdrawal_reason(invitation)
        self._count_refusal(f"invitation_{state}", link.addr, invitation.pub)
        raise Refused(f"invitation_{state}", f"invitation: {reason}; ask for a new one with `qd invite`")

    def _count_refusal(self, code: str, addr: Addr, pub: bytes) -> None:
        self.counters[code] += 1
        now = time.monotonic()
        while self._refusals_at and self._refusals_at[0] < now - 60:
            self._refusals_at.popleft()
        if len(self._refusals_at) < REFUSAL_EVENTS_PER_MINUTE:
            logger.debug("join refused: %s", code)
            self._refusals_at.append(now)
            self.emit("admission.refused", reason=code, addr=addr_text(addr), key=pub_fingerprint(pub))
