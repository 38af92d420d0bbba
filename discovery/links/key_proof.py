"""Makes and verifies proofs that the two ends of an SSH connection share a mesh key.

The previous release requires the proofs in both directions.

The client sends its proof in the username, as `member:PROOF`. The server sends its proof in a banner, after the login.
A proof has one MAC for each of the sender's mesh keys, because the two nodes may be in different stages of a key
rotation. Each MAC covers the SSH session id and the sender's side, so it can't be replayed, forwarded or reflected.
"""

import hmac
from collections.abc import Sequence
from typing import Literal

type Side = Literal["client", "server"]

MEMBER_USERNAME = "member"
BANNER_PREFIX = "mesh-key-proof: "
MISSING_PROOF = "no_mesh_key"
"""Code of a login that was refused because it had no proof."""
WRONG_PROOF = "wrong_mesh_key"
"""Code of a login that was refused because its proof matched no valid mesh key."""

_CONTEXT = b"quarterdeck/mesh-key-proof/1\0"
_MAC_BYTES = 16


def make_proof(mesh_keys: Sequence[bytes], side: Side, session_id: bytes) -> str:
    """Returns a token with which `side` (client or server) of an SSH session proves that it has the mesh keys."""
    return ",".join(_mac(key, side, session_id) for key in mesh_keys)


def is_valid_proof(proof: str, mesh_keys: Sequence[bytes], side: Side, session_id: bytes) -> bool:
    """Returns True if `proof` shows that `side` (client or server) of the SSH session has one of the mesh keys."""
    offered = proof.encode().split(b",")
    expected = [_mac(key, side, session_id).encode() for key in mesh_keys]
    return any(hmac.compare_digest(theirs, ours) for theirs in offered for ours in expected)


def split_username(username: str) -> tuple[str, str]:
    """Splits an SSH username such as `member:PROOF` into (name, proof of the mesh key). Other logins have no proof."""
    name, _, proof = username.partition(":")
    if name == MEMBER_USERNAME:
        return name, proof
    return username, ""


def _mac(mesh_key: bytes, side: Side, session_id: bytes) -> str:
    return hmac.digest(mesh_key, _CONTEXT + side.encode() + session_id, "sha256")[:_MAC_BYTES].hex()
