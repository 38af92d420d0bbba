"""Proposes a check for each port of this host that no check of the spec covers."""

import asyncio
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from agent.checks.port_coverage import PortCoverage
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
from agent.host.services.listeners import Listener, read_listeners
from agent.protocol.lists.listing import Query, Report
from agent.protocol.lists.suggestions import Suggestion
from agent.protocol.ops.endpoint import parse_check_url
from agent.spec.selector import read_selector
from agent.spec.spec_file import CheckSpec
from agent.system.network.addresses import is_numeric
from discovery.member import Record

PORTS_MAX = 96
"""Maximum number of ports and sites that a host tests for one `qd suggest` request."""
AT_ONCE = 32
"""Number of ports tested concurrently. A port that never responds takes up to 7.5 s."""


class _Trial(NamedTuple):
    listener: Listener
    site: Site | None = None
    note: str = ""


class Suggester:
    """Produces this host's rows for `qd suggest`."""

    def __init__(self, coverage: PortCoverage) -> None:
        self._coverage = coverage
        self._slots = asyncio.Semaphore(AT_ONCE)

    async def report(self, query: Query) -> Report[Suggestion]:
        """Tests this host's unmonitored listening ports, and suggests a check for each, if `query.refresh` is set."""
        me = self._coverage.swim.local.record
        if not query.refresh or not (me.is_host or query.all):
            return Report([])
        listeners, notes = await read_listeners(self._coverage.services)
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
        checked = await self._coverage.checks_of(listeners)
        checks = self._coverage.chains.spec.check
        covered_sites = checked_sites(check for check in checks if _may_reach(check, me))
        sites_by_server = await _read_all_sites(listeners)
        trials = []
        for listener in listeners:
            server = web_server_of(listener)
            sites, note = sites_at(listener, sites_by_server.get(server) if server else None)
            if listener not in checked:
                trials.append(_Trial(listener, note=note))
            trials += [
                _Trial(listener, site) for site in sites if (site.name, listener.port) not in covered_sites
            ]
        return trials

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
