"""Decides whether an unused invitation is still valid after keys have been revoked or rotated."""

from __future__ import annotations

import logging
from collections.abc import Callable

from agent.core.ops.message import role_suffices
from agent.mesh.access.authority import Authority
from agent.mesh.admission.invitations import Invitation, key_checksum
from agent.mesh.admission.keyring import Ring
from agent.process.event_log import wall_ms
from discovery.errors import Refused

logger = logging.getLogger(__name__)


class InvitationRules:
    """Decides whether an unused invitation to join the mesh is still valid.

    An invitation is invalid while a stolen machine is being locked out (`is_locking_out()`), once the mesh key from the
    time of its issue has expired, or if its author is no longer an admin. `ring()` returns the mesh's current key ring.
    """

    def __init__(
        self,
        authority: Authority,
        ring: Callable[[], Ring],
        is_locking_out: Callable[[], bool],
    ) -> None:
        self._authority = authority
        self._ring = ring
        self._is_locking_out = is_locking_out

    def current_key(self) -> bytes:
        """Returns the checksum of the current mesh key. A new invitation is valid only as long as that key is."""
        return key_checksum(self._ring().primary)

    def withdrawal_reason(self, invitation: Invitation) -> str | None:
        """Returns the reason why an invitation no longer works, or None if it works."""
        if self._is_locking_out():
            return "the mesh admits no host while a stolen machine is being locked out"
        if invitation.mesh_key not in map(key_checksum, self._ring().secrets()):
            return "the mesh key was replaced after it was issued"
        if not self._has_valid_author(invitation):
            return "the key that issued it is no longer an admin"
        return None

    def _has_valid_author(self, invitation: Invitation) -> bool:
        try:
            author = self._authority.authorize_replicated(invitation.author, wall_ms())
            return role_suffices(author.role, "admin")
        except Refused as error:
            logger.debug("the author of an invitation is refused: %s", error.code)
            return False
