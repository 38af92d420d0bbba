"""Proof that an ack comes from the node that was pinged: its signature, or a MAC with the key that only the two nodes
share.

A MAC takes a hundredth of the time. It convinces only the node that sent the ping, so acks that are relayed are signed.
Nodes of version 0.2.0 and before always sign.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from hashlib import blake2b
from hmac import compare_digest

from discovery.swim.member_table import Sign, Verify
from discovery.wire import MAC_BYTES, Ping

KEYS_MAX = 10_000
SharedKey = Callable[[bytes], bytes | None]
"""Returns the key that this node shares with the owner of a public key, or None if there is none."""


class AckProofs:
    """Creates and checks the proofs of one node. Without `shared_key` it only signs."""

    def __init__(self, sign: Sign, verify: Verify, shared_key: SharedKey | None) -> None:
        self._sign, self._verify = sign, verify
        self.accepts_mac = shared_key is not None
        self._key_for = lru_cache(KEYS_MAX)(shared_key or (lambda pub: None))

    def create(self, statement: bytes, asker: bytes, ping: Ping) -> bytes:
        """Returns the proof for the owner of the public key `asker`, in the form that its ping asks for."""
        key = self._key_for(asker) if ping.accepts_mac else None
        return self._sign(statement) if key is None else _mac(statement, key, ping.mac_bytes)

    def is_valid(self, statement: bytes, node: bytes, proof: bytes) -> bool:
        """Returns True if the owner of the public key `node` has created the proof."""
        key = self._key_for(node)
        if key is not None and compare_digest(_mac(statement, key, len(proof)), proof):
            return True
        return self._verify(node, statement, proof)


def _mac(statement: bytes, key: bytes, length: int) -> bytes:
    return blake2b(statement, key=key).digest()[: max(length, MAC_BYTES)]
