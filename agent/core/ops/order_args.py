"""Arguments of the ops on orders: commands for a host that is away, which it obeys when it is back. Pure."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from agent.core.quantities import YEAR_MS


class OrderArgs(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An order for one host. The op's target is the node that commits it to the admin chain."""

    node: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    name: Annotated[str, Meta(min_length=1, max_length=128, pattern=r"^[^\x00-\x1f\x7f\ud800-\udfff]+\Z")]
    """Name of that node, for readers of the audit."""
    op: str
    """A verb that can wait."""
    args: dict[str, Any] = {}
    """Arguments of that op: `deadline_ms`, `reason`, `for_ms`."""
    within_ms: Annotated[int, Meta(ge=1, le=YEAR_MS)]
    """Time in which the host has to come back. Afterwards the order lapses."""


class OrderRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Names the order to withdraw."""

    order: Annotated[str, Meta(pattern=r"^[0-7][0-9A-HJKMNP-TV-Z]{25}\Z")]
