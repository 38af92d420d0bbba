"""Converts an order, a command queued for an offline host, to the op that the host executes. Pure."""

from agent.protocol.ops.message import Op, build_op, decode_op
from agent.protocol.ops.order_args import OrderArgs
from discovery.errors import LocalError, Refused

NO_NONCE = "0" * 32
NO_ID = "0" * 26


def op_of_order(order: OrderArgs, op_id: str, mesh: str, now_ms: int) -> Op:
    """Builds the op that executes a queued command. Raises LocalError if the command's arguments are invalid."""
    deadline_ms = order.args.get("deadline_ms")
    message = build_op(
        order.op,
        mesh=mesh,
        target=order.node,
        op_id=op_id,
        nonce=NO_NONCE,
        now_ms=now_ms,
        deadline_ms=deadline_ms,
        fields={key: value for key, value in order.args.items() if key != "deadline_ms"},
    )
    return decode_op(message)


def check_order(order: OrderArgs) -> None:
    """Validates a command that is queued for an offline host. Raises Refused `malformed` if it is invalid."""
    try:
        op_of_order(order, NO_ID, "mesh", 0)
    except LocalError as error:
        raise Refused("malformed", str(error)) from error
