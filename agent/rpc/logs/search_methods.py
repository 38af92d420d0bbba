"""Serves the fleet-wide text search. Each node searches its own data, and hits are streamed to the client as they arrive."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from dataclasses import dataclass

import msgspec

from agent.context.node_context import NodeContext
from agent.host.changes.change import Change, text_of
from agent.host.log_query import LogQuery
from agent.mesh.federation.fanout import Fanout, checked_rows
from agent.mesh.network.call_params import ROWS_PER_FRAME, chunked
from agent.protocol.api.logs import LogFilter
from agent.protocol.api.notes import NoteFields
from agent.protocol.api.search import (
    OWN_SEARCH,
    Hit,
    OwnSearchRequest,
    OwnSearchResponse,
    SearchRequest,
    SearchResponse,
)
from agent.protocol.lists.alerts import ALERTS, ListedAlert
from agent.protocol.lists.changes import ListedChange
from agent.protocol.lists.decode_row import decode_row
from agent.protocol.lists.list_spec import Row
from agent.protocol.lists.listing import Listing, Note, Query
from agent.protocol.ops.message import OPS_WITH_COMMAND, role_suffices
from agent.protocol.restrictions import Effect, allows
from agent.protocol.rights import MEMBER, OBSERVE, OPERATE, quote_role
from agent.protocol.tickets import requester
from agent.protocol.unanswered import Unanswered
from agent.rpc.history.change_methods import ChangeFilter
from agent.rpc.logs.host_search import LOGS_TIMEOUT_S, HostSearch
from agent.rpc.logs.search_hits import Hits, newest_hits
from agent.system.processes.process_id import boot_id
from agent.system.runtime.event_log import wall_ms
from discovery.errors import RemoteError
from discovery.identity import id_text
from discovery.links import Link
from discovery.member import Member

logger = logging.getLogger(__name__)

PART_TIMEOUTS_S = {"records": 4.0, "logs": LOGS_TIMEOUT_S + 2, "host": LOGS_TIMEOUT_S + 2}
"""The response timeout for each part of a node's search, with the fastest part first."""
HEAD_START_S = 0.1
"""Time that the local search runs before links to other nodes are opened, so that the first hits appear quickly."""


class _Result(msgspec.Struct):
    """The hits and notes from searching one kind of data, such as daemon logs, on one node."""

    rows: list[Hit] = []
    notes: list[NoteFields] = []
    more: bool = False
    boot: str | None = None
    missing: Unanswered = msgspec.field(default_factory=Unanswered)


