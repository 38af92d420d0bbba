"""Marks the id of an `apply` that edited the active spec in place, so that no spec file contains its change.

The marker is part of the id because released agents reject an operation with an unknown argument. It replaces 32 of the id's
80 random bits with a checksum of the other 48, so ids still differ at both ends. Only a warning depends on the marker.
"""

from __future__ import annotations

import hashlib
import os

from agent.core.ops.message import ulid_bytes

CHECKSUM_BYTES = 4
RANDOM_BYTES = 6


def edit_id_bytes() -> bytes:
    """Returns the 10 random bytes of an operation id, with the checksum that marks an in-place edit."""
    return _with_checksum(os.urandom(RANDOM_BYTES))


def is_edit_id(op_id: str) -> bool:
    try:
        raw = ulid_bytes(op_id)
    except ValueError:
        return False
    return raw.endswith(_with_checksum(raw[-RANDOM_BYTES:]))


def _with_checksum(random: bytes) -> bytes:
    return hashlib.sha256(b"spec edit" + random).digest()[:CHECKSUM_BYTES] + random
