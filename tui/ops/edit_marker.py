"""Marks the id of an `apply` that edited the active spec in place, and whose change is therefore in nobody's file.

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
    """Returns the random part of a marked id."""
    return _marked(os.urandom(RANDOM_BYTES))


def is_edit_id(op_id: str) -> bool:
    try:
        raw = ulid_bytes(op_id)
    except ValueError:
        return False
    return raw.endswith(_marked(raw[-RANDOM_BYTES:]))


def _marked(random: bytes) -> bytes:
    return hashlib.sha256(b"spec edit" + random).digest()[:CHECKSUM_BYTES] + random