@dataclass
class SearchMethods:
    """Serves `search` and `own_search`. Pass a dedicated `fanout`, so that slow searches don't delay other methods."""

    context: NodeContext
    fanout: Fanout
    host_search: HostSearch
    alerts: Callable[[Query], Awaitable[Listing]]
    name_of: Callable[[int], str]
    changes: Callable[[Query, ChangeFilter], Awaitable[list[Row]]]
    logs_of_dead: Callable[[Hits], Awaitable[None]] | None = None

    async def own_search(self, link: Link, request: OwnSearchRequest) -> OwnSearchResponse:
        """Searches one part of this node's data: "records", "logs" (of daemons) or "host" (services and their logs)."""
        query = _query_of(request)
        part = request.get("part")
        login = link.login
        is_trusted = role_suffices(quote_role(login), OPERATE)
        wants_logs = is_trusted and request.get("service_logs", False)
        if part == "records":
            hits = await self.host_search.records(query, audit=login.kind == MEMBER, redacted=not wants_logs)
            if login.kind == MEMBER:
                await self._add_changes(hits)
            return hits.response()
        if part == "host" and not is_trusted:
            logger.debug("not searching this host's services: the caller lacks the role operate")
            return self.host_search.hits(query).response()
        response = await self._search_logs(part, query, wants_logs and _may_read_this_host())
        if part == "host" and wants_logs and not _may_read_this_host():
            refusal = requester.get().refusal(OPERATE)
            response["notes"].append(f"its logs are not searched: {refusal.sentence}")
        return response

    async def _search_logs(self, part: str | None, query: LogQuery, may_operate: bool) -> OwnSearchResponse:
        """Searches the host's services and their logs if `part` is "host", and otherwise the daemons' logs.

        Logs are read only if both the caller's role and this node's settings allow it.
        """
        settings = self.context.settings
        is_limited = settings.max_role == OBSERVE
        may_read_logs = may_operate and not is_limited and allows(settings.restriction, Effect.SHOW_LOGS)
        if not may_read_logs:
            logger.debug("not searching logs: the caller's role or this node's settings forbid it")
        if part != "host":
            hits = await self.host_search.logs(query) if may_read_logs else self.host_search.hits(query)
            return hits.response()

        hits = await self.host_search.host(query, logs=may_read_logs)
        if may_operate and is_limited:  # a restricted console gets no note, because its logs aren't expected
            hits.notes.append(f'its logs are not searched: it has max_role = "{OBSERVE}"')
        # The boot id marks the host as searched. If this node withheld logs, another node on the host may still have hits.
        is_complete = may_read_logs or not may_operate
        return {**hits.response(), "boot": boot_id() if is_complete else None}

    async def search(self, link: Link, request: SearchRequest) -> AsyncGenerator[SearchResponse]:
        """Yields hits as they arrive from all live nodes, or only from the node ids in `nodes`."""
        query = _query_of(request)
        mesh = request.get("mesh")
        nodes = request.get("nodes")
        selected = None if nodes is None else frozenset(nodes)
        members = await self.fanout.live_nodes(mesh)
        members = [member for member in members if selected is None or id_text(member.id) in selected]
        merged = _MergedHits()
        wants_logs = _may_read_others()
        node_request = OwnSearchRequest(text=query.text, since_ms=query.since_ms, service_logs=wants_logs)

        tasks = self._start_local_searches(query, mesh, selected)
        try:
            await asyncio.wait(tasks, timeout=HEAD_START_S)
            for part in PART_TIMEOUTS_S:
                searches = (self._search_remote(member, {**node_request, "part": part}) for member in members)
                tasks += map(asyncio.create_task, searches)

            waiting = len(tasks)
            for done in asyncio.as_completed(tasks):
                result = await done
                waiting -= 1
                for rows in chunked(merged.add(result), ROWS_PER_FRAME):
                    yield {
                        "rows": rows,
                        **result.missing.fields(),
                        "notes": result.notes,
                        "more": merged.more,
                        "waiting": waiting,
                        "answered_by": self.context.name,
                    }
        finally:
            for task in tasks:
                task.cancel()

    def _start_local_searches(
        self, query: LogQuery, mesh: str | None, selected: Collection[str] | None
    ) -> list[asyncio.Task[_Result]]:
        """Starts searching the mesh's records, this node's logs and services, and the copies of dead nodes' logs."""
        searches = [self._search_mesh_records(query, mesh, selected)]
        if mesh in (None, self.context.mesh):
            if selected is None or id_text(self.context.id) in selected:
                searches += [self._search_local(part, query) for part in ("logs", "host")]
            if self.logs_of_dead is not None and _may_read_others():
                searches.append(self._search_dead_logs(self.logs_of_dead, query, selected))
        return [asyncio.create_task(search) for search in searches]

    async def _search_mesh_records(
        self, query: LogQuery, mesh: str | None, selected: Collection[str] | None
    ) -> _Result:
        """Searches events, failures, the audit log, specs, host changes and alerts, as seen from this node.

        `mesh` and the node ids in `selected` filter the hits, unless they are None.
        """
        hits = await self.host_search.records(
            query, audit=True, redacted=not _may_read_others(), mesh_wide=True
        )
        await self._add_changes(hits)
        for row in ALERTS.for_role((await self.alerts(Query(mesh=mesh))).rows, requester.get().mesh_role):
            _add_alert(hits, decode_row(ListedAlert, row))
        hits.rows = [row for row in self._on_nodes(hits.rows, selected) if mesh in (None, row["mesh"])]

        notes = self.fanout.away_notes("only copies were searched", mesh, selected)
        if hits.redacted:
            what = "other hosts' logs" if _may_read_this_host() else "logs"
            text = f"{what} and command lines need the role operate, and were not searched"
            notes.append(Note(self.context.mesh, text))
        response = hits.response()
        return _Result(response["rows"], msgspec.to_builtins(notes), response["more"])

    async def _add_changes(self, hits: Hits) -> None:
        """Adds the matching changes of this host, and of offline hosts whose journals this node stores."""

        def matches(change: Change) -> bool:
            if hits.redacted and change.op in OPS_WITH_COMMAND:
                return False
            return hits.query.matches(change.at_ms, f"{text_of(change)}\n{change.kind}\n{change.by or ''}")

        for row in await self.changes(Query(since_ms=max(0, hits.query.since_ms or 0)), matches):
            change = decode_row(ListedChange, row)
            text = change.text or ""
            hits.add("change", change.at_ms, change.subject, text, change.kind, change.by, node=change.node)

    async def _search_dead_logs(
        self,
        logs_of_dead: Callable[[Hits], Awaitable[None]],
        query: LogQuery,
        selected: Collection[str] | None,
    ) -> _Result:
        """Searches the replicated daemon logs of dead nodes."""
        hits = self.host_search.hits(query)
        await logs_of_dead(hits)
        hits.rows = self._on_nodes(hits.rows, selected)
        response = hits.response()
        return _Result(response["rows"], more=response["more"])

    def _on_nodes(self, hits: list[Hit], selected: Collection[str] | None) -> list[Hit]:
        """Returns the hits on the nodes with the `selected` ids, or all hits for None."""
        if selected is None:
            return hits
        names = {self.name_of(int(node, 16)) for node in selected}
        return [hit for hit in hits if hit["node"] in names]

    async def _search_local(self, part: str, query: LogQuery) -> _Result:
        response = await self._search_logs(part, query, _may_read_this_host())
        return _parse_response(response, self.context.name, self.context.mesh)

    async def _search_remote(self, member: Member, request: OwnSearchRequest) -> _Result:
        """Searches one kind of data on another node. The request's `part` selects it, for example "logs"."""
        timeout_s = PART_TIMEOUTS_S[request["part"]]
        responses = await self.fanout.call_all([member], OWN_SEARCH, request, timeout_s)
        if not responses.received:
            return _Result(missing=responses.missing)
        _, response = responses.received[0]
        return _parse_response(response, member.record.name, member.record.mesh)


