"""Encodes the daemons assigned to a node as a bitmap, for the node's member record.

The value is a 4-byte hash of the spec's daemon names, followed by two rows with one bit per daemon, in name order.
The first row marks the daemons that the node has reserved. The second marks running daemons that could run
elsewhere. A node whose spec has different names can't decode the value, and uses the last
decoded assignment.
"""

from collections.abc import Collection, Iterable
from hashlib import sha256

from discovery.member import MAX_KEEPS_BYTES, NEWER_BYTES

HASH_BYTES = 4


class AssignmentBits:
    """Converts sets of daemon names to and from a compact bitmap, with one bit for each daemon in the spec."""

    def __init__(self, names: Iterable[str]) -> None:
        self._sorted_names = sorted(names)
        self._spec_hash = sha256("\0".join(self._sorted_names).encode()).digest()[:HASH_BYTES]
        rows_bytes = (2 * len(self._sorted_names) + 7) // 8
        self.has_second_row = HASH_BYTES + rows_bytes <= MAX_KEEPS_BYTES - NEWER_BYTES

    def encode(self, reserved: Collection[str], running: Collection[str] = ()) -> bytes:
        """Encodes the daemons assigned to a node (`reserved`) and running on it as a bitmap; empty if there are none."""
        running_row = self._encode_row(self.limit_running(running))
        bits = self._encode_row(reserved) | (running_row << len(self._sorted_names))
        if not bits:
            return b""
        return self._spec_hash + bits.to_bytes((bits.bit_length() + 7) // 8, "little")

    def limit_running(self, running: Collection[str]) -> Collection[str]:
        """Returns `running` if the bitmap has room to list running daemons, and otherwise an empty tuple.

        The bitmap is sent in the node's gossip record, whose size is limited, and it grows with each daemon in the
        spec.
        """
        return running if self.has_second_row else ()

    def decode(self, encoded: bytes) -> frozenset[str] | None:
        """Returns the names of the daemons assigned to another node, from that node's bitmap.

        Returns None if the bitmap was encoded for a spec with different daemon names.
        """
        return self._decode_row(encoded, 0)

    def decode_running(self, encoded: bytes) -> frozenset[str] | None:
        """Decodes another node's running daemons. Returns None if that node's spec has different daemon names."""
        return self._decode_row(encoded, len(self._sorted_names))

    def _encode_row(self, names: Collection[str]) -> int:
        if not names:
            return 0
        return sum(1 << index for index, name in enumerate(self._sorted_names) if name in names)

    def _decode_row(self, encoded: bytes, start: int) -> frozenset[str] | None:
        if not encoded:
            return frozenset()
        if encoded[:HASH_BYTES] != self._spec_hash:
            return None
        row_mask = (1 << len(self._sorted_names)) - 1
        bits = (int.from_bytes(encoded[HASH_BYTES:], "little") >> start) & row_mask
        names = []
        while bits:
            lowest_bit = bits & -bits
            names.append(self._sorted_names[lowest_bit.bit_length() - 1])
            bits ^= lowest_bit
        return frozenset(names)
