"""Records which of a host's ports are reachable before a `--confirm` change, so that a lock-out can be detected."""

import contextlib
import logging

import msgspec

from agent.mesh.network.banner_check import BASELINE_TIMEOUT_S, access_endpoints, reachable_endpoints
from agent.protocol.settings.option_parsers import host_port
from discovery.errors import QuarterdeckError
from tui.keys.known_hosts import KnownHosts
lazy from agent.system.home import Home
lazy from tui.keys.signers import Fields
lazy from tui.ops.sender import Target

logger = logging.getLogger(__name__)


async def probe_access(home: Home, target: Target) -> Fields:
    """Returns the target's ports that this machine can reach now, as the `ways_in` argument of a `run` or `copy`."""
    try:
        challenge = await target.client.challenge(target.id)
        known_host = KnownHosts(home).with_id(target.id)
    except QuarterdeckError as error:
        logger.debug("not probing the endpoints of %s: %s", target.name, type(error).__name__)
        return {}  # The operation will report the cause.
    addrs = [] if known_host is None else known_host.addrs
    addr = target.row.addr if target.row else None
    with contextlib.suppress(ValueError):
        addrs.append(host_port(str(addr)))
    reachable = await reachable_endpoints(access_endpoints(addrs, challenge["ssh_port"]), BASELINE_TIMEOUT_S)
    return {"ways_in": msgspec.to_builtins(reachable)}
