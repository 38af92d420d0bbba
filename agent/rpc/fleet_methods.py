"""Methods about the whole fleet: daemons, failures and recorded loads. Each live node reports its own; other nodes
report what is known of dead ones."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping

import msgspec

from agent.context.node_context import NodeContext
from agent.core.api.lists import DEAD_FAILURES, OwnExtras, OwnListResponse
from agent.core.api.past import OWN_PAST, PAST, OwnPastResponse, PastFrame, PastRequest, PastSpan
from agent.core.lists.changes import RelatedChange
from agent.core.lists.daemons import DAEMONS
from agent.core.lists.decode_row import decode_row
from agent.core.lists.failures import FAILURES, ListedFailure
from agent.core.lists.list_spec import ListSpec, Row
from agent.core.lists.listing import AWAY, ROWS_PER_NODE, UNPLACED, Listing, Note, Query, Report
from agent.core.lists.services import SERVICES
from agent.core.rights import role_of
from agent.host.changes.hint import likely_cause
from agent.mesh.federation.fanout import Fanout, checked_rows, node_fields, rows_of
from agent.mesh.network.call_params import chunked
from agent.programs.copies.last_copies import LastCopies
from agent.programs.host_failures import HostFailures
from agent.programs.host_report import PART, decode_report
from agent.programs.node_chains import NodeChains
from agent.rpc.lists import Lists
from agent.rpc.load_history import PastLoads
from agent.rpc.local_node import LocalNode
from agent.rpc.missing_daemons import MissingDaemons
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.rpc import Empty

LOADS_PER_FRAME = 20


class FleetMethods:
    """The lists `daemons`, `services` and `failures`, and the method `past`. `changes()`: changes of this host before
    its current problem."""

    def __init__(
        self,
        context: NodeContext,
        fanout: Fanout,
        lists: Lists,
        *,
        local_node: LocalNode,
        missing_daemons: MissingDaemons,
        past_loads: PastLoads,
        chains: NodeChains,
        host_failures: HostFailures,
        last_copies: LastCopies,
        changes: Callable[[], Awaitable[list[Row]]],
    ) -> None:
        self._context = context
        self._fanout = fanout
        self._lists = lists
        self._local_node = local_node
        self._missing_daemons = missing_daemons
        self._past_loads = past_loads
        self._chains = chains
        self._host_failures = host_failures
        self._last_copies = last_copies
        self._changes = changes

    def methods(self) -> dict[str, Handler]:
        return {
            **DEAD_FAILURES.serve(self.dead_failures),
            **PAST.serve(self.past),
            **OWN_PAST.serve(self.own_past),
        }

    async def own_daemons(self, query: Query) -> Report[Mapping[str, object]]:
        """Returns this node's daemons. With `all`, `absent` lists the daemons it knows of that run nowhere."""
        more = OwnExtras()
        if query.all:
            more["absent"] = self._missing_daemons.rows()[:ROWS_PER_NODE]
        more["start"] = self._local_node.start_fields()
        return Report(self._local_node.daemons(), more=more)

    async def own_failures(self, query: Query) -> Report[Row]:
        """Returns this node's last failures. With `all`, `dead` lists those of dead nodes whose chains it holds."""
        rows = await self._failures(query)
        more = (
            OwnExtras(dead=self._dead_failures(with_reported=query.recovered)) if query.all else OwnExtras()
        )
        return Report(rows, more=more, unread=self._host_failures.unread())

    async def _failures(self, query: Query) -> list[Row]:
        """Returns the recent failures of this node and of its host."""
        who = {"node": self._context.name, "node_id": id_text(self._context.id), "mesh": self._context.mesh}
        of_host = await self._host_failures.rows(brief=query.brief, recovered=query.recovered)
        rows = [*self._local_node.failures(), *({**row, **who} for row in of_host)]
        changes = await self._changes() if rows and not query.brief else []
        related = [decode_row(RelatedChange, change) for change in changes]
        return [{**row, "changed": _likely_change(row, related)} for row in rows]

    async def dead_failures(self, link: Link, request: Empty) -> OwnListResponse:
        """Returns the failures of dead nodes. Only agents of 0.1.0 call this."""
        return {"rows": FAILURES.for_role(self._dead_failures(), role_of(link.login))}

    def _dead_failures(self, *, with_reported: bool = False) -> list[Row]:
        """Returns the failures in the chains of dead nodes. `with_reported` adds those in their hosts' last reports."""
        rows = self._chains.failures_of_dead()
        if with_reported:
            for node, name in self._chains.dead_nodes().items():
                rows += self._reported_failures(node, name)
        return rows[-ROWS_PER_NODE:]

    def _reported_failures(self, node: int, name: str) -> list[Row]:
        copy = self._last_copies.find_local(node, PART)
        report = None if copy is None else decode_report(copy)
        if copy is None or report is None:
            return []
        who = {"node": name, "node_id": id_text(node), "mesh": self._context.mesh}
        return report.failure_rows(who, copy.age_ms) or []

    async def daemons(self, query: Query) -> Listing:
        """Returns every live node's daemons. With `all` also wanted daemons that run nowhere, and those of dead nodes, as
        the holders of their chains know them; and `starts`, the `start_fields` of each agent by its name."""
        if self._chains.spec.daemon:  # no host announces that a daemon has started there
            query = msgspec.structs.replace(query, announced=False)
        found = await self._lists.ask(DAEMONS, query)
        mesh = self._context.mesh
        members = {member.record.name for member in self._fanout.live_members()}
        is_whole = (
            query.mesh in (None, mesh) and query.nodes is None and members.isdisjoint(found.missing.names)
        )
        running = {row["name"] for row in found.rows if row["mesh"] == mesh}
        for node, response in found.responses:
            found.rows += _valid(DAEMONS, response, "absent", {"state": None, "mesh": node["mesh"]})
        found.notes = [
            note for note in found.notes if not query.all or note.code != AWAY
        ]  # the rows say that
        if query.all:
            starts = {node["node"]: response.get("start") for node, response in found.responses}
            found.more["starts"] = {name: start for name, start in starts.items() if isinstance(start, dict)}
        found.rows = self._missing_daemons.with_real_counts(found.rows)
        if query.all and is_whole:
            found.rows += Listing.of(self._missing_daemons.unmet(running)).rows
        return found

    async def services(self, query: Query) -> Listing:
        """Returns the services of hosts. A daemon that runs on too few of them has no row there, so a note names it."""
        found = await self._lists.ask(SERVICES, query)
        mesh = self._context.mesh
        if query.mesh in (None, mesh) and query.nodes is None:
            found.notes += [
                Note(
                    mesh,
                    f"daemon {each.name} runs on {each.placed} of {each.wanted} nodes; `qd daemons` shows why",
                    UNPLACED,
                )
                for each in self._missing_daemons.unplaced()
            ]
        return found

    async def failures(self, query: Query) -> Listing:
        """Returns the last failures of live nodes, and then those of dead nodes. Any node may hold the latter, so all are
        asked unless the query selects only live nodes."""
        asked = query.nodes if await self._selects_live_nodes(query) else None
        request = Query(
            mesh=query.mesh,
            nodes=asked,
            all=True,
            brief=query.brief,
            announced=query.announced,
            recovered=query.recovered,
        )
        found = await self._lists.ask(FAILURES, request)
        older = {node["node_id"] for node, response in found.responses if "dead" not in response}
        members = (
            [m for m in await self._fanout.live_nodes(query.mesh) if id_text(m.id) in older] if older else []
        )
        again = (await self._fanout.ask(members, DEAD_FAILURES, Empty())).given
        for node, response in (*found.responses, *((node_fields(m), {"dead": a["rows"]}) for m, a in again)):
            found.rows += _valid(
                FAILURES, response, "dead", {"mesh": node["mesh"], "from_replica": node["node"]}
            )
        if query.nodes is not None:
            found.rows = [row for row in found.rows if row.get("node_id") in query.nodes]
        return found

    async def _selects_live_nodes(self, query: Query) -> bool:
        if query.nodes is None:
            return False
        live_ids = {self._context.id, *(member.id for member in await self._fanout.live_nodes(query.mesh))}
        return all(int(node, 16) in live_ids for node in query.nodes)

    async def past(self, link: Link, request: PastRequest) -> AsyncGenerator[PastFrame, None]:
        """Yields the loads that nodes recorded from `from_ms` to `to_ms`; `now_ms` is the caller's time. There is one
        row for each node that sent any, or of whose chain another node holds a copy."""
        span = PastSpan(from_ms=request["from_ms"], to_ms=request["to_ms"], now_ms=request["now_ms"])
        mesh = request.get("mesh")
        rows = await self._past_loads.own(span) if mesh in (None, self._context.mesh) else []
        responses = await self._fanout.ask(await self._fanout.live_nodes(mesh), OWN_PAST, span)
        for member, response in responses.given:
            record = member.record
            for row in checked_rows(response["rows"]):
                if row.get("node_id") == id_text(member.id):
                    rows.append({**row, "mesh": record.mesh, "node": record.name, "from_replica": None})
                else:
                    rows.append({**row, "mesh": record.mesh, "from_replica": record.name})
        for frame in chunked(self._past_loads.merged(rows), LOADS_PER_FRAME):
            yield {"rows": frame, **responses.missing.fields(), "answered_by": self._context.name}

    async def own_past(self, link: Link, request: PastSpan) -> OwnPastResponse:
        return {"rows": await self._past_loads.own(request)}


def _likely_change(row: Mapping[str, object], changes: list[RelatedChange]) -> str | None:
    """Describes the change that most likely caused a failure; None if there is none."""
    if not changes:  # as in every poll for alerts, which therefore decodes nothing
        return None
    failure = decode_row(ListedFailure, row)
    if failure.source == "boot":
        return None
    return likely_cause(changes, failure.at_ms, failure.target or "", failure.reason or "")


def _valid(spec: ListSpec, response: Mapping[str, object], key: str, known: Row) -> list[Row]:
    """Returns the valid rows that a node reports about others, with the fields that are `known` better here."""
    return [{**row, **known} for row in rows_of(response, key) if spec.parse_one(row) is not None]
