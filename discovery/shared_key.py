"""Keys that each pair of nodes shares without having exchanged them: X25519 with the nodes' ed25519 keys.

An ed25519 key pair has an equivalent for X25519 (RFC 7748, section 4.1). libsodium calls the conversion
`crypto_sign_ed25519_pk_to_curve25519`.
"""

import hashlib

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

_PRIME = 2**255 - 19


class SharedKeys:
    """Derives the pairwise secret keys between this node and its peers."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = X25519PrivateKey.from_private_bytes(hashlib.sha512(key.private_bytes_raw()).digest()[:32])

    def key_for(self, pub: bytes) -> bytes | None:
        """Returns the 32-byte secret shared with the owner of the ed25519 key `pub`, or None if `pub` is a low-order
        point."""
        y = int.from_bytes(pub, "little") & ((1 << 255) - 1)
        try:
            u = (1 + y) * pow(1 - y, -1, _PRIME) % _PRIME
            secret = self._key.exchange(X25519PublicKey.from_public_bytes(u.to_bytes(32, "little")))
        except ValueError:
            return None
        return hashlib.blake2b(secret, digest_size=32, person=b"quarterdeck pair").digest()
