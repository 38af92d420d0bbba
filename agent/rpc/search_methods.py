"""One search over everything: each node searches its own data, and the hits are sent on as they come."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection

import msgspec

from agent.context.node_context import NodeContext
from agent.core.api.logs import LogFilter
from agent.core.api.notes import NoteFields
from agent.core.api.search import (
    OWN_SEARCH,
    SEARCH,
    Hit,
    OwnSearchRequest,
    OwnSearchResponse,
    SearchRequest,
    SearchResponse,
)
from agent.core.lists.alerts import ALERTS, ListedAlert
from agent.core.lists.changes import ListedChange
from agent.core.lists.decode_row import decode_row
from agent.core.lists.list_spec import Row
from agent.core.lists.listing import Listing, Note, Query
from agent.core.ops.message import OPS_WITH_COMMAND
from agent.core.restrictions import Effect, allows
from agent.core.rights import MEMBER, OBSERVE, OPERATE, has_role, role_of
from agent.core.unanswered import Unanswered
from agent.host.changes.change import Change, text_of
from agent.host.log_query import LogQuery
from agent.mesh.federation.fanout import Fanout, checked_rows
from agent.mesh.network.call_params import ROWS_A_FRAME, chunked
from agent.process.event_log import wall_ms
from agent.process.process_id import boot_id
from agent.rpc.change_methods import Wanted
from agent.rpc.host_search import LOGS_TIMEOUT_S, HostSearch
from agent.rpc.search_hits import Hits, newest_hits
from discovery.errors import RemoteError
from discovery.identity import id_text
from discovery.levels import REDACTION, supports
from discovery.links import Handler, Link
from discovery.member import Member

PART_TIMEOUTS_S = {"records": 4.0, "logs": LOGS_TIMEOUT_S + 2, "host": LOGS_TIMEOUT_S + 2}
"""Parts of a search, the fastest first, each with the time that a node has for its answer."""
HEAD_START_S = 0.1
"""Time for this node's own hits, before it opens links to all others. So the first hits come at once."""


class _Result(msgspec.Struct):
    """The outcome of one part of a search on one node."""

    rows: list[Hit] = []
    notes: list[NoteFields] = []
    more: bool = False
    boot: str | None = None
    missing: Unanswered = msgspec.field(default_factory=Unanswered)


