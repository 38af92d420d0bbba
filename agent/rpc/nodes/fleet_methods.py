"""Serves the fleet-wide lists of daemons, services and failures, and recorded load samples.

Each live node reports its own rows. The rows of dead nodes come from other nodes' copies of their data.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass

import msgspec

from agent.context.node_context import NodeContext
from agent.host.changes.hint import likely_cause
from agent.mesh.federation.fanout import Fanout, checked_rows, rows_of
from agent.mesh.network.call_params import chunked
from agent.operations.node_chains import NodeChains
from agent.programs.host_failures import HostFailures
from agent.protocol.api.lists import OwnExtras
from agent.protocol.api.past import OWN_PAST, PAST, OwnPastResponse, PastFrame, PastRequest, PastSpan
from agent.protocol.lists.changes import RelatedChange
from agent.protocol.lists.daemons import DAEMONS
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.failures import FAILURES, ListedFailure
from agent.protocol.lists.list_spec import ListSpec, Row
from agent.protocol.lists.listing import AWAY, ROWS_PER_NODE, UNPLACED, Listing, Note, Query, Report
from agent.protocol.lists.services import SERVICES
from agent.rpc.history.load_history import PastLoads
from agent.rpc.lists import Lists
from agent.rpc.local_node import LocalNode
from agent.rpc.nodes.missing_daemons import MissingDaemons
from agent.storage.host_report import PART, decode_report
from agent.storage.last_copies import LastCopies
from discovery.identity import id_text
from discovery.links import Handler, Link

LOADS_PER_FRAME = 20


@dataclass
class FleetMethods:
    """Serves the lists `daemons`, `services` and `failures` for all nodes, and their past load samples (`past`)."""

    context: NodeContext
    fanout: Fanout
    lists: Lists
    local_node: LocalNode
    missing_daemons: MissingDaemons
    past_loads: PastLoads
    chains: NodeChains
    host_failures: HostFailures
    last_copies: LastCopies
    changes: Callable[[], Awaitable[list[Row]]]
    """Returns the changes on this host that preceded its current problem."""

    def methods(self) -> dict[str, Handler]:
        return {**PAST.serve(self.past), **OWN_PAST.serve(self.own_past)}

    async def own_daemons(self, query: Query) -> Report[Mapping[str, object]]:
        """Returns this node's daemons. `query.all` adds the key `absent`: daemons without a node, or on a dead one."""
        more = OwnExtras()
        if query.all:
            more["absent"] = self.missing_daemons.rows()[:ROWS_PER_NODE]
        more["start"] = self.local_node.start_fields()
        return Report(self.local_node.daemons(), more=more)

    async def own_failures(self, query: Query) -> Report[Row]:
        """Returns the recent failures of this node and of its host.

        `query.all` adds the key `dead`, with dead nodes' failures from the local copies of their journals. With
        `query.recovered`, that key also has the failures in the last status report of each dead host.
        """
        context = self.context
        fields = {"node": context.name, "node_id": id_text(context.id), "mesh": context.mesh}
        host_rows = await self.host_failures.rows(brief=query.brief, recovered=query.recovered)
        rows = [*self.local_node.failures(), *({**row, **fields} for row in host_rows)]
        changes = await self.changes() if rows and not query.brief else []
        related = [decode_row(RelatedChange, change) for change in changes]
        rows = [{**row, "changed": _likely_change(row, related)} for row in rows]

        more = OwnExtras()
        if query.all:
            dead_rows = self.chains.failures_of_dead()
            if query.recovered:
                dead_rows += self._last_reported_failures()
            more["dead"] = dead_rows[-ROWS_PER_NODE:]
        return Report(rows, more=more, unread=self.host_failures.unread())

    def _last_reported_failures(self) -> Iterator[Row]:
        for node, name in self.chains.dead_nodes().items():
            copy = self.last_copies.find_local(node, PART)
            if copy is not None and (report := decode_report(copy)) is not None:
                fields = {"node": name, "node_id": id_text(node), "mesh": self.context.mesh}
                yield from report.failure_rows(fields, copy.age_ms) or []

    async def daemons(self, query: Query) -> Listing:
        """Returns the daemons of all live nodes.

        `query.all` adds unplaced daemons, the last known daemons of dead nodes, and the key `starts`, which maps each
        node's name to its `LocalNode.start_fields`.
        """
        if self.chains.spec.daemon:  # hosts don't announce daemon starts, so bypass the response cache
            query = msgspec.structs.replace(query, announced=False)
        listing = await self.lists.ask(DAEMONS, query)
        mesh = self.context.mesh
        is_complete = self._covers_whole_mesh(query, listing)
        running = {row["name"] for row in listing.rows if row["mesh"] == mesh}
        for node, response in listing.responses:
            # With `query.all`, the key `absent` has the unplaced daemons and the daemons of dead nodes.
            listing.rows += _valid_rows(DAEMONS, response, "absent", {"state": None, "mesh": node["mesh"]})

        if query.all:
            # The rows of dead nodes' daemons replace the notes about offline nodes.
            listing.notes = [note for note in listing.notes if note.code != AWAY]
            starts = {node["node"]: response.get("start") for node, response in listing.responses}
            listing.more["starts"] = {
                name: start for name, start in starts.items() if isinstance(start, dict)
            }
        listing.rows = self.missing_daemons.with_real_counts(listing.rows)
        # A unit or container can be reported as existing nowhere only if every node has responded.
        if query.all and is_complete:
            listing.rows += Listing.of(self.missing_daemons.unmatched_adoption_rows(running)).rows
        return listing

    def _covers_whole_mesh(self, query: Query, listing: Listing) -> bool:
        """Returns True if every live node of this mesh was queried and has responded."""
        if query.mesh not in (None, self.context.mesh) or query.nodes is not None:
            return False
        names = {member.record.name for member in self.fanout.live_members()}
        return names.isdisjoint(listing.missing.names)

    async def services(self, query: Query) -> Listing:
        """Returns the services of all hosts, with a note for each daemon that runs on fewer nodes than the spec requires."""
        listing = await self.lists.ask(SERVICES, query)
        mesh = self.context.mesh
        if query.mesh in (None, mesh) and query.nodes is None:
            listing.notes += [
                Note(
                    mesh,
                    f"daemon {daemon.name} runs on {daemon.placed} of {daemon.wanted} nodes; `qd daemons` shows why",
                    UNPLACED,
                )
                for daemon in self.missing_daemons.unplaced()
            ]
        return listing

    async def failures(self, query: Query) -> Listing:
        """Returns the recent failures of live nodes, followed by those of dead nodes.

        Any node may store a dead node's failures, so all nodes are queried unless the query selects only live nodes.
        """
        selected = query.nodes if await self._selects_live_nodes(query) else None
        request = Query(
            mesh=query.mesh,
            nodes=selected,
            all=True,
            brief=query.brief,
            announced=query.announced,
            recovered=query.recovered,
        )
        listing = await self.lists.ask(FAILURES, request)
        for node, response in listing.responses:
            holder: Row = {"mesh": node["mesh"], "from_replica": node["node"]}
            listing.rows += _valid_rows(FAILURES, response, "dead", holder)
        if query.nodes is not None:
            listing.rows = [row for row in listing.rows if row.get("node_id") in query.nodes]
        return listing

    async def _selects_live_nodes(self, query: Query) -> bool:
        if query.nodes is None:
            return False
        live_ids = {self.context.id, *(member.id for member in await self.fanout.live_nodes(query.mesh))}
        return all(int(node, 16) in live_ids for node in query.nodes)

    async def past(self, link: Link, request: PastRequest) -> AsyncGenerator[PastFrame]:
        """Yields the load samples between `from_ms` and `to_ms`, with one row per node. `now_ms` is the caller's clock.

        An offline node has a row if another node stores a copy of its journal.
        """
        span = PastSpan(from_ms=request["from_ms"], to_ms=request["to_ms"], now_ms=request["now_ms"])
        mesh = request.get("mesh")
        rows = await self.past_loads.own(span) if mesh in (None, self.context.mesh) else []
        responses = await self.fanout.call_all(await self.fanout.live_nodes(mesh), OWN_PAST, span)
        for member, response in responses.received:
            record = member.record
            for row in checked_rows(response["rows"]):
                if row.get("node_id") == id_text(member.id):
                    rows.append({**row, "mesh": record.mesh, "node": record.name, "from_replica": None})
                else:
                    rows.append({**row, "mesh": record.mesh, "from_replica": record.name})
        for frame in chunked(self.past_loads.best_per_node(rows), LOADS_PER_FRAME):
            yield {"rows": frame, **responses.missing.fields(), "answered_by": self.context.name}

    async def own_past(self, link: Link, request: PastSpan) -> OwnPastResponse:
        return {"rows": await self.past_loads.own(request)}


def _likely_change(row: Mapping[str, object], changes: list[RelatedChange]) -> str | None:
    """Describes the change that most likely caused a failure; None if there is none."""
    if not changes:  # always the case when polling for alerts, which saves the decoding
        return None
    failure = decode_row(ListedFailure, row)
    if failure.source == "boot":
        return None
    return likely_cause(
        changes, failure.at_ms, failure.target or "", failure.reason or "", is_guest=failure.source == "guest"
    )


def _valid_rows(spec: ListSpec, response: Mapping[str, object], key: str, overrides: Row) -> list[Row]:
    """Returns the valid rows in `response[key]`, with the fields in `overrides` replaced."""
    return [{**row, **overrides} for row in rows_of(response, key) if spec.parse_one(row) is not None]
