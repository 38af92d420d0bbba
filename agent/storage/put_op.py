"""Put operation: maps an artifact's name to its bytes and sets its replica count.

The signed bytes are stored with every copy, so each holder can prove who put the artifact.
"""

import msgspec

from agent.protocol.ops import op_args
from agent.protocol.ops.message import Op, OpMessage, decode_op
from discovery.errors import Refused


class Put(msgspec.Struct, frozen=True):
    """A decoded `put` operation, which uploads an artifact."""

    message: OpMessage
    args: op_args.Put


class AuthorizedPut(msgspec.Struct, frozen=True):
    """An artifact upload that passed authorisation, with the operator's name (`by`) and key `fingerprint`."""

    put: Put
    by: str
    fingerprint: str


def put_from_op(op: Op) -> Put:
    """Converts a generic op to a `Put` (an artifact upload). Raises Refused `unknown_op` for any other verb."""
    if not isinstance(op.args, op_args.Put):
        raise Refused("unknown_op", f"{op.verb} does not store an artifact")
    return Put(op.message, op.args)


def decode_put(message: bytes) -> Put:
    """Decodes an artifact upload op from its signed bytes. Raises Refused as in `decode_op`."""
    return put_from_op(decode_op(message))
