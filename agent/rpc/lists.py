"""Serves every list: a node's own rows to other nodes, and the rows of all nodes to people."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial

import msgspec

from agent.context.node_context import NodeContext
from agent.core.api.lists import ROW_KEYS, ListResponse, OwnListResponse
from agent.core.lists import LISTS
from agent.core.lists.list_spec import ListSpec, R, Row
from agent.core.lists.listing import (
    CUT,
    INVALID,
    ROWS_PER_NODE,
    UNREAD,
    Listing,
    Note,
    Query,
    Report,
    UnreadSource,
    rows_that_fit,
)
from agent.core.restrictions import METHOD_EFFECTS, require_allowed
from agent.core.rights import OPERATE, effective_role, require_max_role, require_role, role_of
from agent.mesh.federation.fanout import Fanout, Responses, node_fields, rows_of
from agent.mesh.network.call_params import ROWS_A_FRAME
from agent.rpc.cached_responses import KeptAnswers
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.member import Member

Read = Callable[[Query], Awaitable[Report[msgspec.Struct | Mapping[str, object]]]]
Gather = Callable[[Query], Awaitable[Listing]]
NOTES_PER_NODE = 20
BRIEF_S = 6.0
"""Least time for an answer to a brief query. No person waits for it, and a slow host must not go unheard."""
ONLY_COPIES = "only data copied to other nodes is listed"


@dataclass
class Reports(Listing[R]):
    """The rows that nodes reported. `responses` has the whole response of each, behind the fields that name its node."""

    responses: list[tuple[Mapping[str, str], OwnListResponse]] = field(default_factory=list)


class Lists:
    """The lists of one node."""

    def __init__(self, context: NodeContext, fanout: Fanout) -> None:
        self._context = context
        self._fanout = fanout
        self._me = {"node": context.name, "node_id": id_text(context.id), "mesh": context.mesh}
        self._readers: dict[str, Read] = {}
        self._gatherers: dict[str, Gather] = {}
        self._kept: dict[str, KeptAnswers] = {}

    def serve(self, spec: ListSpec, read: Read | None = None, gather: Gather | None = None) -> None:
        """Serves a list. `read` returns this node's own rows. `gather` returns the whole list, if that is more than the
        rows of all nodes."""
        if read is not None:
            self._readers[spec.name] = read
        self._gatherers[spec.name] = gather or partial(self.ask, spec)

    def methods(self) -> dict[str, Handler]:
        """Returns the methods of all lists. Raises KeyError for a list that nothing serves."""
        return {name: method for spec in LISTS.values() for name, method in self.methods_of(spec).items()}

    def methods_of(self, spec: ListSpec) -> dict[str, Handler]:
        if spec.name not in self._gatherers:
            raise KeyError(f"nothing serves the list {spec.name}")
        found: dict[str, Handler] = {}
        if spec.single_key:
            found.update(spec.method.serve(partial(self._respond, spec)))
        else:
            found.update(spec.stream_method.serve(partial(self._stream, spec)))
        if spec.asks != "nobody":
            found.update(spec.own_method.serve(partial(self._respond_own, spec, self._readers[spec.name])))
        return found

    async def gather(self, spec: ListSpec[R], query: Query) -> Listing[R]:
        """Returns a whole list, with every field. Refused `unknown_mesh`."""
        me = self._context
        if spec.other_meshes is None and query.mesh not in (None, me.mesh):
            raise Refused(
                "unknown_mesh", f"{me.name} is a node of mesh {me.mesh} and knows only its {spec.name}"
            )
        found = await self._gatherers[spec.name](query)
        if spec.asks == "nobody" and self._fanout.is_cut_off():
            found.notes.append(Note(me.name, "sees no other hosts, so their recent records may be missing"))
        return Listing(
            spec.unique(found.rows),
            found.missing,
            found.notes,
            me.name,
            found.more,
            found.unread,
            row_type=spec.row,
        )

    async def ask(
        self, spec: ListSpec[R], query: Query, members: Iterable[Member] | None = None
    ) -> Reports[R]:
        """Returns the rows of this node and of the others that the query selects. If `members` are given, these are asked
        instead, get the whole query, and may report about other nodes."""
        me = self._context
        request = query
        about_others = members is not None

        def is_asked(node: int, kind: str) -> bool:
            """A console is asked about its host by name alone: that may have a node of its own."""
            return (
                (spec.asks == "nodes" or kind != "console")
                if query.nodes is None
                else id_text(node) in query.nodes
            )

        if members is None:
            near = spec.other_meshes is None
            live = self._fanout.live_members() if near else await self._fanout.live_nodes(query.mesh)
            members = [member for member in live if is_asked(member.id, member.record.kind)]
            request = msgspec.structs.replace(query, mesh=None, nodes=None, announced=False)
        is_mine = about_others or (query.mesh in (None, me.mesh) and is_asked(me.id, me.settings.kind))
        refused = {}
        try:
            if is_mine:
                require_allowed(me.name, me.settings.restriction, METHOD_EFFECTS.get(spec.own_method.name))
            if is_mine and query.refresh:
                what = "this" if spec.role == OPERATE else "--refresh"
                require_max_role(me.name, me.settings.max_role, OPERATE, what)
        except Refused as error:
            refused[me.name] = error
            is_mine = False
        timeout_s = max(spec.timeout_s, BRIEF_S) if query.brief else spec.timeout_s
        if query.refresh:
            timeout_s += spec.refresh_s
        members = list(members)
        ask = self._ask_changed if query.announced and not about_others else self._ask_each
        others = asyncio.ensure_future(ask(spec, members, request, timeout_s))
        try:
            own = [(self._me, await self._own(self._readers[spec.name], query))] if is_mine else []
            responses = await others
        finally:
            others.cancel()
        found = Reports(missing=responses.missing, row_type=spec.row)
        found.missing.refused |= refused
        if query.nodes is None and spec.asks != "nodes":  # no deploy upgrades a workstation
            found.missing.old -= {member.record.name for member in members if not member.record.is_host}
        found.responses = [*own, *((node_fields(member), response) for member, response in responses.given)]
        lacks = ONLY_COPIES if about_others else "current data is not listed"
        found.notes += self._fanout.away_notes(lacks, query.mesh, query.nodes)
        for node, response in found.responses:
            rows = rows_of(response) if about_others else [{**row, **node} for row in rows_of(response)]
            valid = [row for row in rows if spec.parse_one(row) is not None]
            found.rows += valid
            found.unread += _unread(node["node"], response)
            found.notes += _notes(spec, query, node["node"], response, len(rows) - len(valid))
        return found

    async def _ask_each(
        self, spec: ListSpec, members: list[Member], request: Query, timeout_s: float
    ) -> Responses[OwnListResponse]:
        return await self._fanout.ask(members, spec.own_method, request, timeout_s)

    async def _ask_changed(
        self, spec: ListSpec, members: list[Member], request: Query, timeout_s: float
    ) -> Responses[OwnListResponse]:
        kept = self._kept.setdefault(spec.name, KeptAnswers(spec))
        now_s = time.monotonic()
        due, known = kept.take(members, now_s)
        responses = await self._ask_each(spec, due, request, timeout_s)
        kept.keep(responses.given, now_s)
        responses.given += known
        return responses

    async def own_rows(self, spec: ListSpec, query: Query) -> list[Row]:
        return rows_of(await self._own(self._readers[spec.name], query))

    async def _own(self, read: Read, query: Query) -> OwnListResponse:
        """Returns this node's response. `cut` has the number of listed rows for each node that has more."""
        report = await read(query)
        rows = [_named(msgspec.to_builtins(row), self._me) for row in report.rows]
        kept = rows_that_fit(rows[:ROWS_PER_NODE])
        counts = Counter(row["node"] for row in kept)
        cut = {str(row["node"]): counts[row["node"]] for row in rows[len(kept) :]}
        notes = report.lines(brief=query.brief)
        unread = msgspec.to_builtins(list(report.unread))
        return {"rows": kept, "notes": notes, UNREAD: unread, CUT: cut, **report.more}

    async def _respond_own(self, spec: ListSpec, read: Read, link: Link, query: Query) -> OwnListResponse:
        _authorize(link, query)
        me = self._context
        if query.refresh:
            require_max_role(me.name, me.settings.max_role, OPERATE, "--refresh")
        response = await self._own(read, query)
        role = effective_role(link.login, me.settings.max_role)
        for key in ROW_KEYS:
            if key in response:
                response[key] = spec.for_role(response[key], role)
        return response

    async def _for_caller(self, spec: ListSpec, link: Link, query: Query) -> Listing:
        """Returns a list as the caller may see it. This host's own rows are limited by its `max_role`, too."""
        _authorize(link, query)
        me = self._context
        found = await self.gather(spec, query)
        found.rows = spec.for_role(found.rows, role_of(link.login))
        if spec.asks == "nobody":
            return found
        own = [row for row in found.rows if row.get("node_id") == self._me["node_id"]]
        found.rows = [row for row in found.rows if row.get("node_id") != self._me["node_id"]]
        try:
            if own:
                require_max_role(me.name, me.settings.max_role, spec.role)
            found.rows[:0] = spec.for_role(own, me.settings.max_role)
        except Refused as error:
            found.missing.refused[me.name] = error
        return found

    async def _stream(self, spec: ListSpec, link: Link, query: Query) -> AsyncGenerator[ListResponse, None]:
        for part in (await self._for_caller(spec, link, query)).parts(ROWS_A_FRAME):
            yield part

    async def _respond(self, spec: ListSpec, link: Link, query: Query) -> ListResponse:
        found = await self._for_caller(spec, link, query)
        if (count := len(rows_that_fit(found.rows))) < len(found.rows):
            found.notes.append(_cut_note(spec, self._context.name, count, 0))
        response = next(found.parts(count))
        if spec.single_key:
            response[spec.single_key] = response.pop("rows")
        return response


