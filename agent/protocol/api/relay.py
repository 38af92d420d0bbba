"""Methods that connect a caller to a node that it can't dial itself."""

from typing import Literal, NotRequired, TypedDict

from discovery.rpc import Empty, Method, TunnelMethod

type Way = Literal["dialled", "held", "forwarded"]
"""How a relay reached the target: by a new connection, over a link that the target holds open, or through a gateway."""


class RelayRequest(TypedDict):
    target: str
    """Id of the node."""
    held: NotRequired[bool]
    """True to use only a link that the target holds open to the relay."""


class RelayResponse(TypedDict):
    way: Way


RELAY = TunnelMethod("relay", RelayRequest, RelayResponse)
"""Opens a tunnel to the SSH listener of another node."""
ARRIVE = TunnelMethod("arrive", Empty, type(None))
"""Opens a tunnel from a relay to this node's own SSH listener."""
BY_RELAY = Method("by_relay", Empty, Empty)
"""Marks the caller's link as one that goes through a relay."""
