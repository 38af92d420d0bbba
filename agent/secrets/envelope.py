"""Encrypts a value so that one node alone can read it, on its way and on that node's disk.

Each value has a random key of its own (AES-256-GCM), and the same encrypted bytes on every node, so one signed hash names
it everywhere. An envelope is these bytes behind that key, which is encrypted for one node's key in the way that age
encrypts for an ssh-ed25519 key: X25519 with a one-time key, then HKDF. The mesh key has no part in it, so a rotation changes
nothing, and a node that only passes an envelope on can't open it.
"""

from __future__ import annotations

import hashlib

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.core.ops.secret_args import VALUE_MAX_BYTES
from discovery.errors import RemoteError
from discovery.identity import Identity

_KEY_BYTES, _TAG_BYTES = 32, 16
_HEAD_BYTES = 2 * _KEY_BYTES + _TAG_BYTES
"""The one-time public key, and the encrypted key of the value."""
_NONCE = bytes(12)
"""Constant, because no key encrypts twice."""
_PRIME = 2**255 - 19
ENVELOPE_MAX_BYTES = _HEAD_BYTES + VALUE_MAX_BYTES + _TAG_BYTES


def seal(value: bytes, node_pub: bytes) -> bytes:
    """Returns an envelope with this value for the node with this ed25519 key. Its digest is another one each time."""
    key = AESGCM.generate_key(8 * _KEY_BYTES)
    return _head(key, node_pub) + AESGCM(key).encrypt(_NONCE, value, None)


def unseal(envelope: bytes, identity: Identity) -> bytes:
    """Returns the value. Raises RemoteError if the envelope is damaged, or for another node."""
    return _decrypt(_key(envelope, identity), envelope[_HEAD_BYTES:])


def readdress(envelope: bytes, identity: Identity, node_pub: bytes) -> bytes:
    """Returns an envelope with the same digest for another node. Raises as `unseal`."""
    return _head(_key(envelope, identity), node_pub) + envelope[_HEAD_BYTES:]


def digest_of(envelope: bytes) -> str:
    """Returns the hash of the encrypted value."""
    return hashlib.sha256(envelope[_HEAD_BYTES:]).hexdigest()


def _head(key: bytes, node_pub: bytes) -> bytes:
    once = X25519PrivateKey.generate()
    once_pub = once.public_key().public_bytes_raw()
    wrapping = _wrapping_key(once, _montgomery(node_pub), once_pub + node_pub)
    return once_pub + AESGCM(wrapping).encrypt(_NONCE, key, None)


def _key(envelope: bytes, identity: Identity) -> bytes:
    if len(envelope) > ENVELOPE_MAX_BYTES:
        raise RemoteError(f"the value has more than {VALUE_MAX_BYTES:,} bytes")
    own = X25519PrivateKey.from_private_bytes(hashlib.sha512(identity.key.private_bytes_raw()).digest()[:32])
    once_pub = envelope[:_KEY_BYTES]
    return _decrypt(_wrapping_key(own, once_pub, once_pub + identity.pub), envelope[_KEY_BYTES:_HEAD_BYTES])


def _wrapping_key(private: X25519PrivateKey, public: bytes, salt: bytes) -> bytes:
    try:
        shared = private.exchange(X25519PublicKey.from_public_bytes(public))
    except ValueError:
        raise RemoteError("the key for the value is invalid") from None
    return HKDF(SHA256(), _KEY_BYTES, salt, b"quarterdeck/1|secrets").derive(shared)


def _decrypt(key: bytes, encrypted: bytes) -> bytes:
    try:
        return AESGCM(key).decrypt(_NONCE, encrypted, None)
    except InvalidTag:
        raise RemoteError("the value is damaged, or encrypted for another node") from None


def _montgomery(ed25519_pub: bytes) -> bytes:
    """Returns the X25519 form of a public key: u = (1 + y) / (1 - y), RFC 7748, section 4.1."""
    y = int.from_bytes(ed25519_pub, "little") & (2**255 - 1)
    return ((1 + y) * pow(1 - y, _PRIME - 2, _PRIME) % _PRIME).to_bytes(_KEY_BYTES, "little")
