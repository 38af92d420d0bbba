"""Notes which new connections from this machine to a host succeed, before a change that has to be confirmed."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

import msgspec

from agent.core.settings.option_parsers import host_port
from agent.mesh.network.greeting import NOTE_S, open_ways, ways_to
from discovery.errors import QuarterdeckError
from discovery.levels import NEW_CONNECTIONS, supports
from tui.keys.known_hosts import KnownHosts

if TYPE_CHECKING:
    from agent.process.home import Home
    from tui.keys.signers import Fields
    from tui.ops.sender import Target


async def note_ways_in(home: Home, target: Target) -> Fields:
    """Returns the argument `ways_in` of a `run` or `copy`; nothing for a host of 0.3.0, which can't keep it."""
    try:
        challenge = await target.client.challenge(target.id)
        known = KnownHosts(home).with_id(target.id)
    except QuarterdeckError:
        return {}  # the op says why
    if not supports(challenge, NEW_CONNECTIONS):
        return {}
    addrs = [] if known is None else known.addrs
    addr = target.row.addr if target.row else None
    with contextlib.suppress(ValueError):
        addrs.append(host_port(str(addr)))
    return {
        "ways_in": msgspec.to_builtins(await open_ways(ways_to(addrs, challenge.get("ssh_port")), NOTE_S))
    }
