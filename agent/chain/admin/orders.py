"""Orders for hosts that are away, as the admin chain keeps them. A host obeys its orders when it is back. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from agent.core.ops.order_args import OrderArgs

ORDERS_MAX = 1_000
"""Number of orders that stay listed. Those that wait are kept longest."""
REASON_CHARS = 256
Ended = Literal["done", "refused", "withdrawn"]


class Order(msgspec.Struct, frozen=True):
    """An operator's order for one host."""

    args: OrderArgs
    by: str
    at_ms: int
    signer: bytes
    """The key that signed it. The host checks the rights of this key when it is back."""
    ended: Ended | None = None
    """None while it waits, or has lapsed."""
    reason: str | None = None
    """Why the host refused it, or what it said."""

    @property
    def until_ms(self) -> int:
        return self.at_ms + self.args.within_ms

    def state(self, now_ms: int) -> str:
        """Returns `waiting`, `done`, `lapsed` or `withdrawn`. An order that its host refused has lapsed."""
        if self.ended is not None:
            return "lapsed" if self.ended == "refused" else self.ended
        return "waiting" if now_ms < self.until_ms else "lapsed"


Orders = Mapping[str, Order]
"""Orders by op id, oldest first."""


def waiting_for(orders: Orders, node: str, now_ms: int) -> dict[str, Order]:
    """Returns the orders that a node has to obey now, in the order in which they were given."""
    return {
        op_id: order
        for op_id, order in orders.items()
        if order.args.node == node and order.state(now_ms) == "waiting"
    }


def with_order(orders: Orders, op_id: str, order: Order) -> dict[str, Order]:
    """Adds an order. Drops the oldest that has ended if there are too many, else the oldest."""
    found = {**orders, op_id: order}
    while len(found) > ORDERS_MAX:
        ended = (name for name, each in found.items() if each.state(order.at_ms) != "waiting")
        del found[next(ended, next(iter(found)))]
    return found


def with_end(orders: Orders, op_id: str, ended: Ended, reason: Any = None) -> dict[str, Order] | None:
    """Ends an order that waits. Returns None if there is none with this id."""
    order = orders.get(op_id)
    if order is None or order.ended is not None:
        return None
    short_reason = reason[:REASON_CHARS] if isinstance(reason, str) else None
    return {**orders, op_id: replace(order, ended=ended, reason=short_reason)}
