"""Serves all lists (daemons, disks and so on): this node's rows to other nodes, and all nodes' merged rows to clients."""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import groupby
from typing import Any

import msgspec

from agent.context.node_context import NodeContext
from agent.mesh.federation.fanout import Fanout, Responses, node_fields, rows_of
from agent.mesh.network.call_params import ROWS_PER_FRAME
from agent.protocol.api.lists import ROW_KEYS, ListResponse, OwnListResponse
from agent.protocol.lists import LISTS
from agent.protocol.lists.list_spec import ListSpec, Row
from agent.protocol.lists.listing import (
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
from agent.protocol.ops.message import role_suffices
from agent.protocol.restrictions import METHOD_EFFECTS, require_allowed
from agent.protocol.rights import MEMBER, OBSERVE, OPERATE, quote_role, require_max_role, require_role
from agent.protocol.tickets import requester
from agent.rpc.cached_responses import ResponseCache
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.member import Member

logger = logging.getLogger(__name__)

type Read = Callable[[Query], Awaitable[Report[Any]]]
type Gather = Callable[[Query], Awaitable[Listing]]
NOTES_PER_NODE = 20
BRIEF_TIMEOUT_MIN_S = 6.0
"""Minimum timeout for a brief (background) query. No user is waiting, and a slow host's problems must not be missed."""
ONLY_COPIES = "only data copied to other nodes is listed"


@dataclass
class Reports(Listing):
    """A listing that also keeps the raw responses, as (node fields, response) pairs in `responses`."""

    responses: list[tuple[Mapping[str, str], OwnListResponse]] = field(default_factory=list)


class Lists:
    """Registry of the lists that a node serves. Gathers their rows from other nodes, and redacts them by role."""

    def __init__(self, context: NodeContext, fanout: Fanout) -> None:
        self._context = context
        self._fanout = fanout
        self._node_fields = {"node": context.name, "node_id": id_text(context.id), "mesh": context.mesh}
        self._readers: dict[str, Read] = {}
        self._gatherers: dict[str, Gather] = {}
        self._caches: dict[str, ResponseCache] = {}

    def serve(self, spec: ListSpec, read: Read | None = None, gather: Gather | None = None) -> None:
        """Registers a list. `read` returns this node's own rows.

        `gather` returns the whole list. By default, it concatenates the rows of all nodes.
        """
        if read is not None:
            self._readers[spec.name] = read
        self._gatherers[spec.name] = gather or partial(self.ask, spec)

    def methods(self) -> dict[str, Handler]:
        """Returns the RPC handlers of all lists. Raises KeyError if a list hasn't been registered."""
        return {name: method for spec in LISTS.values() for name, method in self.methods_of(spec).items()}

    def methods_of(self, spec: ListSpec) -> dict[str, Handler]:
        if spec.name not in self._gatherers:
            raise KeyError(f"nothing serves the list {spec.name}")
        handlers: dict[str, Handler] = {}
        if spec.single_key:
            handlers.update(spec.method.serve(partial(self._respond, spec)))
        else:
            handlers.update(spec.stream_method.serve(partial(self._stream, spec)))
        if spec.fan_out != "none":
            handlers.update(spec.own_method.serve(partial(self._respond_own, spec, self._readers[spec.name])))
        return handlers

    async def gather(self, spec: ListSpec, query: Query) -> Listing:
        """Returns a whole list without duplicates, and without redacting any field.

        Raises Refused `unknown_mesh` if the query names another mesh and the list is available only for this one.
        """
        context = self._context
        if spec.other_meshes is None and query.mesh not in (None, context.mesh):
            raise Refused(
                "unknown_mesh",
                f"{context.name} is a node of mesh {context.mesh} and knows only its {spec.name}",
            )
        listing = await self._gatherers[spec.name](query)
        if spec.fan_out == "none" and self._fanout.is_cut_off():
            listing.notes.append(
                Note(context.name, "sees no other hosts, so their recent records may be missing")
            )
        return Listing(
            spec.unique(listing.rows),
            listing.missing,
            listing.notes,
            context.name,
            listing.more,
            listing.unread,
        )

    async def ask(self, spec: ListSpec, query: Query, members: Iterable[Member] | None = None) -> Reports:
        """Requests a list's rows from the nodes that the query selects, including this node, and merges them.

        Normally each node reports only on itself. Pass `members` to read data that nodes store about each other, such
        as copies of journals. The unchanged query then goes to `members` and to this node, and each may return rows
        about any node.
        """
        context = self._context
        allows_copies = members is not None
        if members is None:
            members = await self._selected_members(spec, query)
            # The nodes are already selected, so the fields that select them are cleared.
            request = msgspec.structs.replace(query, mesh=None, nodes=None, announced=False)
            includes_self = query.mesh in (None, context.mesh) and _is_selected(
                spec, query, context.id, context.settings.kind
            )
        else:
            members = list(members)
            request = query
            includes_self = True
        own_refusal = self._own_refusal(spec, query) if includes_self else None

        # The other nodes read their rows while this node reads its own.
        use_cache = query.announced and not allows_copies
        remote_task = asyncio.ensure_future(self._ask_others(spec, members, request, use_cache=use_cache))
        own = []
        try:
            if includes_self and own_refusal is None:
                own.append((self._node_fields, await self._own_response(self._readers[spec.name], query)))
            responses = await remote_task
        finally:
            remote_task.cancel()

        reports = Reports(missing=responses.missing)
        if own_refusal is not None:
            reports.missing.refused[context.name] = own_refusal
        remote = [(node_fields(member), response) for member, response in responses.received]
        reports.responses = [*own, *remote]
        self._merge_responses(spec, query, reports, allows_copies=allows_copies)
        return reports

    async def _selected_members(self, spec: ListSpec, query: Query) -> list[Member]:
        if spec.other_meshes is None:
            live = self._fanout.live_members()
        else:
            live = await self._fanout.live_nodes(query.mesh)
        return [member for member in live if _is_selected(spec, query, member.id, member.record.kind)]

    def _own_refusal(self, spec: ListSpec, query: Query) -> Refused | None:
        """Returns the refusal if this node's `restriction` or `max_role` forbids reading its rows, or else None."""
        context = self._context
        try:
            require_allowed(
                context.name, context.settings.restriction, METHOD_EFFECTS.get(spec.own_method.name)
            )
            if query.refresh:
                action = "this" if spec.role == OPERATE else "--refresh"
                require_max_role(context.name, context.settings.max_role, OPERATE, action)
        except Refused as error:
            logger.debug("list %s: not reading this node's rows (%s)", spec.name, error.code)
            return error
        return None

    def _merge_responses(
        self, spec: ListSpec, query: Query, reports: Reports, *, allows_copies: bool
    ) -> None:
        """Fills in the rows, notes and unreadable sources of `reports` from its raw responses."""
        consequence = ONLY_COPIES if allows_copies else "current data is not listed"
        reports.notes += self._fanout.away_notes(consequence, query.mesh, query.nodes)
        for node, response in reports.responses:
            name = node["node"]
            unread = UnreadSource.parse(response.get(UNREAD))
            reports.unread += [msgspec.structs.replace(source, node=name) for source in unread]
            reports.notes += _notes(spec, query, name, response, unread)

            rows = rows_of(response)
            if not allows_copies:  # a node must not report rows under another node's name
                rows = [{**row, **node} for row in rows]
            valid = [row for row in rows if spec.parse_one(row) is not None]
            reports.rows += valid
            invalid_count = len(rows) - len(valid)
            if invalid_count:
                logger.debug("list %s: dropping %d invalid rows from %s", spec.name, invalid_count, name)
                text = f"{invalid_count:,} of its rows are invalid, and are left out"
                reports.notes.append(Note(name, text, INVALID))

    async def _ask_others(
        self, spec: ListSpec, members: list[Member], request: Query, *, use_cache: bool
    ) -> Responses[OwnListResponse]:
        """Queries the members. With `use_cache`, reuses the responses of those that have announced no change."""
        timeout_s = max(spec.timeout_s, BRIEF_TIMEOUT_MIN_S) if request.brief else spec.timeout_s
        if request.refresh:
            timeout_s += spec.refresh_s
        if not use_cache:
            return await self._fanout.call_all(members, spec.own_method, request, timeout_s)

        cache = self._caches.setdefault(spec.name, ResponseCache(spec))
        now_s = time.monotonic()
        due, cached = cache.lookup(members, now_s)
        responses = await self._fanout.call_all(due, spec.own_method, request, timeout_s)
        cache.store(responses.received, now_s)
        responses.received += cached
        return responses

    async def own_rows(self, spec: ListSpec, query: Query) -> list[Row]:
        return rows_of(await self._own_response(self._readers[spec.name], query))

    async def _own_response(self, read: Read, query: Query) -> OwnListResponse:
        """Reads this node's rows, and truncates them to fit into one response.

        The response's key `cut` maps each node whose rows were truncated to the number of rows included.
        """
        report = await read(query)
        plain_rows = map(msgspec.to_builtins, report.rows)
        rows = [row if row.get("node_id") else {**row, **self._node_fields} for row in plain_rows]
        included = rows_that_fit(rows[:ROWS_PER_NODE])
        counts = Counter(row["node"] for row in included)
        cut = {str(row["node"]): counts[row["node"]] for row in rows[len(included) :]}
        notes = report.lines(brief=query.brief)
        unread = msgspec.to_builtins(list(report.unread))
        return {"rows": included, "notes": notes, UNREAD: unread, CUT: cut, **report.more}

    async def _respond_own(self, spec: ListSpec, read: Read, link: Link, query: Query) -> OwnListResponse:
        _authorize(link, query)
        context = self._context
        if query.refresh:
            require_max_role(context.name, context.settings.max_role, OPERATE, "--refresh")
        response = await self._own_response(read, query)
        role = quote_role(link.login, context.settings.max_role)
        if spec.has_private_fields and not role_suffices(requester.get().role, OPERATE):
            role = OBSERVE
        for key in ROW_KEYS:
            if key in response:
                response[key] = spec.for_role(response[key], role)
        return response

    async def _for_caller(self, spec: ListSpec, link: Link, query: Query) -> Listing:
        """Gathers a list, and redacts each row according to the caller's role on the host that the row is about.

        This host's rows are also limited by its `max_role`.
        """
        _authorize(link, query)
        context = self._context
        listing = await self.gather(spec, query)
        roles = requester.get()
        own_id = self._node_fields["node_id"]
        listing.rows = [
            row
            for is_own, rows in groupby(listing.rows, lambda row: row.get("node_id") == own_id)
            for row in spec.for_role(list(rows), roles.role if is_own else roles.mesh_role)
        ]
        if spec.fan_out == "none":
            return listing

        # Other nodes have applied their `max_role` in `_respond_own`, but this node's rows were read directly.
        own = [row for row in listing.rows if row.get("node_id") == own_id]
        listing.rows = [row for row in listing.rows if row.get("node_id") != own_id]
        try:
            if own:
                require_max_role(context.name, context.settings.max_role, spec.role)
            listing.rows[:0] = spec.for_role(own, context.settings.max_role)
        except Refused as error:
            logger.debug("list %s: withholding this node's rows (%s)", spec.name, error.code)
            listing.missing.refused[context.name] = error
        return listing

    async def _stream(self, spec: ListSpec, link: Link, query: Query) -> AsyncGenerator[ListResponse]:
        for frame in (await self._for_caller(spec, link, query)).parts(ROWS_PER_FRAME):
            yield frame

    async def _respond(self, spec: ListSpec, link: Link, query: Query) -> ListResponse:
        listing = await self._for_caller(spec, link, query)
        count = len(rows_that_fit(listing.rows))
        if count < len(listing.rows):
            logger.debug("list %s: sending only %d of %d rows", spec.name, count, len(listing.rows))
            listing.notes.append(_cut_note(spec, self._context.name, count, 0))
        response = next(listing.parts(count))
        if spec.single_key:
            response[spec.single_key] = response.pop("rows")
        return response


def _is_selected(spec: ListSpec, query: Query, node: int, kind: str) -> bool:
    """Returns True if a query should be sent to the node with this id and kind."""
    if query.nodes is not None:
        return id_text(node) in query.nodes
    # Lists about hosts skip consoles by default, because a console's host may also run an agent.
    return spec.fan_out == "nodes" or kind != "console"


def _authorize(link: Link, query: Query) -> None:
    """Raises Refused `role` if the caller may not use `--refresh`. For a forwarded query, `Guard` has checked that."""
    if query.refresh and link.login.kind != MEMBER:
        require_role(link.login, OPERATE, "--refresh")


def _notes(
    spec: ListSpec, query: Query, node: str, response: OwnListResponse, unread: Iterable[UnreadSource]
) -> list[Note]:
    """Returns the notes of a node's response, plus notes about truncated rows."""
    received = response.get("notes")
    texts = map(str, received[:NOTES_PER_NODE]) if isinstance(received, list) else ()
    failed = {source.text for source in unread if not source.is_absent}
    notes = [Note(node, text, UNREAD if text in failed else None) for text in texts]
    cut: dict[str, int] = {}
    with contextlib.suppress(KeyError, msgspec.ValidationError):
        cut = msgspec.convert(response[CUT], dict[str, int])
    return notes + [_cut_note(spec, name, count, query.skip) for name, count in cut.items()]


def _cut_note(spec: ListSpec, node: str, count: int, skipped: int) -> Note:
    rest = spec.rest.format(node=node, count=skipped + count)
    text = f"has more {spec.name} than the {count:,} that are listed"
    return Note(node, f"{text}; {rest}" if rest else text, CUT)
