"""Proposes a check for each port of this host that no check of the spec covers."""

from __future__ import annotations

import asyncio
import ipaddress
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from agent.checks.port_trial import try_port
from agent.checks.site_trial import (
    READ_TIMEOUT_S,
    Site,
    WebServer,
    checked_sites,
    read_sites,
    sites_at,
    try_site,
    web_server_of,
)
from agent.core.lists.checks import CHECKS, HostResult
from agent.core.lists.listing import Query, Report
from agent.core.lists.suggestions import Suggestion
from agent.core.ops.endpoint import parse_check_url
from agent.host.services.host_services import HostServices
from agent.host.services.listeners import WILDCARD_ADDRESSES, Listener, read_listeners
from agent.process.system.addresses import is_numeric
from agent.process.system.interfaces import interface_addresses
from agent.programs.node_chains import NodeChains
from agent.rpc.lists import Gather
from agent.spec.selector import read_selector
from agent.spec.spec_file import CheckSpec
from discovery.identity import id_text
from discovery.member import Record
from discovery.swim import Swim

PORTS_MAX = 96
"""Maximum number of ports and sites that a host tests for one `qd suggest` request."""
AT_ONCE = 32
"""Number of ports tested concurrently. A port that never responds takes 7.5 s."""


class _Trial(NamedTuple):
    listener: Listener
    site: Site | None = None
    note: str = ""


class Suggester:
    """Produces this host's rows for `qd suggest`. The argument `checks` fetches the mesh's existing checks."""

    def __init__(self, swim: Swim, chains: NodeChains, services: HostServices, checks: Gather) -> None:
        self._swim = swim
        self._chains = chains
        self._services = services
        self._checks = checks
        self._slots = asyncio.Semaphore(AT_ONCE)

    async def report(self, query: Query) -> Report[Suggestion]:
        """Tests this host's unchecked listening ports, and suggests a check for each. Needs `query.refresh`."""
        me = self._swim.local.record
        if not query.refresh or not (me.is_host or query.all):
            return Report([])
        listeners, notes = await read_listeners(self._services)
        trials = await self._plan_trials(listeners, me)
        if len(trials) > PORTS_MAX:
            notes.append(
                f"tried {PORTS_MAX} of its {len(trials)} ports and sites; add these checks, then run this again"
            )
        found = await asyncio.gather(*map(self._try, trials[:PORTS_MAX]))
        if me.limit:
            reason = "a host with a max_role below admin probes no checks"
            found = [msgspec.structs.replace(each, off=each.off or reason) for each in found]
        return Report(found, notes)

    async def _plan_trials(self, listeners: Sequence[Listener], me: Record) -> list[_Trial]:
        """Returns the connection tests to run: one for each port and each virtual host that no check covers yet."""
        unchecked = await self._unchecked(listeners, me)
        covered_sites = checked_sites(check for check in self._chains.spec.check if _may_reach(check, me))
        sites_by_server = await _read_all_sites(listeners)
        trials = []
        for listener in listeners:
            server = web_server_of(listener)
            sites, note = sites_at(listener, sites_by_server.get(server) if server else None)
            if listener in unchecked:
                trials.append(_Trial(listener, note=note))
            trials += [
                _Trial(listener, site) for site in sites if (site.name, listener.port) not in covered_sites
            ]
        return trials

    async def _unchecked(self, listeners: Iterable[Listener], me: Record) -> list[Listener]:
        """Returns the listeners to which no existing check connects."""
        results: dict[str, list[HostResult]] = {}
        if self._chains.spec.check:
            listing = await self._checks(Query())
            results = {row.name: row.results for row in CHECKS.parse(listing.rows)}
        own = {str(address) for _, address in interface_addresses()}
        checked: set[tuple[str, int]] = set()
        for check in self._chains.spec.check:
            checked.update(checked_here(check, results.get(check.name, ()), me, own))
        return [listener for listener in listeners if not is_covered(listener, checked, own)]

    async def _try(self, trial: _Trial) -> Suggestion:
        async with self._slots:
            if trial.site is not None:
                return await try_site(trial.listener, trial.site)
            suggestion = await try_port(trial.listener)
        notes = filter(None, (suggestion.note, trial.note))
        return msgspec.structs.replace(suggestion, note="; ".join(notes))


async def _read_all_sites(listeners: Iterable[Listener]) -> dict[WebServer, list[Site] | None]:
    """Returns the virtual hosts of each web server among the listeners, or None where they are unknown.

    The configurations are read one at a time. After READ_TIMEOUT_S, the remaining servers are left out.
    """
    found: dict[WebServer, list[Site] | None] = {}
    deadline = time.monotonic() + READ_TIMEOUT_S
    for server in map(web_server_of, listeners):
        if server is not None and server not in found and time.monotonic() < deadline:
            found[server] = await read_sites(server)
    return found


def _may_reach(check: CheckSpec, me: Record) -> bool:
    """Returns True if an existing check may be monitoring a site on this host (`me`).

    False if its URL has an IP address and its `on` selector excludes this host. For example, a check of 127.0.0.1 on
    other hosts never connects to this one.
    """
    has_address = check.url is not None and is_numeric((parse_check_url(check.url).host, 0))
    return not has_address or read_selector(check.on).matches(me)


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
