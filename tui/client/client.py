"""The RPC methods of one agent, called over an open connection.

All results reflect that agent's view of the mesh. `Client.hello` identifies the agent. Methods that few commands
call import their declarations on first use, to keep the start of `qd` fast.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import Self, cast

import msgspec

from agent.mesh.network.link_silence import wait_until_silent
from agent.protocol.api.events import EVENTS, FOLLOW, Event, EventsRequest
from agent.protocol.api.lists import ListResponse
from agent.protocol.api.meshes import MESHES, MeshInfo
from agent.protocol.api.nodes import (
    NODES,
    RESOLVE,
    Hello,
    NodesRequest,
    NodesResponse,
    ResolvedNode,
    ResolveRequest,
)
from agent.protocol.api.operations import CHALLENGE, OP, Challenge, OpRequest, OpResponse, TargetRequest
from agent.protocol.api.watch import WATCH, WatchFrame, WatchRequest
from agent.protocol.lists.chains import CHAINS
from agent.protocol.lists.list_spec import Listed, ListSpec, Row
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.nodes import ListedNode
from agent.protocol.lists.services import SERVICES
from agent.protocol.unanswered import Unanswered
from agent.system.home import RunEntry
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.identity import Identity, id_text
from discovery.links import Link, dial
from discovery.rpc import Declaration, Empty, Method, StreamMethod
from discovery.versions import is_too_old, other_version
lazy from agent.chain.admin.access_set import AccessSet
lazy from agent.protocol.api.artifacts import ARTIFACT, Artifact, ArtifactRequest
lazy from agent.protocol.api.audit import AUDIT, AuditLog, AuditRecord, AuditRequest
lazy from agent.protocol.api.commands import SELF_TEST
lazy from agent.protocol.api.doctor import DOCTOR, DoctorCheck
lazy from agent.protocol.api.history import HISTORY, History, HistoryQuery
lazy from agent.protocol.api.logs import (
    DAEMON_LOG,
    NO_GUEST_LOG,
    SERVICE_LOG,
    SERVICE_NAMED,
    DaemonLogRequest,
    LogFilter,
    LogMessage,
    SentLine,
    ServiceLogRequest,
    ServiceNamedRequest,
)
lazy from agent.protocol.api.node_page import LAST, NODE, LastRequest, NodePage, NodeRequest
lazy from agent.protocol.api.past import PAST, PastFrame, PastRequest
lazy from agent.protocol.api.reach import REACH, ReachRequest, ReachRow
lazy from agent.protocol.api.search import SEARCH, SearchRequest, SearchResponse
lazy from agent.protocol.api.specs import SPEC_TEXT, SpecTextRequest
lazy from agent.protocol.api.user_chains import TAIL, ChainRecord, TailRequest
lazy from agent.protocol.self_test_result import SelfTestResult
lazy from tui.model.user_input.did_you_mean import suggest, suggest_node

logger = logging.getLogger(__name__)


type PrintLine = Callable[[str], None]
"""Callback that shows a one-line notice to the user."""

CALL_TIMEOUT_S = 10.0
SELF_TEST_TIMEOUT_S = 25.0
"""Longer than the agent waits for the two programs of its self-test."""
OP_TIMEOUT_S = 65.0
STREAM_PROBE_S = 2.0
"""Time without data after which the agent of an open stream is probed."""
AUDIT_ROWS_MAX = 1_000_000


def reaches_node(link: Link, node: str) -> bool:
    """Returns True if the connection's host key belongs to the node with this id. The id in `hello` could be forged."""
    return link.login.node is not None and id_text(link.login.node) == node


