"""Envelope encryption of a secret for one node, in transit and on that node's disk.

Each value is encrypted with its own random data key (AES-256-GCM). The ciphertext is the same on every node, so one
signed hash identifies it everywhere. An envelope is a header with the data key, followed by the ciphertext. The data
key is wrapped for the node as the tool `age` does for ssh-ed25519 keys: X25519 with an ephemeral key, then HKDF.

The mesh key isn't involved, so rotating it has no effect, and a relaying node can't decrypt an envelope.
"""

import hashlib

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from agent.protocol.ops.secret_args import VALUE_MAX_BYTES
from discovery.errors import RemoteError
from discovery.identity import Identity

_KEY_BYTES = 32
_TAG_BYTES = 16
_HEADER_BYTES = 2 * _KEY_BYTES + _TAG_BYTES
"""Size of an envelope's header: the ephemeral public key and the wrapped data key."""
_NONCE = bytes(12)
"""A constant nonce is safe because each key is used for only one encryption."""
_PRIME = 2**255 - 19
ENVELOPE_MAX_BYTES = _HEADER_BYTES + VALUE_MAX_BYTES + _TAG_BYTES


def seal(value: bytes, node_pub: bytes) -> bytes:
    """Encrypts a secret for the node with this ed25519 public key. The result (envelope) differs on each call."""
    key = AESGCM.generate_key(8 * _KEY_BYTES)
    return _wrap_data_key(key, node_pub) + AESGCM(key).encrypt(_NONCE, value, None)


def unseal(envelope: bytes, identity: Identity) -> bytes:
    """Decrypts a secret from `seal`. Raises RemoteError if it is damaged, or was encrypted for another node."""
    return _decrypt(_unwrap_data_key(envelope, identity), envelope[_HEADER_BYTES:])


def readdress(envelope: bytes, identity: Identity, node_pub: bytes) -> bytes:
    """Converts a secret that is encrypted for this node into one that the owner of `node_pub` can decrypt.

    Its digest stays the same. Raises RemoteError if this node can't decrypt it.
    """
    return _wrap_data_key(_unwrap_data_key(envelope, identity), node_pub) + envelope[_HEADER_BYTES:]


def digest_of(envelope: bytes) -> str:
    """Returns the SHA-256 of an encrypted secret, excluding the header that differs for each recipient."""
    return hashlib.sha256(envelope[_HEADER_BYTES:]).hexdigest()


def _wrap_data_key(key: bytes, node_pub: bytes) -> bytes:
    ephemeral = X25519PrivateKey.generate()
    ephemeral_pub = ephemeral.public_key().public_bytes_raw()
    wrapping = _wrapping_key(ephemeral, _montgomery(node_pub), ephemeral_pub + node_pub)
    return ephemeral_pub + AESGCM(wrapping).encrypt(_NONCE, key, None)


def _unwrap_data_key(envelope: bytes, identity: Identity) -> bytes:
    if len(envelope) > ENVELOPE_MAX_BYTES:
        raise RemoteError(f"the value has more than {VALUE_MAX_BYTES:,} bytes")
    scalar = hashlib.sha512(identity.key.private_bytes_raw()).digest()[:32]
    private_key = X25519PrivateKey.from_private_bytes(scalar)
    ephemeral_pub = envelope[:_KEY_BYTES]
    wrapping = _wrapping_key(private_key, ephemeral_pub, ephemeral_pub + identity.pub)
    return _decrypt(wrapping, envelope[_KEY_BYTES:_HEADER_BYTES])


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
