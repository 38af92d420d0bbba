"""The probe for dns:// checks, which resolves a name with the system's resolver or with a given server."""

import contextlib
import ipaddress
from functools import partial

from agent.mesh.network.probe.connection import try_addresses
from agent.mesh.network.probe.failure import ProbeFailed
from agent.mesh.network.probe.prober import Probe
lazy from agent.mesh.network.probe.dns_query import AAAA, A, query_server

ADDRESSES_IN_DETAIL = 3


async def probe_dns(probe: Probe) -> str:
    """Resolves the endpoint's name, and returns its first addresses as text.

    Raises ProbeFailed if the name has no address, or lacks the expected address.
    """
    expected_address = probe.expected.contains
    with contextlib.suppress(ValueError):
        expected_address = str(ipaddress.ip_address(expected_address))
    if probe.endpoint.server:
        addresses = await _resolve_with_server(probe, prefer_ipv6=":" in expected_address)
    else:
        addresses = await probe.look_up(probe.endpoint.host)
    if not addresses:
        raise ProbeFailed("no_name", "the name has no address")

    detail = ", ".join(addresses[:ADDRESSES_IN_DETAIL])
    if len(addresses) > ADDRESSES_IN_DETAIL:
        detail += ", …"
    if expected_address and expected_address not in addresses:
        raise ProbeFailed("content", f"the name resolves to a different address: {detail}")
    return detail


async def _resolve_with_server(probe: Probe, *, prefer_ipv6: bool) -> tuple[str, ...]:
    """Returns the name's addresses of the preferred family, or else of the other. Sets `probe.address` to the server."""

    endpoint = probe.endpoint
    servers = await probe.look_up(endpoint.server)
    probe.addresses = ()  # The lookup recorded the server's addresses, not the name's.
    record_types = (AAAA, A) if prefer_ipv6 else (A, AAAA)
    for record_type in record_types:
        query = partial(query_server, port=endpoint.port, name=endpoint.host, record_type=record_type)
        probe.addresses, probe.address, _ = await try_addresses(servers, query)
        if probe.addresses:
            break
    return probe.addresses
