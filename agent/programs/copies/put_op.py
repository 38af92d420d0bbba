"""Put operation: maps an artifact's name to its bytes and sets its replica count.

The signed bytes are stored with every copy, so each holder can prove who put the artifact.
"""

from __future__ import annotations

import msgspec

from agent.core.ops import op_args
from agent.core.ops.message import Op, OpMessage, decode_op
from discovery.errors import Refused


class Put(msgspec.Struct, frozen=True):
    """Decoded put operation."""

    message: OpMessage
    args: op_args.Put


class AuthorizedPut(msgspec.Struct, frozen=True):
    """Put operation of an authorised operator. `by` is the operator's name, `fingerprint` that of the signing key."""

    put: Put
    by: str
    fingerprint: str


def put_from_op(op: Op) -> Put:
    """Converts an operation to a put. Raises Refused `unknown_op` if it is another operation."""
    if not isinstance(op.args, op_args.Put):
        raise Refused("unknown_op", f"{op.verb} does not store an artifact")
    return Put(op.message, op.args)


def decode_put(message: bytes) -> Put:
    """Decodes a put from its signed bytes. Raises Refused as in `decode_op`."""
    return put_from_op(decode_op(message))
