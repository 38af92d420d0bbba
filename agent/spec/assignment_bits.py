"""Encoding of the daemons that stay on a node, for its member record: 4 bytes that identify the spec, then one bit each.

The bits follow the sorted names of the spec's daemons. A node with other names in its spec can't decode them (None), and
uses the daemons that it knew last. A second row of bits has the daemons that run on the node and could run elsewhere;
version 0.2.0 ignores it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from hashlib import sha256

from discovery.member import MAX_KEEPS_BYTES, NEWER_BYTES

HASH_BYTES = 4


class AssignmentBits:
    """Encoder and decoder for the daemon names of one spec."""

    def __init__(self, names: Iterable[str]) -> None:
        self._order = sorted(names)
        self._spec_hash = sha256("\0".join(self._order).encode()).digest()[:HASH_BYTES]
        rows_bytes = (2 * len(self._order) + 7) // 8
        self._has_second_row = HASH_BYTES + rows_bytes <= MAX_KEEPS_BYTES - NEWER_BYTES

    def encode(self, kept: Collection[str], running: Collection[str] = ()) -> bytes:
        """Encodes the `kept` and the `running` daemons; returns an empty value if there are none."""
        bits = self._row(kept) | self._row(self.limit_running(running)) << len(self._order)
        return self._spec_hash + bits.to_bytes((bits.bit_length() + 7) // 8, "little") if bits else b""

    def limit_running(self, running: Collection[str]) -> Collection[str]:
        """Returns the running daemons as other nodes decode them: none if the spec is too large for a second row."""
        return running if self._has_second_row else ()

    def decode(self, keeps: bytes) -> frozenset[str] | None:
        """Returns the kept daemons in the bytes of another node; None if that node has other daemon names."""
        return self._decode_row(keeps, 0)

    def decode_running(self, keeps: bytes) -> frozenset[str] | None:
        """Returns the running daemons in the bytes of another node; None if that node has other daemon names."""
        return self._decode_row(keeps, len(self._order))

    def _row(self, names: Collection[str]) -> int:
        return sum(1 << place for place, name in enumerate(self._order) if name in names) if names else 0

    def _decode_row(self, keeps: bytes, start: int) -> frozenset[str] | None:
        if not keeps:
            return frozenset()
        if keeps[:HASH_BYTES] != self._spec_hash:
            return None
        bits = int.from_bytes(keeps[HASH_BYTES:], "little") >> start & (1 << len(self._order)) - 1
        found = []
        while bits:
            found.append(self._order[(bits & -bits).bit_length() - 1])
            bits &= bits - 1
        return frozenset(found)