class Client:
    """An open connection to an agent.

    Calls raise Refused, RemoteError or Unreachable, with a message for the user.
    """

    def __init__(self, link: Link, hello: Hello, entry: RunEntry | None = None) -> None:
        self.link = link
        self.hello = hello
        self.entry = entry
        """The process id, address and key of a local agent, from its run file; None for a remote agent."""
        self.through = ""
        """Describes an indirect route, as `ssh DESTINATION` or `a relay`. Empty for a direct connection."""
        self.own_id: str | None = self.id
        """Id of the node that tables label as `you`. None if the agent runs on an arbitrarily chosen remote host."""
        self.read_only_reason = ""
        """Explains why mesh-wide changes must not be sent through this client. Empty if they are allowed."""
        self.add_ticket: Callable[[str, object], Awaitable[object]] | None = None
        """Proves the operator's role to other hosts. None if the client has no access to the operator's keys."""

    # A plain client serves one mesh. `MultiMeshClient` overrides the following methods.

    def for_mesh(self, mesh: str | None) -> Client:
        """Returns the already connected client that supplies the node list of `mesh`."""
        return self

    async def in_mesh(self, mesh: str) -> Client:
        """Returns a client that is logged in to a node of `mesh`, or raises.

        Closing `self` also closes the returned client.
        """
        self._check_mesh(mesh)
        return self

    async def closest_to(self, mesh: str) -> Client:
        """Returns a client that is logged in to `mesh` if possible, otherwise a client whose agent can forward
        requests there."""
        return self

    async def mesh_names(self) -> list[str]:
        """Returns the names of the meshes that queries cover, with the default mesh first."""
        return [self.mesh]

    def mesh_clients(self) -> list[Client]:
        """Returns one client per connected mesh, from which to read nodes and events.

        A single-mesh client returns only itself. A multi-mesh client returns its connections to the followed meshes.
        """
        return [self]

    def mesh_errors(self) -> dict[str, QuarterdeckError]:
        """Returns the connection error of each mesh that this client should be connected to, but isn't."""
        return {}

    def retry_meshes(self) -> None:
        """Retries all failed mesh connections immediately."""

    def check_name(self, name: str) -> None:
        """Hook for multi-mesh clients, which raise if `name` is a host of an unreachable mesh.

        Without this check, a command could act on a similarly named host in another mesh.
        """

    async def verify_agent(self, warn: PrintLine) -> AccessSet | None:
        """Raises Refused `unverified` unless the agent is a verified member.

        Call this before sending a secret or access record.

        Returns the mesh's current access set (its signed grants, revocations and admissions), or None if the client has no
        configuration folder, as in the console over ssh. Calls `warn` if no other host could confirm the membership.
        """
        return None

    async def fetch_progressively[R: Listed](
        self, spec: ListSpec[R], query: Query, on_partial: Callable[[Listing[R]], None] | None
    ) -> Listing[R]:
        """Fetches a list like `fetch`.

        While waiting for slow meshes, calls `on_partial` with the rows received so far.
        """
        return await self.fetch(spec, query)

    async def require_supported(
        self, fix: str = "upgrade all hosts of its mesh together with `qd deploy`"
    ) -> None:
        """Closes the connection and raises Refused `old_build` if the agent is too old for this program."""
        if is_too_old(self.hello):
            await self.close()
            raise Refused("old_build", f"{self.name}: runs a version that is too old for this qd; {fix}")

    async def log_in_again(self, keys: Identity, username: str) -> Link:
        """Opens a second connection to the same agent over the same route, logged in with `keys` as `username`."""
        return await dial(
            self.link.addr,
            identity=keys,
            username=username,
            expect_pub=self.link.login.pub,
            timeout_per_step=True,
        )

    @property
    def name(self) -> str:
        return str(self.hello.get("name", ""))

    @property
    def id(self) -> str:
        return str(self.hello.get("id", ""))

    @property
    def node_id(self) -> str:
        """The agent's node id, derived from the connection's host key. Unlike `id`, it can't be forged."""
        node = self.link.login.node
        return "" if node is None else id_text(node)

    @property
    def mesh(self) -> str:
        return str(self.hello.get("mesh", ""))

    @property
    def closed(self) -> bool:
        return self.link.closed

    async def call[Request, Response](
        self,
        method: Method[Request, Response],
        request: Request,
        timeout_s: float = CALL_TIMEOUT_S,
    ) -> Response:
        return await self.link.call(method, await self.with_ticket(method, request), timeout_s)

    async def with_ticket[Request, Response](
        self, method: Declaration[Request, Response], request: Request
    ) -> Request:
        """Adds the operator's ticket (a signed proof of their role) to a request that needs one.

        Signing may wait for the operator to touch a hardware key.
        """
        if self.add_ticket is None:
            return request
        return cast(Request, await self.add_ticket(method.name, request))

    async def ask[Request, Response](self, method: Method[Request, Response], request: Request) -> Response:
        """Calls an RPC method like `call`. Raises Refused `old_build` if the agent lacks the method."""
        with self._reporting_other_version():
            return await self.call(method, request)

    @contextlib.contextmanager
    def _reporting_other_version(self) -> Iterator[None]:
        try:
            yield
        except Refused as error:
            if error.code == "unknown_method":
                raise Refused("old_build", other_version(self.name)) from None
            raise

    async def nodes_response(self, mesh: str | None = None) -> NodesResponse:
        """Returns the node list. Raises Refused `unknown_mesh` if the agent doesn't know `mesh`."""
        parts = await self.parts(NODES, NodesRequest(mesh=mesh))
        return {**parts[-1], "rows": [row for part in parts for row in _rows(part.get("rows"))]}

    async def nodes(self, mesh: str | None = None) -> list[ListedNode]:
        response = await self.nodes_response(mesh)
        return [ListedNode.decode(row) for row in response["rows"]]

    async def node(self, node: str, *, whole_report: bool = False) -> NodePage:
        """Returns all details that the agent has about the node whose id is `node`.

        For a dead node, pass `whole_report` to get all its last processes and log lines. That may need a touch of the key.
        """
        return await self.ask(NODE, NodeRequest(id=node, whole_report=whole_report))

    async def last(self, name: str, mesh: str | None = None, *, whole_report: bool = False) -> NodePage:
        """Returns the last recorded details of a dead node that is no longer in the member list.

        They come from other nodes' copies of the dead node's log. Raises Refused `gone` or `unknown`.
        """
        return await self.ask(LAST, LastRequest(name=name, mesh=mesh, whole_report=whole_report))

    async def events(self, limit: int, node: str | None = None) -> list[Event]:
        """Returns the last `limit` events, oldest first, of the node whose id is `node`, or by default of the
        connected agent."""
        parts = await self.parts(EVENTS, EventsRequest(limit=limit, node=node))
        return [event for part in parts for event in _rows(part.get("events"))]

    async def fetch[R: Listed](self, spec: ListSpec[R], query: Query | None = None) -> Listing[R]:
        """Returns the decoded rows of the list that `spec` declares (such as disks), and which nodes didn't respond.

        Raises Refused `unknown_mesh` if the agent can't query the mesh.
        """
        query = query or Query()
        row_defaults: Row = {}
        if spec.other_meshes is None:  # agents serve this list only for their own mesh
            self._check_mesh(query.mesh)
            row_defaults["mesh"] = self.mesh

        parts = await self._request_list(spec, query)
        valid_parts = [{**part, "rows": _rows(part.get("rows"))} for part in parts]
        listing: Listing = Listing.join(*valid_parts, {"answered_by": self.name})

        rows = listing.rows
        if query.nodes is not None and "node_id" in spec.fields:
            # Agents return some lists, such as the alerts, for the whole mesh.
            rows = [row for row in rows if row.get("node_id") in query.nodes]
        return listing.with_rows(spec.decode(spec.complete({**row_defaults, **row}) for row in rows))

    async def _request_list[R: Listed](self, spec: ListSpec[R], query: Query) -> list[ListResponse]:
        """Requests a list from the agent, and returns the response as chunks that each have the key `rows`."""
        if spec.single_key:  # this list comes in one message, with its rows under a key of its own
            response = await self.ask(spec.method, query)
            rows = _rows(response.pop(spec.single_key, None))
            return [{"rows": rows, **response}]
        timeout_s = CALL_TIMEOUT_S
        if query.path:
            timeout_s = max(timeout_s, spec.timeout_s + 2)
        if query.refresh:
            timeout_s += spec.refresh_s
        return await self.parts(spec.stream_method, query, timeout_s)

    async def full_service_name(self, node: str, name: str) -> str:
        """Expands a short service name to the full name that the service has on `node`.

        Returns `name` unchanged if the lookup fails.
        """
        try:
            response = await self.ask(SERVICE_NAMED, ServiceNamedRequest(node=node, name=name))
        except QuarterdeckError as error:
            logger.debug("node %s: service lookup failed (%s)", node, type(error).__name__)
            return name  # the operation that uses the name will report the error
        return str(response.get("name") or name)

    async def search(
        self,
        text: str,
        since_ms: int | None = None,
        mesh: str | None = None,
        nodes: Sequence[str] | None = None,
    ) -> AsyncGenerator[SearchResponse]:
        """Searches for `text` on all live nodes, or on the nodes whose ids are in `nodes`, and yields results as they
        arrive.

        `agent.rpc.logs.search_hits.newest_hits` selects the rows to keep.
        """
        request: SearchRequest = {"text": text, "since_ms": since_ms, "mesh": mesh}
        if nodes is not None:
            request["nodes"] = list(nodes)
        async with contextlib.aclosing(self._search(request)) as responses:
            async for response in responses:
                yield response

    def _search(self, request: SearchRequest) -> AsyncGenerator[SearchResponse]:
        return self.stream(SEARCH, request)

    async def reach(self, endpoint: str, nodes: Sequence[str]) -> AsyncIterator[ReachRow]:
        """Makes each of `nodes` probe `endpoint`, and yields one row per node as the results arrive."""
        async for part in self.stream(REACH, ReachRequest(endpoint=endpoint, nodes=list(nodes))):
            for row in _rows(part.get("rows")):
                yield row

    async def past(self, from_ms: int, to_ms: int, now_ms: int, mesh: str | None = None) -> PastFrame:
        """Returns the load metrics of all nodes between `from_ms` and `to_ms`.

        All three times are on the agent's clock. The metrics of dead nodes come from copies on other nodes.
        """
        request = PastRequest(from_ms=from_ms, to_ms=to_ms, now_ms=now_ms, mesh=mesh)
        return self._join_past(await self.parts(PAST, request), Unanswered())

    def _join_past(self, frames: Sequence[PastFrame], missing: Unanswered) -> PastFrame:
        """Merges responses with historical load metrics into one. `missing` adds nodes or meshes that didn't respond."""
        rows = [row for frame in frames for row in _rows(frame.get("rows"))]
        all_missing = Unanswered.read(*frames, missing.fields())
        return {"rows": rows, **all_missing.fields(), "answered_by": self.name}

    async def history(self, node: str, from_ms: int, to_ms: int, now_ms: int, steps: int) -> History:
        """Returns the load metrics of one node, alive or dead, as a time series of `steps` points. Times are on the
        caller's clock.

        Raises Refused `not_held` if no node stores the metrics.
        """
        return await self.ask(HISTORY, HistoryQuery(node, from_ms, to_ms, now_ms, steps))

    async def audit(self, mesh: str | None = None, offset: int = 0, with_bytes: bool = False) -> AuditLog:
        """Returns the audit log of the agent's mesh: executed and refused operations, oldest first, starting at row
        `offset`.

        Raises Refused `unknown_mesh` for another mesh.
        """
        self._check_mesh(mesh)
        rows: list[AuditRecord] = []
        while len(rows) < AUDIT_ROWS_MAX:
            page = await self.ask(AUDIT, AuditRequest(offset=offset, bytes=with_bytes))
            rows += _rows(page.get("rows"))
            next_offset = page.get("next")
            if next_offset is None:
                break
            # An offset that doesn't advance would make this loop endless.
            if not isinstance(next_offset, int) or next_offset <= offset:
                raise _invalid_response(f"audit: {self.name}")
            offset = next_offset
        notes = _rows(page.get("notes", []))
        return {"rows": rows, **Unanswered.read(page).fields(), "notes": notes, "answered_by": self.name}

    async def spec_text(self, op_id: str, mesh: str | None = None) -> str:
        """Returns the text of the spec file that the operation `op_id` applied."""
        self._check_mesh(mesh)
        response = await self.ask(SPEC_TEXT, SpecTextRequest(id=op_id))
        content = response.get("content")
        if not isinstance(content, bytes):
            raise _invalid_response(f"spec_text: {self.name}")
        return content.decode("utf-8", "replace")

    async def daemon_log(
        self, node: str, daemon: str, limit: int, follow: bool = False
    ) -> AsyncGenerator[SentLine]:
        """Yields the last `limit` log lines of a daemon, unit or container, oldest first.

        With `follow`, continues with new lines, and raises Unreachable when the node goes away.
        """
        async with contextlib.aclosing(self.log(node, daemon, {"limit": limit, "follow": follow})) as lines:
            async for item in lines:
                yield item

    async def log(self, node: str, daemon: str, query: LogFilter) -> AsyncGenerator[SentLine]:
        """Yields the log lines of a daemon, unit or container that match `query` (see `LogQuery.params`), oldest
        first."""
        async with contextlib.aclosing(self.log_batches(node, daemon, query)) as batches:
            async for batch in batches:
                for line in batch:
                    yield line

    async def log_batches(self, node: str, daemon: str, query: LogFilter) -> AsyncGenerator[list[SentLine]]:
        """Like `log`, but yields the lines that arrive together as one list."""
        if daemon.startswith("guest:"):
            raise Refused("unknown", NO_GUEST_LOG)
        query = {**query, "grouped": True}  # many lines per message
        # A name without a prefix may be a Quarterdeck daemon or a service of the host. The daemon takes precedence.
        may_be_daemon = daemon.partition(":")[0] not in ("unit", "container", "run") and daemon[:1] != "/"
        unknown_daemon: Refused | None = None
        if may_be_daemon:
            try:
                request = DaemonLogRequest(node=node, **query, daemon=daemon)
                async for message in self.stream(DAEMON_LOG, request):
                    yield _lines(message)
                return
            except Refused as error:
                if error.code != "unknown":
                    raise
                logger.debug("node %s: no such daemon; trying the services of the host", node)
                unknown_daemon = error
        try:
            async for message in self.stream(SERVICE_LOG, ServiceLogRequest(node=node, **query, name=daemon)):
                yield _lines(message)
        except Refused as error:
            if unknown_daemon is not None and error.code == "login":
                # This login may read only the logs of daemons, so the first error is the relevant one.
                error = unknown_daemon
            raise await self.with_suggestion(error, daemon, node) from error

    async def tail(self, chain: str, limit: int, follow: bool = False) -> AsyncGenerator[ChainRecord]:
        """Yields the newest `limit` records of a user-defined chain (a replicated append-only log), oldest first.

        With `follow`, continues with new records, and raises Unreachable when the node that stores the chain goes
        away. Raises Refused `not_held` if no node stores the chain.
        """
        try:
            async for item in self.stream(TAIL, TailRequest(chain=chain, limit=limit, follow=follow)):
                yield item
        except Refused as error:
            raise await self.with_suggestion(error, chain) from error

    async def artifact(self, name: str) -> Artifact:
        """Returns the signed operation that uploaded an artifact. Raises Refused `unknown`."""
        try:
            return await self.ask(ARTIFACT, ArtifactRequest(name=name))
        except Refused as error:
            raise await self.with_suggestion(error, name) from error

    async def meshes(self) -> list[MeshInfo]:
        response = await self.ask(MESHES, Empty())
        return [{**row, "hosts": row.get("hosts"), "access": None} for row in _rows(response.get("meshes"))]

    async def resolve(self, text: str) -> ResolvedNode:
        """Looks up a node by name or id.

        Raises Refused `ambiguous` if several nodes match, `gone` if the node has left or was lost, or `unknown`,
        with a suggestion for a similar name, if no node matches.
        """
        try:
            return await self.ask(RESOLVE, ResolveRequest(name=text))
        except Refused as error:
            if error.code != "unknown":
                raise

            hint = suggest_node(text, await self.nodes())
            if not hint:
                raise
            raise Refused(error.code, f"{error.sentence}; {hint}") from error

    async def with_suggestion(self, error: Refused, name: str, node: str | None = None) -> Refused:
        """Returns a "not found" error with "did you mean …?" appended, if a name similar to `name` exists.

        The candidates are the services of `node`, or, without `node`, the chains and artifacts of the mesh.
        """
        if error.code not in ("unknown", "not_held"):
            return error
        try:
            if node is None:
                full_names = [chain.name for chain in (await self.fetch(CHAINS)).rows]
            else:
                services = await self.fetch(SERVICES, Query(nodes=(node,), all=True))
                full_names = [service.name for service in services.rows]
        except QuarterdeckError as list_error:
            logger.debug("no names to suggest (%s)", type(list_error).__name__)
            return error
        short_names = [full_name.removesuffix(".service") for full_name in full_names]
        without_prefix = name.rpartition(":")[2]
        return _add_suggestion(error, without_prefix, short_names + full_names)

    async def checks(self) -> list[DoctorCheck]:
        response = await self.ask(DOCTOR, Empty())
        return _rows(response.get("checks"))

    async def self_test(self) -> SelfTestResult:
        """Makes the agent start a harmless test program, and returns the result.

        Only a client that logged in with the agent's local client key may call this.
        """
        return await self.call(SELF_TEST, Empty(), SELF_TEST_TIMEOUT_S)

    async def challenge(self, target: str) -> Challenge:
        """Requests the challenge, with a nonce, that is needed to sign an operation for the node `target`."""
        response = await self.call(CHALLENGE, TargetRequest(target=target), OP_TIMEOUT_S)
        try:
            # Unlike other responses, this one is validated, because its values get signed.
            return msgspec.convert(response, Challenge)
        except msgspec.ValidationError as error:
            raise _invalid_response(self.name) from error

    async def op(
        self,
        target: str,
        message: bytes,
        signature: str,
        timeout_s: float = OP_TIMEOUT_S,
        *,
        content: bytes | None = None,
    ) -> OpResponse:
        """Sends a signed operation to the node `target`, and returns the response.

        `content` is attached data whose hash is part of the signed message.
        """
        request = OpRequest(target=target, message=message, signature=signature)
        if content is not None:
            request["content"] = content
        return await self.call(OP, request, timeout_s)

    async def follow(self, limit: int = 0, node: str | None = None) -> AsyncGenerator[Event]:
        """Yields the last `limit` events of `node` (by default of the connected agent), then each new event.

        Raises Unreachable when that node goes away.
        """
        async for item in self.stream(FOLLOW, EventsRequest(limit=limit, node=node)):
            yield item

    async def watch(self, mesh: str | None = None, events: int = 200) -> AsyncIterator[WatchFrame]:
        """Yields updates of the node table, at least one per second: first a snapshot, marked `full`, then only
        changes."""
        async for item in self.stream(WATCH, WatchRequest(mesh=mesh, events=events)):
            yield item

    def _check_mesh(self, mesh: str | None) -> None:
        if mesh not in (None, self.mesh):
            problem = f"{self.name} is a node of mesh {self.mesh} and can't answer for {mesh}"
            raise Refused("unknown_mesh", f"{problem}; specify a node of {mesh} with --via")

    async def parts[Request, Response](
        self, method: StreamMethod[Request, Response], request: Request, timeout_s: float | None = None
    ) -> list[Response]:
        """Calls a streaming method, and returns all chunks of its response (at least one).

        Raises Unreachable if the stream doesn't end within `timeout_s`, by default CALL_TIMEOUT_S.
        """
        timeout_s = timeout_s or CALL_TIMEOUT_S
        request = await self.with_ticket(method, request)  # the time for a touch doesn't count
        parts: list[Response] = []
        try:
            async with asyncio.timeout(timeout_s):
                async for part in self.stream(method, request):
                    parts.append(part)
        except TimeoutError as error:
            raise Unreachable(f"no complete response to {method.name} within {timeout_s:g} s") from error
        if not parts:
            raise RemoteError(
                f"the agent sent an empty response to {method.name}; is it running a different version?"
            )
        return parts

    async def stream[Request, Response](
        self, method: StreamMethod[Request, Response], request: Request
    ) -> AsyncGenerator[Response]:
        """Yields the items of a streaming method. Raises LinkClosed if the agent stops responding."""
        items = self.link.stream(method, await self.with_ticket(method, request))
        watchdog = asyncio.create_task(self._close_when_silent())
        try:
            with self._reporting_other_version():
                async with contextlib.aclosing(items):
                    async for item in items:
                        yield item
        finally:
            watchdog.cancel()

    async def _close_when_silent(self) -> None:
        """Closes the connection to a frozen agent, whose kernel would keep it open forever."""
        await wait_until_silent(self.link, STREAM_PROBE_S, CALL_TIMEOUT_S)
        logger.debug("agent %s: closing the connection, because it stopped responding", self.name)
        self.link.close_reason = self.link.close_reason or f"{self.name} stopped responding"
        self.link.abort()

    async def close(self) -> None:
        await self.link.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _lines(message: LogMessage) -> list[SentLine]:
    """Returns the log lines in one stream message, which has either a batch of lines or a single line."""
    if "lines" in message:
        return _rows(message["lines"])
    return [cast("SentLine", message)]


def _add_suggestion(error: Refused, requested: str, names: list[str]) -> Refused:
    lowered = requested.lower()
    in_other_case = (name for name in names if name.lower() == lowered and name != lowered)
    similar = next(in_other_case, None) or suggest(requested, names)
    if similar is None:
        return error
    return Refused(error.code, f"{error.sentence}; did you mean {similar}?")


def _invalid_response(sender: str) -> RemoteError:
    return RemoteError(f"{sender} sent an invalid response; is it running a different version?")


def _rows[T](value: list[T] | None) -> list[T]:
    """Returns the rows of a response. Raises RemoteError unless they are a list of maps."""
    if not isinstance(value, list) or not all(isinstance(row, dict) for row in value):
        raise _invalid_response("the agent")
    return value