class SearchMethods:
    """Methods `search` and `own_search`. `fanout` has slots of its own: a search may take long."""

    def __init__(
        self,
        context: NodeContext,
        fanout: Fanout,
        host_search: HostSearch,
        alerts: Callable[[Query], Awaitable[Listing[ListedAlert]]],
        name_of: Callable[[int], str],
        changes: Callable[[Query, Wanted], Awaitable[list[Row]]],
        logs_of_dead: Callable[[Hits], Awaitable[None]] | None = None,
    ) -> None:
        self._context = context
        self._fanout = fanout
        self._host_search = host_search
        self._alerts = alerts
        self._name_of = name_of
        self._changes = changes
        self._logs_of_dead = logs_of_dead

    async def own_search(self, link: Link, request: OwnSearchRequest) -> OwnSearchResponse:
        """Returns the hits in one part of this node's data."""
        query = _query_of(request)
        part = request.get("part")
        login = link.login
        operates = has_role(login, OPERATE) and request.get("service_logs", False)
        if part == "records":
            found = await self._host_search.records(query, audit=login.kind == MEMBER, redacted=not operates)
            if login.kind == MEMBER:
                await self._add_changes(found)
            return found.response()
        if part == "host" and not has_role(login, OPERATE):
            return self._host_search.hits(query).response()
        return await self._search_logs(part, query, operates)

    async def _search_logs(self, part: str | None, query: LogQuery, operates: bool) -> OwnSearchResponse:
        settings = self._context.settings
        is_limited = settings.max_role == OBSERVE
        logs = operates and not is_limited and allows(settings.restriction, Effect.SHOW_LOGS)
        if part == "host":
            found = await self._host_search.host(query, logs=logs)
            if operates and is_limited:  # A console is no host, so nobody misses its logs.
                found.notes.append(f'its logs are not searched: it has max_role = "{OBSERVE}"')
            return {**found.response(), "boot": boot_id() if logs or not operates else None}
        return (await self._host_search.logs(query) if logs else self._host_search.hits(query)).response()

    async def search(self, link: Link, request: SearchRequest) -> AsyncGenerator[SearchResponse, None]:
        """Yields the hits of all live nodes, or of the nodes with the ids in `nodes`, as they come."""
        query = _query_of(request)
        mesh = request.get("mesh")
        nodes = request.get("nodes")
        selected = None if nodes is None else frozenset(nodes)
        operates = has_role(link.login, OPERATE)
        members = await self._fanout.live_nodes(mesh)
        me = self._context
        merged = _MergedHits()
        searches = [self._shared(link, query, mesh, selected)]
        if mesh in (None, me.mesh) and (selected is None or id_text(me.id) in selected):
            searches += [self._own(part, query, operates) for part in ("logs", "host")]
        if mesh in (None, me.mesh) and self._logs_of_dead is not None and operates:
            searches.append(self._dead(self._logs_of_dead, query, selected))
        asked = OwnSearchRequest(text=query.text, since_ms=query.since_ms, service_logs=operates)
        tasks = [asyncio.create_task(search) for search in searches]
        try:
            await asyncio.wait(tasks, timeout=HEAD_START_S)
            tasks += [
                asyncio.create_task(self._ask(member, {**asked, "part": part}))
                for part in PART_TIMEOUTS_S
                for member in members
                if selected is None or id_text(member.id) in selected
            ]
            waiting = len(tasks)
            for done in asyncio.as_completed(tasks):
                result = await done
                waiting -= 1
                for rows in chunked(merged.add(result), ROWS_A_FRAME):
                    yield {
                        "rows": rows,
                        **result.missing.fields(old_is_silent=False),
                        "notes": result.notes,
                        "more": merged.more,
                        "waiting": waiting,
                        "answered_by": me.name,
                    }
        finally:
            for task in tasks:
                task.cancel()

    async def _shared(
        self, link: Link, query: LogQuery, mesh: str | None, selected: Collection[str] | None
    ) -> _Result:
        """Returns the hits in this node's records and in those that a mesh shares, as far as they are about the selected
        nodes."""
        found = await self._host_search.records(
            query, audit=True, redacted=not has_role(link.login, OPERATE), every=True
        )
        await self._add_changes(found)
        for row in ALERTS.for_role((await self._alerts(Query(mesh=mesh))).rows, role_of(link.login)):
            _add_alert(found, decode_row(ListedAlert, row))
        names = None if selected is None else {self._name_of(int(node, 16)) for node in selected}
        found.rows = [
            row
            for row in found.rows
            if mesh in (None, row["mesh"]) and (names is None or row["node"] in names)
        ]
        notes = self._fanout.away_notes("only copies were searched", mesh, selected)
        if found.redacted:
            notes.append(
                Note(
                    self._context.mesh, "logs and command lines need the role operate, and were not searched"
                )
            )
        response = found.response()
        return _Result(response["rows"], msgspec.to_builtins(notes), response["more"])

    async def _add_changes(self, found: Hits) -> None:
        """Adds the changes of this host, and of those whose nodes are gone."""

        def matches(change: Change) -> bool:
            if found.redacted and change.op in OPS_WITH_COMMAND:
                return False
            return found.query.matches(change.at_ms, f"{text_of(change)}\n{change.kind}\n{change.by or ''}")

        for row in await self._changes(Query(since_ms=max(0, found.query.since_ms or 0)), matches):
            change = decode_row(ListedChange, row)
            found.add(
                "change",
                change.at_ms,
                change.subject,
                change.text or "",
                change.kind,
                change.by,
                node=change.node,
            )

    async def _dead(
        self,
        logs_of_dead: Callable[[Hits], Awaitable[None]],
        query: LogQuery,
        selected: Collection[str] | None,
    ) -> _Result:
        """Returns the hits in what other nodes keep of the logs of dead ones."""
        found = self._host_search.hits(query)
        await logs_of_dead(found)
        names = None if selected is None else {self._name_of(int(node, 16)) for node in selected}
        found.rows = [row for row in found.rows if names is None or row["node"] in names]
        response = found.response()
        return _Result(response["rows"], more=response["more"])

    async def _own(self, part: str, query: LogQuery, operates: bool) -> _Result:
        response = await self._search_logs(part, query, operates)
        return _named(response, self._context.name, self._context.mesh)

    async def _ask(self, member: Member, request: OwnSearchRequest) -> _Result:
        """Returns the result of another node."""
        responses = await self._fanout.ask([member], OWN_SEARCH, request, PART_TIMEOUTS_S[request["part"]])
        if not responses.given:
            return _Result(missing=responses.missing)
        result = _named(responses.given[0][1], member.record.name, member.record.mesh)
        if not request["service_logs"] and not supports(member.record, REDACTION):
            result.rows = [row for row in result.rows if row["where"] not in ("log", "audit", "change")]
        return result

    def methods(self) -> dict[str, Handler]:
        """Returns the handlers of both methods."""
        return {
            **SEARCH.serve(self.search),
            **OWN_SEARCH.serve(self.own_search),
        }


