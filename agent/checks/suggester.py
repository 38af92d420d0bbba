"""Proposes a check for each port of this host that no check of the spec covers."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Collection, Iterable, Iterator, Sequence

import msgspec

from agent.checks.port_trial import try_port
from agent.core.lists.checks import CHECKS, HostResult
from agent.core.lists.listing import Query, Report
from agent.core.lists.suggestions import Suggestion
from agent.core.ops.endpoint import parse_check_url
from agent.host.services.host_services import HostServices
from agent.host.services.listeners import EVERY_ADDRESS, Listener, read_listeners
from agent.process.system.addresses import is_numeric
from agent.process.system.interfaces import interface_addresses
from agent.programs.node_chains import NodeChains
from agent.rpc.lists import Gather
from agent.spec.selector import read_selector
from agent.spec.spec_file import CheckSpec
from discovery.identity import id_text
from discovery.member import Record
from discovery.swim import Swim

PORTS_MAX, AT_ONCE = 96, 32
"""Ports that a host tries for one question, and at the same time. A silent one takes 7.5 s."""


class Suggester:
    """Reads this host's rows of the list `suggestions`. `checks` returns the list of checks."""

    def __init__(self, swim: Swim, chains: NodeChains, services: HostServices, checks: Gather) -> None:
        self._swim = swim
        self._chains = chains
        self._services = services
        self._checks = checks
        self._slots = asyncio.Semaphore(AT_ONCE)

    async def report(self, query: Query) -> Report[Suggestion]:
        me = self._swim.local.record
        if not query.refresh or not (me.is_host or query.all):
            return Report([])
        listeners, notes = await read_listeners(self._services)
        rows = CHECKS.parse((await self._checks(Query())).rows) if self._chains.spec.check else []
        results = {row.name: row.results for row in rows}
        own = {str(address) for _, address in interface_addresses()}
        checked = {
            place
            for check in self._chains.spec.check
            for place in checked_here(check, results.get(check.name, ()), me, own)
        }
        wanted = [each for each in listeners if not is_covered(each, checked, own)]
        if len(wanted) > PORTS_MAX:
            notes.append(f"tried {PORTS_MAX} of its {len(wanted)} ports; add these checks, then ask again")
        found = await asyncio.gather(*map(self._try, wanted[:PORTS_MAX]))
        if me.limit:
            why = "a host with a max_role below admin probes no checks"
            found = [msgspec.structs.replace(each, off=each.off or why) for each in found]
        return Report(found, notes)

    async def _try(self, listener: Listener) -> Suggestion:
        async with self._slots:
            return await try_port(listener)


def checked_here(
    check: CheckSpec, results: Sequence[HostResult], me: Record, own: Collection[str]
) -> Iterator[tuple[str, int]]:
    """Yields the addresses of this host, with the port, to which a check connects. A name has the addresses that its
    probers found. Every host has loopback and may have Docker's bridge, so these count only where this host may probe."""
    if check.url is None:
        return
    endpoint = parse_check_url(check.url)
    host = endpoint.server if endpoint.scheme == "dns" else endpoint.host
    may_probe = read_selector(check.on).matches(me)
    found = [(each.address or "", each.node_id == id_text(me.id)) for each in results]
    found += [(each, may_probe) for each in (("127.0.0.1", "::1") if host == "localhost" else (host,))]
    announced = {address for address, _ in me.addrs}
    for text, is_mine in found:
        if host and is_numeric((text, 0)):
            address = ipaddress.ip_address(text)
            is_shared = address.is_loopback or str(address) not in announced
            if not is_shared or (is_mine and (address.is_loopback or str(address) in own)):
                yield str(address), endpoint.port


def is_covered(listener: Listener, checked: Iterable[tuple[str, int]], own: Collection[str]) -> bool:
    """Returns True if a check reaches this listener. An address that no interface has is a router's, and counts."""
    takes_all = any(each in EVERY_ADDRESS for each in listener.addresses)
    return any(
        takes_all
        or address in listener.addresses
        or not (address in own or ipaddress.ip_address(address).is_loopback)
        for address, port in checked
        if port == listener.port
    )
