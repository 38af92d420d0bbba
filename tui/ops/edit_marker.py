"""Encodes in the id of an `apply` operation that it edited the active spec directly, without a spec file.

The operator's own file lacks such an edit, so applying that file later warns that it reverts the edit. Only that
warning depends on the marker.

The marker is part of the id because agents reject an operation with an unknown argument. It replaces 32 of the
id's 80 random bits with a checksum of the other 48, so ids still differ at both ends.
"""

import hashlib
import os

from agent.protocol.ops.message import ulid_bytes

CHECKSUM_BYTES = 4
RANDOM_BYTES = 6


def edit_id_bytes() -> bytes:
    """Returns 10 bytes for the random part of an operation id, with a checksum that marks a direct spec edit."""
    return _with_checksum(os.urandom(RANDOM_BYTES))


def is_edit_id(op_id: str) -> bool:
    try:
        raw = ulid_bytes(op_id)
    except ValueError:
        return False
    return raw.endswith(_with_checksum(raw[-RANDOM_BYTES:]))


def _with_checksum(random: bytes) -> bytes:
    return hashlib.sha256(b"spec edit" + random).digest()[:CHECKSUM_BYTES] + random