class _MergedHits:
    """Joins the results of many nodes. A hit that several nodes know counts once."""

    def __init__(self) -> None:
        self._kept: list[Hit] = []
        self._seen: set[int] = set()
        self._hosts: set[str] = set()
        """Boot ids of the hosts whose services were searched: several agents may run on one."""
        self.more = False

    def add(self, result: _Result) -> list[Hit]:
        """Returns the hits of a result that are new, and among the newest of all until now."""
        if (host := result.boot) is not None:
            if host in self._hosts:
                return []
            self._hosts.add(host)
        new = []
        for row in result.rows:
            identity = hash(frozenset(row.items()))
            if identity not in self._seen:
                self._seen.add(identity)
                new.append(row)
        before = len(self._kept) + len(new)
        self._kept = newest_hits([*self._kept, *new])
        self.more = self.more or result.more or len(self._kept) < before
        kept = set(map(id, self._kept))
        return [row for row in new if id(row) in kept]


def _named(response: OwnSearchResponse, node: str, mesh: str) -> _Result:
    """Returns the valid hits and notes of a response, attributed to the node that sent it. Only a change can be that of
    another node, from a copy of its journal."""
    notes = response.get("notes")
    boot = response.get("boot")
    return _Result(
        rows=[
            Hit(
                at_ms=row["at_ms"],
                node=str(row.get("node") or node) if row["where"] == "change" else node,
                mesh=mesh,
                where=row["where"],
                subject=row["subject"],
                text=row["text"],
            )
            for row in checked_rows(response.get("rows"))
            if _is_hit(row)
        ],
        notes=[{"node": node, "text": str(text)} for text in notes] if isinstance(notes, list) else [],
        more=response.get("more") is True,
        boot=boot if isinstance(boot, str) else None,
    )


def _add_alert(found: Hits, alert: ListedAlert) -> None:
    at_ms = None if alert.since_ms is None else wall_ms() - alert.since_ms
    text = ": ".join(filter(None, (alert.state, alert.text)))
    subject = alert.subject or alert.name
    found.add(
        "alert", at_ms, subject, text, alert.name, alert.node, node=alert.node or None, mesh=str(alert.mesh)
    )


def _is_hit(row: Hit) -> bool:
    at_ms = row.get("at_ms", "")
    return (at_ms is None or isinstance(at_ms, int)) and all(
        isinstance(row.get(key), str) for key in ("where", "subject", "text")
    )


def _query_of(request: LogFilter) -> LogQuery:
    """Returns the text that is searched, and since when."""
    query = LogQuery.of(request)
    if not query.text or "\0" in query.text:
        raise RemoteError("text: empty, or contains a NUL byte")
    return msgspec.structs.replace(query, limit=None, follow=False)
