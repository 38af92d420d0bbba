"""Orders: ops that are queued in the admin chain for an offline host, which executes them when it returns. Pure."""

from collections.abc import Mapping
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from agent.protocol.ops.order_args import OrderArgs

ORDERS_MAX = 1_000
"""Maximum number of retained orders. Pending orders are dropped last."""
REASON_CHARS = 256
type Ended = Literal["done", "refused", "withdrawn"]


class Order(msgspec.Struct, frozen=True):
    """An op that is queued for one offline host."""

    args: OrderArgs
    by: str
    at_ms: int
    signer: bytes
    """The key that signed the order. The host authorizes this key when it returns."""
    ended: Ended | None = None
    """The final result, or None if the order is pending or has expired."""
    reason: str | None = None
    """Details of the result, such as the reason why the host refused the order."""

    @property
    def until_ms(self) -> int:
        return self.at_ms + self.args.within_ms

    def state(self, now_ms: int) -> str:
        """Returns `waiting`, `done`, `lapsed` or `withdrawn`. An order that its host refused has lapsed."""
        if self.ended is not None:
            return "lapsed" if self.ended == "refused" else self.ended
        return "waiting" if now_ms < self.until_ms else "lapsed"


type Orders = Mapping[str, Order]
"""Orders by op id, oldest first."""


def pending_orders(orders: Orders, node: str, now_ms: int) -> dict[str, Order]:
    """Returns the ops that are still queued for an offline node, by op id and oldest first."""
    return {
        op_id: order
        for op_id, order in orders.items()
        if order.args.node == node and order.state(now_ms) == "waiting"
    }


def with_order(orders: Orders, op_id: str, order: Order) -> dict[str, Order]:
    """Returns a copy of `orders`, the ops queued for offline hosts, with `order` added.

    Above ORDERS_MAX, the oldest order is dropped, preferring those that are no longer pending.
    """
    updated = {**orders, op_id: order}
    while len(updated) > ORDERS_MAX:
        ended = (name for name, each in updated.items() if each.state(order.at_ms) != "waiting")
        oldest = next(iter(updated))
        del updated[next(ended, oldest)]
    return updated


def with_result(orders: Orders, op_id: str, ended: Ended, reason: Any = None) -> dict[str, Order] | None:
    """Returns a copy of `orders` with the final result of one queued op, or None if that op is unknown or has a result."""
    order = orders.get(op_id)
    if order is None or order.ended is not None:
        return None
    short_reason = reason[:REASON_CHARS] if isinstance(reason, str) else None
    return {**orders, op_id: replace(order, ended=ended, reason=short_reason)}