class _MergedHits:
    """Merges the search results of many nodes, and drops duplicate hits."""

    def __init__(self) -> None:
        self._newest: list[Hit] = []
        self._seen: set[int] = set()
        self._hosts: set[str] = set()
        """Boot ids of the hosts whose services were already searched. Several agents may run on one host."""
        self.more = False

    def add(self, result: _Result) -> list[Hit]:
        """Merges a result, and returns its hits to send to the client: those that are new, and among the newest so far."""
        host = result.boot
        if host is not None:
            if host in self._hosts:
                logger.debug("dropping a search result: another node has already searched that host")
                return []
            self._hosts.add(host)

        new = []
        for row in result.rows:
            identity = hash(frozenset(row.items()))
            if identity not in self._seen:
                self._seen.add(identity)
                new.append(row)

        total = len(self._newest) + len(new)
        self._newest = newest_hits([*self._newest, *new])
        self.more = self.more or result.more or len(self._newest) < total
        newest_ids = set(map(id, self._newest))
        return [row for row in new if id(row) in newest_ids]


def _may_read_this_host() -> bool:
    return role_suffices(requester.get().role, OPERATE)


def _may_read_others() -> bool:
    return role_suffices(requester.get().mesh_role, OPERATE)


def _parse_response(response: OwnSearchResponse, node: str, mesh: str) -> _Result:
    """Returns the valid hits and notes of a search response, attributed to the node that sent it.

    Only a match in the history of host changes may name another node, as it can come from a copy of that node's journal.
    """
    hits = []
    for row in checked_rows(response.get("rows")):
        match row:
            case {"at_ms": int() | None, "where": str(where), "subject": str(subject), "text": str(text)}:
                name = str(row.get("node") or node) if where == "change" else node
                hits.append(
                    Hit(at_ms=row["at_ms"], node=name, mesh=mesh, where=where, subject=subject, text=text)
                )
    notes = response.get("notes")
    boot = response.get("boot")
    return _Result(
        rows=hits,
        notes=[{"node": node, "text": str(text)} for text in notes] if isinstance(notes, list) else [],
        more=response.get("more") is True,
        boot=boot if isinstance(boot, str) else None,
    )


def _add_alert(hits: Hits, alert: ListedAlert) -> None:
    at_ms = None if alert.since_ms is None else wall_ms() - alert.since_ms
    text = ": ".join(filter(None, (alert.state, alert.text)))
    subject = alert.subject or alert.name
    hits.add(
        "alert", at_ms, subject, text, alert.name, alert.node, node=alert.node or None, mesh=str(alert.mesh)
    )


def _query_of(request: LogFilter) -> LogQuery:
    """Returns the query of a search request. Raises RemoteError if its text is empty or contains a NUL byte."""
    query = LogQuery.of(request)
    if not query.text or "\0" in query.text:
        raise RemoteError("text: empty, or contains a NUL byte")
    return msgspec.structs.replace(query, limit=None, follow=False)
