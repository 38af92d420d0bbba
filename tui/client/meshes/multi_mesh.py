"""One client for several meshes, used by commands and by the console alike.

A mesh has no rights in another, so the client logs in to each mesh. It joins their lists, and sends a request about a node
or a mesh over that mesh's connection. Any other request goes to the primary mesh: the first one that is connected.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import cast

from msgspec.structs import replace

from agent.protocol.api.events import FOLLOW, Event, EventsRequest
from agent.protocol.api.lists import Row
from agent.protocol.api.meshes import MeshInfo
from agent.protocol.api.nodes import (
    NODES,
    RESOLVE,
    NodesRequest,
    NodesResponse,
    ResolvedNode,
    ResolveRequest,
)
from agent.protocol.api.operations import CHALLENGE, KNOWN_KEYS, OP
from agent.protocol.api.watch import WATCH, WatchFrame
from agent.protocol.lists.list_spec import Listed, ListSpec
from agent.protocol.lists.listing import PENDING, Listing, Query
from agent.text.formatting import mappings
from discovery.errors import LinkClosed, QuarterdeckError, Refused, Unreachable
from discovery.identity import Identity
from discovery.links import Link
from discovery.rpc import Method, StreamMethod, to_wire
from tui.client.all_nodes import all_nodes, first_frame
from tui.client.client import CALL_TIMEOUT_S, Client, PrintLine
from tui.client.meshes.mesh_config import MeshConfig
from tui.client.meshes.mesh_connections import MeshConnections, is_denied
from tui.client.meshes.mesh_failure import describe_failure
from tui.client.meshes.mesh_requests import MeshResponses, merge_streams, request_from_meshes
from tui.client.meshes.silent_mesh import await_unless_mesh_down
from tui.client.meshes.watch_streams import WatchStreams
from tui.model.fleet.merged_frames import FrameMerger
from tui.model.fleet.merged_rows import MeshFailure, is_own_event, merge_mesh_rows, merge_node_rows
lazy from agent.chain.admin.access_set import AccessSet
lazy from agent.protocol.api.audit import AuditLog
lazy from agent.protocol.api.node_page import NodePage
lazy from agent.protocol.api.past import PastFrame
lazy from agent.protocol.api.search import SearchRequest, SearchResponse

logger = logging.getLogger(__name__)

NODE_KEYS = ("target", "node", "id")
"""Request parameters that can contain a node id, and so determine the mesh to which the request is sent."""
SIGNED_METHODS = (CHALLENGE.name, KNOWN_KEYS.name, OP.name)
"""Methods that any mesh can forward, because operations are authorized by their signature and not by the login."""
RECONNECT_POLL_S = 0.5


class MultiMeshClient(Client):
    """A client that routes each request to the right mesh, and merges the results of requests to all meshes.

    `followed` lists the meshes that get a connection of their own, with the default mesh first. The nodes of other
    meshes come from the shared mesh directory. If `config` is None, as with `--via`, queries cover only what the
    connected agent sees.
    """

    def __init__(
        self, connections: MeshConnections, followed: Sequence[str], config: MeshConfig | None
    ) -> None:
        self.connections = connections
        self.followed = list(followed)
        self.config = config or MeshConfig()
        self.is_pinned = config is None
        """True if the user selected an agent or mesh, so that changes to this machine's mesh configuration are
        ignored."""
        self.follows_directory = False
        """True if the client also logs in to meshes that it discovers in the shared mesh directory, as the console
        does."""
        self.directory: dict[str, MeshInfo] | None = None
        """Cached summary row of each known mesh, by mesh name. None until first needed."""
        self.mesh_of: dict[str, str] = {}
        """Maps the id of each node seen so far to the name of its mesh, for routing requests."""
        self._primary = connections.open_clients()[0]
        super().__init__(self._primary.link, self._primary.hello)
        self.choose_primary()

    # --- connections

    def choose_primary(self) -> None:
        """Makes the first connected mesh the default target of requests, and copies its client's attributes (`link`,
        `hello`, …) to `self`."""
        for mesh in self.config.forgotten:
            if mesh not in self.followed and self.connections.get(mesh) is not None:
                logger.debug("mesh %s: forgotten, but it responds again", mesh)
                self.followed.append(mesh)
        primary = self.mesh_clients()[0]
        if primary is not self._primary:
            logger.debug("the primary agent is now %s of mesh %s", primary.name, primary.mesh)
        self._primary = primary
        self.link = primary.link
        self.hello = primary.hello
        self.entry = primary.entry
        self.add_ticket = primary.add_ticket
        self.through = primary.through
        self.own_id = primary.own_id
        self.read_only_reason = primary.read_only_reason

    def mesh_clients(self) -> list[Client]:
        clients = (self.connections.get(mesh) for mesh in self.followed)
        return [client for client in clients if client is not None] or [self._primary]

    def for_mesh(self, mesh: str | None) -> Client:
        if mesh is None or mesh not in self.followed:
            return self._primary
        return self.connections.get(mesh) or self._primary

    async def in_mesh(self, mesh: str) -> Client:
        is_only_agent = self.followed == [mesh] and mesh == self.mesh
        if is_only_agent:
            return self._primary  # even if it is closed: `--via` may have named this very agent
        return await self.connections.connect(mesh)

    async def closest_to(self, mesh: str) -> Client:
        try:
            return await self.in_mesh(mesh)
        except QuarterdeckError as error:
            row = (await self.read_directory()).get(mesh)
            can_forward = row is not None and bool(row.get("listed")) and not row.get("expired")
            if mesh in self.followed and not can_forward:
                raise
            logger.debug("mesh %s: no login (%s); %s forwards the request", mesh, error, self.name)
            return self._primary

    def mesh_errors(self) -> dict[str, QuarterdeckError]:
        errors = self.connections.errors
        return {mesh: errors[mesh] for mesh in self.followed if mesh in errors}

    def retry_meshes(self) -> None:
        self.connections.retry_all()

    async def read_directory(self) -> dict[str, MeshInfo]:
        """Returns the summary row of each known mesh, by name.

        The result is requested once and cached; a running `watch` keeps the cache current.
        """
        if self.directory is None:
            try:
                self.directory = {str(row.get("mesh")): row for row in await self._primary.meshes()}
            except Refused as error:  # an append-only key may not list meshes
                logger.debug("no directory from %s: %s", self.name, error)
                self.directory = {}
        return self.directory

    async def mesh_names(self) -> list[str]:
        names = [*self.followed, *self.config.names]
        if self.follows_directory:
            names += await self._listed_meshes()
        return list(dict.fromkeys(names))

    async def _listed_meshes(self) -> list[str]:
        """Returns the meshes that publish their node lists, and not only node counts."""
        return [mesh for mesh, row in (await self.read_directory()).items() if row.get("listed")]

    async def log_in_again(self, keys: Identity, username: str) -> Link:
        return await self._primary.log_in_again(keys, username)

    async def verify_agent(self, warn: PrintLine) -> AccessSet | None:
        for client in self.mesh_clients():
            await client.verify_agent(warn)
        return await self._primary.verify_agent(warn)

    async def close(self) -> None:
        await self.connections.close()

    # --- requests about one node or mesh

    async def _route(self, method: str, params: Mapping[str, object]) -> Client:
        """Returns the client for a request, chosen by the mesh or node that the request's parameters name."""
        meshes = (self.mesh_of.get(str(params.get(key))) for key in NODE_KEYS)
        mesh = params.get("mesh") or next(filter(None, meshes), None)
        if not isinstance(mesh, str):
            return self._primary
        needs_no_login = method in (*SIGNED_METHODS, NODES.name, WATCH.name)
        if needs_no_login and mesh not in self.followed:
            return self._primary
        return await self._client_for(mesh)

    async def _client_for(self, mesh: str) -> Client:
        """Returns the client for requests about `mesh`.

        Meshes that this client doesn't cover are queried through the default connection, so that a command never tries
        the operator's key at someone else's mesh.
        """
        if mesh in await self.mesh_names():
            return await self.closest_to(mesh)
        return self._primary

    async def call[Request, Response](
        self,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float = CALL_TIMEOUT_S,
    ) -> Response:
        params = _params_of(request)
        if method.name == RESOLVE.name and not params.get("mesh"):
            return cast(Response, await self._resolve(RESOLVE.decode_request(params), timeout_s))
        client = await self._route(method.name, params)
        return await client.call(method, request, timeout_s)

    async def _resolve(self, request: ResolveRequest, timeout_s: float) -> ResolvedNode:
        node = await self._look_up(request["name"], lambda client: client.call(RESOLVE, request, timeout_s))
        self.record_node_meshes([node])
        return node

    async def last(self, name: str, mesh: str | None = None, *, whole_report: bool = False) -> NodePage:
        if mesh:
            return await super().last(name, mesh, whole_report=whole_report)
        return await self._look_up(name, lambda client: client.last(name, mesh, whole_report=whole_report))

    async def _look_up[T](self, name: str, request: Callable[[Client], Awaitable[T]]) -> T:
        """Sends a lookup by node name to each connected mesh in turn, and returns the first match."""
        self.check_name(name)
        unknown: list[Refused] = []
        for client in self.mesh_clients():
            try:
                return await request(client)
            except Refused as error:
                if error.code != "unknown":
                    raise
                unknown.append(error)
        raise unknown[0]

    def check_name(self, name: str) -> None:
        errors = self.mesh_errors()
        if not errors:
            return
        hosts_of = self.connections.dialer.known_hosts
        meshes = [
            mesh for mesh in self.followed if any(name in (host.name, host.id) for host in hosts_of(mesh))
        ]
        if not meshes:
            return

        # A mesh that refuses the key never resolved a name for this operator, so it comes last.
        meshes.sort(key=lambda mesh: is_denied(errors.get(mesh)))
        intended_mesh, *alternatives = meshes
        error = errors.get(intended_mesh)
        if error is None:
            return

        if isinstance(error, Refused):
            raise Refused(error.code, f"{name}: mesh {intended_mesh}: {error.sentence}")
        advice = "see `qd status`"
        if alternatives:
            advice = f"for {name} of mesh {alternatives[0]}, add --mesh {alternatives[0]}"
        raise Unreachable(f"{name}: its mesh {intended_mesh} is unreachable; {advice}")

    def record_node_meshes(self, rows: Sequence[Mapping[str, object]]) -> None:
        """Records the mesh of each node in `rows`, so that later requests about the node can be routed."""
        for row in rows:
            self.mesh_of[str(row.get("id"))] = str(row.get("mesh"))

    async def stream[Request, Response](
        self, method: StreamMethod[Request, Response], request: Request
    ) -> AsyncGenerator[Response]:
        name = method.name
        params = _params_of(request)
        is_for_all = not any(params.get(key) for key in ("mesh", *NODE_KEYS))
        has_several = len(self.followed) > 1
        items: AsyncGenerator[object]
        if is_for_all and name == WATCH.name and (has_several or self.follows_directory):
            items = WatchStreams(self, WATCH.decode_request(params)).frames()
        elif is_for_all and name == FOLLOW.name and has_several:
            events_request = FOLLOW.decode_request(params)
            items = merge_streams([self._follow_events(mesh, events_request) for mesh in self.followed])
        else:
            client = await self._route(name, params)
            from_one_mesh = client.stream(method, request)
            items = from_one_mesh
        async with contextlib.aclosing(items):
            async for item in items:
                yield cast(Response, item)  # mypy can't narrow a type variable by the method's name

    # --- requests to all meshes

    async def _spans_meshes(self) -> bool:
        return len(await self.mesh_names()) > 1

    async def _covered_meshes(self) -> list[str]:
        """Returns the meshes to query if agents can forward the request to other meshes, as with a search.

        These are this client's own meshes, plus all meshes that publish their node lists.
        """
        return list(dict.fromkeys([*await self.mesh_names(), *await self._listed_meshes()]))

    async def _request_followed[T](self, request: Callable[[Client], Awaitable[T]]) -> MeshResponses[T]:
        async def request_from(mesh: str) -> T:
            return await request(await self.in_mesh(mesh))

        responses = await request_from_meshes(self.followed, request_from)
        self._raise_lost_link(responses)
        return responses

    def _raise_lost_link[T](self, responses: MeshResponses[T]) -> None:
        """Raises LinkClosed if a connection broke during a request, so that the command is retried with another host.

        Does nothing in the console, which reconnects by itself.
        """
        for error in responses.errors.values():
            if isinstance(error, LinkClosed) and not self.follows_directory:
                raise error

    def _describe_failures[T](self, responses: MeshResponses[T]) -> dict[str, MeshFailure]:
        dialer = self.connections.dialer
        return {mesh: describe_failure(dialer, mesh, error) for mesh, error in responses.errors.items()}

    async def meshes(self) -> list[MeshInfo]:
        responses = await self._request_followed(lambda client: client.meshes())
        return merge_mesh_rows(responses.results, self._describe_failures(responses))

    async def parts[Request, Response](
        self, method: StreamMethod[Request, Response], request: Request, timeout_s: float | None = None
    ) -> list[Response]:
        if method.name != NODES.name:
            return await super().parts(method, request, timeout_s)
        nodes_request = NODES.decode_request(request)
        if nodes_request.get("mesh") is None and len(self.followed) > 1:
            parts = [await self._merged_node_list(nodes_request)]
        else:
            parts = await super().parts(NODES, nodes_request, timeout_s)
        for part in parts:
            self.record_node_meshes(part.get("rows") or ())
        return cast("list[Response]", parts)

    async def _merged_node_list(self, request: NodesRequest) -> NodesResponse:
        """Requests the node list of every followed mesh, and merges the responses into one."""
        responses = await self._request_followed(lambda client: client.parts(NODES, request))
        rows: dict[str, list[Row]] = {}
        for mesh, parts in responses.results.items():
            rows[mesh] = [row for part in parts for row in mappings(part.get("rows"))]
        failures = self._describe_failures(responses) if request.get("all") else {}

        summaries = [parts[-1] for parts in responses.results.values()]
        away = [summary["away"] for summary in summaries if summary.get("away")]
        return {
            **summaries[0],
            "rows": merge_node_rows(rows, failures),
            "meshes": list(dict.fromkeys([*(summaries[0].get("meshes") or ()), *self.followed])),
            "away": {
                "count": sum(each["count"] for each in away),
                "named": [name for each in away for name in each["named"]],
            },
        }

    async def snapshot(self, mesh: str | None = None) -> WatchFrame:
        """Returns the complete node table in the format of a `watch` update, including offline nodes and the nodes of
        unreachable meshes."""

        async def read(client: Client) -> WatchFrame:
            frame, nodes = await asyncio.gather(first_frame(client), all_nodes(client, mesh))
            return {**frame, "rows": nodes["rows"], "more": False}

        responses = await self._request_followed(read)
        merger = FrameMerger()
        for source, frame in responses.results.items():
            merger.add(source, frame, 0.0)
        for source, failure in self._describe_failures(responses).items():
            merger.fail(source, failure, 0.0)
        merged = merger.take(self.followed, 0.0)
        self.record_node_meshes(merged["rows"])
        return merged

    async def events(self, limit: int, node: str | None = None) -> list[Event]:
        if node is not None or len(self.followed) == 1:
            return await super().events(limit, node)
        responses = await self._request_followed(lambda client: client.events(limit))
        events: list[Event] = []
        for mesh, mesh_events in responses.results.items():
            events += [event for event in mesh_events if is_own_event(event, mesh, list(responses.results))]
        return sorted(events, key=lambda event: event.get("at_ms") or 0)[-limit:]

    async def _follow_events(self, mesh: str, request: EventsRequest) -> AsyncGenerator[Event]:
        """Waits until `mesh` is reachable, then yields its events. Raises LinkClosed when the stream ends."""
        client = None
        while client is None:
            try:
                client = await self.in_mesh(mesh)
            except QuarterdeckError:
                # The connection pool logs the error, and retries in the background.
                await asyncio.sleep(RECONNECT_POLL_S)
        async with contextlib.aclosing(client.stream(FOLLOW, request)) as events:
            async for event in events:
                if is_own_event(event, mesh, [each.mesh for each in self.mesh_clients()]):
                    yield event
        raise LinkClosed(f"{client.name} closed the connection")

    async def _search(self, request: SearchRequest) -> AsyncGenerator[SearchResponse]:
        is_for_all = not request.get("mesh") and await self._spans_meshes()
        responses = self._search_all(request) if is_for_all else super()._search(request)
        async with contextlib.aclosing(responses):
            async for response in responses:
                yield response

    async def _search_all(self, request: SearchRequest) -> AsyncGenerator[SearchResponse]:
        """Searches all meshes concurrently.

        In each yielded result, `waiting` is the total number of pending responses.
        """
        waiting = dict.fromkeys(await self._covered_meshes(), 1)

        async def search_in(mesh: str) -> AsyncGenerator[SearchResponse]:
            try:
                client = await await_unless_mesh_down(self.connections, mesh, self._client_for(mesh))
                async with contextlib.aclosing(client._search({**request, "mesh": mesh})) as parts:
                    while part := await await_unless_mesh_down(self.connections, mesh, anext(parts, None)):
                        waiting[mesh] = part["waiting"]
                        yield part
            except QuarterdeckError as error:
                logger.debug("mesh %s: the search failed (%s)", mesh, type(error).__name__)
                waiting[mesh] = 0
                missing = MeshResponses[None](errors={mesh: error}).missing()
                yield {
                    "rows": [],
                    "notes": [],
                    "more": False,
                    "waiting": 0,
                    "answered_by": self.name,
                    **missing.fields(),
                }

        async with contextlib.aclosing(merge_streams([search_in(mesh) for mesh in waiting])) as parts:
            async for part in parts:
                yield {**part, "waiting": sum(waiting.values())}

    async def past(self, from_ms: int, to_ms: int, now_ms: int, mesh: str | None = None) -> PastFrame:
        if mesh is not None or not await self._spans_meshes():
            return await super().past(from_ms, to_ms, now_ms, mesh)
        meshes = await self._covered_meshes()
        responses = await request_from_meshes(
            meshes,
            lambda each: await_unless_mesh_down(
                self.connections, each, self.past(from_ms, to_ms, now_ms, each)
            ),
        )
        return self._join_past(list(responses.results.values()), responses.missing())

    async def audit(self, mesh: str | None = None, offset: int = 0, with_bytes: bool = False) -> AuditLog:
        client = await self.in_mesh(mesh or self.mesh)
        return await client.audit(mesh, offset, with_bytes)

    async def fetch[R: Listed](self, spec: ListSpec[R], query: Query | None = None) -> Listing[R]:
        return await self.fetch_progressively(spec, query or Query(), None)

    async def fetch_progressively[R: Listed](
        self, spec: ListSpec[R], query: Query, on_partial: Callable[[Listing[R]], None] | None
    ) -> Listing[R]:
        can_be_forwarded = spec.other_meshes is not None

        async def fetch_from(mesh: str) -> Listing[R]:
            return await await_unless_mesh_down(self.connections, mesh, connect_and_fetch(mesh))

        async def connect_and_fetch(mesh: str) -> Listing[R]:
            client = await (self._client_for(mesh) if can_be_forwarded else self.in_mesh(mesh))
            return await client.fetch(spec, replace(query, mesh=mesh))

        def show(responses: MeshResponses[Listing[R]]) -> None:
            if on_partial is not None:
                on_partial(_join_listings(responses))

        if query.mesh is not None:
            return await fetch_from(query.mesh)
        if not await self._spans_meshes():
            return await self._primary.fetch(spec, query)

        if query.nodes and all(node in self.mesh_of for node in query.nodes):
            # Only the meshes of the selected nodes need to be queried.
            meshes = sorted({self.mesh_of[node] for node in query.nodes})
        elif can_be_forwarded:
            meshes = await self._covered_meshes()
        else:
            meshes = await self.mesh_names()
        responses = await request_from_meshes(meshes, fetch_from, show)
        self._raise_lost_link(responses)
        return _join_listings(responses)


def _params_of(request: object) -> Mapping[str, object]:
    """Returns the fields of any request, for routing."""
    params = to_wire(request)
    return params if isinstance(params, dict) else {}


def _join_listings[R: Listed](responses: MeshResponses[Listing[R]]) -> Listing[R]:
    failed: Listing[R] = Listing(missing=responses.missing())
    listing: Listing[R] = Listing.join(*responses.results.values(), failed)
    listing.more_by_mesh = {mesh: each.more for mesh, each in responses.results.items()}
    if responses.pending:
        listing.more[PENDING] = responses.pending
    return listing
