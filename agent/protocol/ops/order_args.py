"""Arguments of the ops on orders. An order is a command queued for an offline host until it returns. Pure."""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from agent.text.quantities import YEAR_MS


class OrderArgs(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Arguments of a request to queue a command, such as `drain`, until an offline host returns.

    `node` is the offline host. The request itself is addressed to a running node, which stores it in the replicated
    admin log.
    """

    node: Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]
    name: Annotated[str, Meta(min_length=1, max_length=128, pattern=r"^[^\x00-\x1f\x7f\ud800-\udfff]+\Z")]
    """The offline host's name, for the audit log."""
    op: str
    """The verb of the queued command, such as `drain`. Its `Verb` must have `can_be_queued` set."""
    args: dict[str, Any] = {}
    """The queued command's arguments: `deadline_ms`, `reason` and `for_ms`."""
    within_ms: Annotated[int, Meta(ge=1, le=YEAR_MS)]
    """Time after which the order expires if the host hasn't returned."""


class OrderRef(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies the queued command to withdraw."""

    order: Annotated[str, Meta(pattern=r"^[0-7][0-9A-HJKMNP-TV-Z]{25}\Z")]
