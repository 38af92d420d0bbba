"""The hostname, operating system and uptime of a node's host, for display and for finding a node by hostname.

They are sent only over SSH connections, not by gossip.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

HOSTNAME_MAX = 253
OS_MAX = 96
USER_MAX = 64


class HostFacts(msgspec.Struct, frozen=True, array_like=True):
    """Host facts as reported by the node.

    Fields are encoded by position, so only append new ones, each with a default.
    """

    host: Annotated[str, Meta(max_length=HOSTNAME_MAX)] = ""
    """Hostname."""
    os: Annotated[str, Meta(max_length=OS_MAX)] = ""
    """Name of the operating system, such as `Debian GNU/Linux 12`."""
    up_ms: Annotated[int, Meta(ge=0, le=2**48)] | None = None
    """Uptime of the host at the time of the report."""
    user: Annotated[str, Meta(max_length=USER_MAX)] = ""
    """The user that the agent runs as."""


def with_later_uptime(facts: HostFacts, by_ms: float) -> HostFacts:
    """Returns the facts with the uptime increased by `by_ms`."""
    if facts.up_ms is None:
        return facts
    return msgspec.structs.replace(facts, up_ms=facts.up_ms + max(0, round(by_ms)))


def matches_host(facts: HostFacts | None, text: str) -> bool:
    """Returns True if `text` equals the host name in `facts`, or the part of that name before the first dot."""
    if facts is None or not facts.host or not text:
        return False
    host = facts.host.lower()
    text = text.lower()
    return text in (host, host.partition(".")[0])
