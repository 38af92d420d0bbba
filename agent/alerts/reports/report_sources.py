"""Fetches the data for a report, and detects when sending should be postponed."""

import asyncio
from collections.abc import Awaitable, Callable

from agent.protocol.api.watch import WatchFrame
from agent.protocol.lists.changes import CHANGES
from agent.protocol.lists.contacts import CLOCK_KEY, CONTACTS
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.images import IMAGES
from agent.protocol.lists.list_spec import ListSpec
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.patches import PATCHES
from agent.protocol.lists.services import SERVICES, service_gaps, with_services
from agent.protocol.lists.unwatched import UNWATCHED
from agent.protocol.rights import OBSERVE
from agent.rpc.lists import Lists
from agent.system.clocks.steady_clock import steady_ms
from agent.views.fleet.fleet_state import Fleet
from agent.views.status.summary import STATUS_LISTS, MeshLists
from discovery.errors import QuarterdeckError
from discovery.time_units import HOUR_MS, MINUTE_MS

CLOCKS_APART_MS = MINUTE_MS
"""Difference at which two clocks count as disagreeing. A host detects its own skew at half of this value."""
DOUBT_MS = HOUR_MS
"""Longest time for which a report is postponed because of a suspected partition or wrong clock."""


class ReportSources:
    """Reads the state of this node's mesh for a report.

    `frame()` returns the nodes, like the first frame of `watch`.
    """

    def __init__(self, mesh: str, lists: Lists, frame: Callable[[], Awaitable[WatchFrame]]) -> None:
        self._mesh = mesh
        self._lists = lists
        self._frame = frame

    async def fleet(self) -> Fleet:
        fleet = Fleet()
        frame = await self._frame()
        fleet.fold({**frame, "rows": [row for row in frame["rows"] if row["mesh"] == self._mesh]}, 0.0)
        return fleet

    async def is_in_doubt(self, fleet: Fleet) -> bool:
        """Returns True if a report could be a duplicate or early, because this host may be cut off or have a wrong clock."""
        found = await self._lists.ask(CONTACTS, Query())
        others = [response for node, response in found.responses if node["node_id"] != fleet.my_id]
        clock_values = [response.get(CLOCK_KEY) for response in others]
        clocks_ms = [value for value in clock_values if isinstance(value, int)]
        is_isolated = bool(found.missing.silent) and not others
        return is_isolated or is_cut_off(fleet) or is_outvoted(steady_ms(), clocks_ms)

    async def lists(self, since_ms: int) -> MeshLists:
        """Fetches a report's data: the lists of `qd status`, pending patches and images, and changes since `since_ms`."""
        found = MeshLists({}, [])

        async def read(spec: ListSpec) -> None:
            try:
                found.lists[spec.name] = await self._list(spec, since_ms)
            except QuarterdeckError as error:
                found.note_unknown(spec.name, self._mesh, error)

        await asyncio.gather(*map(read, (*STATUS_LISTS, PATCHES, IMAGES, CHANGES)))
        return found

    async def _list(self, spec: ListSpec, since_ms: int) -> Listing:
        query = Query(
            mesh=self._mesh,
            all=spec is DAEMONS,
            brief=spec is IMAGES,
            since_ms=since_ms if spec is CHANGES else None,
        )
        found = await self._lists.gather(spec, query)
        if spec is DAEMONS:
            services = await self._lists.gather(SERVICES, Query(mesh=self._mesh))
            return Listing.join(with_services(found, services.rows), service_gaps(services))
        if spec is UNWATCHED:  # A report must not reveal a contact's error message.
            found.rows = spec.for_role(found.rows, OBSERVE)
        return found


def is_cut_off(fleet: Fleet) -> bool:
    """Returns True if most hosts have recently stopped responding, which suggests that this host is partitioned."""
    hosts = [row for row in {**fleet.away, **fleet.rows}.values() if row.is_host]
    silent = (row for row in hosts if row.state == "dead" and row.evidence.kind == "silent")
    return sum((row.since_ms(0.0) or 0) < DOUBT_MS for row in silent) > sum(row.present for row in hosts)


def is_outvoted(now_ms: int, others_ms: list[int]) -> bool:
    """Returns True if this host's time `now_ms` differs widely from most of the other hosts' times.

    This detects a wrong clock at once. Otherwise a host takes minutes to notice that its clock has jumped.
    """
    return 2 * sum(abs(at_ms - now_ms) >= CLOCKS_APART_MS for at_ms in others_ms) > len(others_ms)
