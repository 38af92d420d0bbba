"""Authenticates acks, with the responder's signature or with a MAC under a key that only the two nodes share.

A MAC is a hundred times faster, but only the sender of the ping can verify it, so relayed acks are signed.
"""

from collections.abc import Callable
from functools import lru_cache
from hashlib import blake2b
from hmac import compare_digest

from discovery.swim.member_table import Sign, Verify
from discovery.wire import MAC_BYTES, Ping

KEYS_MAX = 10_000
type SharedKey = Callable[[bytes], bytes | None]
"""Returns the key that this node shares with the owner of a public key, or None if there is none."""


class AckProofs:
    """Creates and verifies the signatures or MACs that authenticate acks. MACs require `shared_key`."""

    def __init__(self, sign: Sign, verify: Verify, shared_key: SharedKey | None) -> None:
        self._sign = sign
        self._verify = verify
        self.accepts_mac = shared_key is not None
        self._key_for = lru_cache(KEYS_MAX)(shared_key or (lambda pub: None))

    def create(self, statement: bytes, requester_pub: bytes, ping: Ping) -> bytes:
        """Returns a MAC of `statement` if the ping accepts one and a shared key exists, and a signature otherwise."""
        key = self._key_for(requester_pub) if ping.accepts_mac else None
        return self._sign(statement) if key is None else _mac(statement, key)

    def is_valid(self, statement: bytes, responder_pub: bytes, proof: bytes) -> bool:
        """Returns True if the owner of the public key `responder_pub` has created the proof."""
        key = self._key_for(responder_pub)
        if key is not None and compare_digest(_mac(statement, key), proof):
            return True
        return self._verify(responder_pub, statement, proof)


def _mac(statement: bytes, key: bytes) -> bytes:
    return blake2b(statement, key=key).digest()[:MAC_BYTES]