def _authorize(link: Link, query: Query) -> None:
    """Raises Refused `role` if the caller may not send this query."""
    if query.refresh:
        require_role(link.login, OPERATE, "--refresh")


def _named(row: Row, me: Mapping[str, str]) -> Row:
    return row if row.get("node_id") else {**row, **me}


def _texts(response: OwnListResponse) -> list[str]:
    texts = response.get("notes")
    return list(map(str, texts[:NOTES_PER_NODE])) if isinstance(texts, list) else []


def _unread(node: str, response: OwnListResponse) -> list[UnreadSource]:
    """Returns the sources that a node could not read. Up to 0.4.0 only its notes say that."""
    if UNREAD not in response:
        return [
            UnreadSource(text.split(":")[0], text, node=node)
            for text in _texts(response)
            if ": no answer" in text
        ]
    return [msgspec.structs.replace(each, node=node) for each in UnreadSource.parse(response[UNREAD])]


def _notes(spec: ListSpec, query: Query, node: str, response: OwnListResponse, invalid: int) -> list[Note]:
    """Returns what is missing in the response of a node."""
    cut = {node: ROWS_PER_NODE} if len(response["rows"]) >= ROWS_PER_NODE else {}
    with contextlib.suppress(KeyError, msgspec.ValidationError):  # up to 0.3.0 a node cuts without a word
        cut = msgspec.convert(response[CUT], dict[str, int])
    failed = {each.text for each in _unread(node, response) if not each.is_absent}
    notes = [Note(node, text, UNREAD if text in failed else None) for text in _texts(response)]
    notes += [_cut_note(spec, name, count, query.skip) for name, count in cut.items()]
    if invalid:
        notes.append(Note(node, f"{invalid:,} of its rows are invalid, and are left out", INVALID))
    return notes


def _cut_note(spec: ListSpec, node: str, count: int, skipped: int) -> Note:
    rest = spec.rest.format(node=node, count=skipped + count)
    text = f"has more {spec.name} than the {count:,} that are listed"
    return Note(node, f"{text}; {rest}" if rest else text, CUT)
