"""RPC methods that make nodes contact given addresses, to reach peers that aren't discovered automatically."""

from typing import Annotated, TypedDict

from msgspec import Meta

from discovery.rpc import Empty, Method

SEEDS_MAX = 16
"""Maximum number of addresses in a request, an invitation or a seeds file."""

type Addrs = Annotated[list[tuple[str, Annotated[int, Meta(ge=1, le=65535)]]], Meta(max_length=SEEDS_MAX)]


class GreetRequest(TypedDict, total=False):
    addrs: Addrs
    """Addresses of nodes of this mesh."""
    backbone: Addrs
    """Addresses of nodes of other meshes."""


GREET = Method("greet", GreetRequest, Empty)
"""Makes every live node of the mesh contact the addresses."""
OWN_GREET = Method("own_greet", GreetRequest, Empty)
"""Makes this node contact the addresses."""
