"""Matches the listening ports of this host with the checks that connect to them, for `qd ports` and `qd suggest`."""

import ipaddress
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass

from agent.host.services.host_services import HostServices
from agent.host.services.listeners import WILDCARD_ADDRESSES, Listener, read_all_listeners
from agent.operations.node_chains import NodeChains
from agent.protocol.lists.checks import CHECKS, HostResult
from agent.protocol.lists.host_details import ListedPort
from agent.protocol.lists.listing import Query, Report
from agent.protocol.ops.endpoint import parse_check_url
from agent.rpc.lists import Gather
from agent.spec.selector import read_selector
from agent.spec.spec_file import CheckSpec
from agent.system.network.addresses import is_numeric
from agent.system.network.interfaces import interface_addresses
from agent.system.platform.privileges import needs_root
from discovery.identity import id_text
from discovery.member import Record
from discovery.swim import Swim


@dataclass
class PortCoverage:
    swim: Swim
    chains: NodeChains
    services: HostServices
    fetch_checks: Gather

    async def ports(self, query: Query) -> Report[ListedPort]:
        """Returns this host's rows of the list `ports`."""
        listeners, unread = await read_all_listeners(self.services)
        checks = await self.checks_of(listeners)
        rows = [
            ListedPort(
                protocol=listener.protocol,
                address=listener.addresses[0],
                port=listener.port,
                service=listener.service or None,
                pid=listener.pid,
                exposed=not ipaddress.ip_address(listener.addresses[0]).is_loopback,
                check=checks.get(listener),
            )
            for listener in listeners
        ]
        lacks_owners = os.geteuid() != 0 and any(row.pid is None and row.service is None for row in rows)
        notes = [f"the owners of other users' ports are not shown; {needs_root()}"] if lacks_owners else []
        return Report(rows, notes, unread=unread)

    async def checks_of(self, listeners: Sequence[Listener]) -> dict[Listener, str]:
        """Returns the name of the first check that connects to each listener. Unchecked listeners are left out."""
        ports = {listener.port for listener in listeners}
        checks = [
            each for each in self.chains.spec.check if each.url and parse_check_url(each.url).port in ports
        ]
        if not checks:
            return {}
        results = {row.name: row.results for row in CHECKS.parse((await self.fetch_checks(Query())).rows)}
        own = {str(address) for _, address in interface_addresses()}
        names: dict[Listener, str] = {}
        for check in checks:
            checked = set(checked_here(check, results.get(check.name, ()), self.swim.local.record, own))
            protocols = ("tcp", "udp") if str(check.url).startswith("dns:") else ("tcp",)
            for listener in listeners:
                if listener.protocol in protocols and is_covered(listener, checked, own):
                    names.setdefault(listener, check.name)
        return names


def checked_here(
    check: CheckSpec, results: Sequence[HostResult], me: Record, own: Collection[str]
) -> Iterator[tuple[str, int]]:
    """Yields each (address, port) of this host to which a check connects.

    A hostname's addresses are taken from the probe `results`. `own` has the addresses of this host's interfaces."""
    if check.url is None:
        return
    endpoint = parse_check_url(check.url)
    host = endpoint.connect_host
    if not host:
        return
    may_probe = read_selector(check.on).matches(me)
    in_url = ("127.0.0.1", "::1") if host == "localhost" else (host,)
    candidates = [(result.address or "", result.node_id == id_text(me.id)) for result in results]
    candidates += [(text, may_probe) for text in in_url]
    for address in _own_addresses(candidates, me, own):
        yield address, endpoint.port


def _own_addresses(candidates: Iterable[tuple[str, bool]], me: Record, own: Collection[str]) -> Iterator[str]:
    """Yields the addresses that refer to this host. Each candidate is (address, True if this host probes it)."""
    # `announced` has the addresses that this host advertises to the mesh; `own` also has purely local addresses.
    announced = {address for address, _ in me.addrs}
    for text, is_probed_from_here in candidates:
        if not is_numeric((text, 0)):
            continue
        address = ipaddress.ip_address(text)
        identifies_this_host = str(address) in announced and not address.is_loopback
        # Every host has loopback and may have Docker's bridge, so such addresses count only for local probes.
        is_local = address.is_loopback or str(address) in own
        if identifies_this_host or (is_probed_from_here and is_local):
            yield str(address)


def is_covered(listener: Listener, checked: Iterable[tuple[str, int]], own: Collection[str]) -> bool:
    """Returns True if one of the `checked` (address, port) pairs reaches the listener.

    An address that no local interface has is assumed to be a router's, which forwards the port to this host."""
    takes_all = any(each in WILDCARD_ADDRESSES for each in listener.addresses)
    return any(
        takes_all
        or address in listener.addresses
        or not (address in own or ipaddress.ip_address(address).is_loopback)
        for address, port in checked
        if port == listener.port
    )
