"""Makes and verifies the SSH username of a member's login, which proves that the member has a valid mesh key.

A node key alone must not admit its holder. After a theft, the owner may restore a backup and rejoin with the node key
that the thief has too. Only the mesh key, which a lock-out replaces, distinguishes the two machines.

The username is `member:PROOF,PROOF,…`, with one proof for each of the client's mesh keys, because the two nodes may be
in different stages of a key rotation. SSH sends the username encrypted, after the server has proven its host key. Each
proof is bound to both node keys, so the server can't reuse a proof for another login.
"""

from __future__ import annotations

import hmac
import logging
from collections.abc import Callable, Sequence

from discovery.levels import PROVEN_LOGINS, supports
from discovery.member import Member

logger = logging.getLogger(__name__)

MEMBER = "member"
PROOF_CONTEXT = b"quarterdeck/member-login/1\0"
PROOF_BYTES = 16


def is_member_username(username: str) -> bool:
    """Returns True for the username of a member's login, with or without proofs."""
    return username.partition(":")[0] == MEMBER


def proven_username(secrets: Sequence[bytes], client_pub: bytes, server_pub: bytes) -> str:
    """Returns the username with which the node `client_pub` proves to the node `server_pub` that it has these keys."""
    return f"{MEMBER}:{','.join(_proof(secret, client_pub, server_pub) for secret in secrets)}"


def _proof(secret: bytes, client_pub: bytes, server_pub: bytes) -> str:
    return hmac.digest(secret, PROOF_CONTEXT + client_pub + server_pub, "sha256")[:PROOF_BYTES].hex()


class MemberLogin:
    """The usernames of one node's logins to and from members. `secrets()` returns the node's valid mesh keys."""

    def __init__(self, own_pub: bytes, secrets: Callable[[], Sequence[bytes]]) -> None:
        self._own_pub = own_pub
        self._secrets = secrets

    def username_for(self, server: Member) -> str:
        """Returns the username for logging in to a member. An older agent accepts only the plain name."""
        if not supports(server.record, PROVEN_LOGINS):
            return MEMBER
        return proven_username(self._secrets(), self._own_pub, server.record.pub)

    def accepts(self, username: str, client: Member) -> bool:
        """Returns True if the username proves a valid mesh key, or if the member is too old to send a proof.

        The member's version comes from its gossip record, which can't be replaced without the mesh key.
        """
        if not supports(client.record, PROVEN_LOGINS):
            return True
        offered = [proof.encode() for proof in username.partition(":")[2].split(",")]
        expected = [_proof(secret, client.record.pub, self._own_pub).encode() for secret in self._secrets()]
        is_proven = any(hmac.compare_digest(theirs, ours) for theirs in offered for ours in expected)
        if not is_proven:
            logger.debug("%s: login refused, because it proves no valid mesh key", client.record.name)
        return is_proven
