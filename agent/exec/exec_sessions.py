"""Serves `qd run`, `qd copy` and `qd confirm`, either on this node or by forwarding to the target node.

Like all ops, these are authorized by their signature. The target records the op before starting it, and later its
result, but never its output. A copy is aborted if the client's stream closes before all files have arrived. See
`running_commands` for the lifetime of a command.
"""

import asyncio
import contextlib
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping

from agent.context.node_context import NodeContext
from agent.exec.running_commands import ExecOperation, RunningCommands, node_variables
from agent.exec.witness import Witnesses
from agent.host.services.host_services import HostServices
from agent.mesh.access.processor import OpProcessor
from agent.protocol.api.artifacts import (
    OFFER,
    OFFER_LIST,
    OFFER_SUSPECT,
    BlobRequest,
    ChunkListRequest,
    ChunkListResponse,
    SuspectChunkRequest,
)
from agent.protocol.api.commands import (
    CONFIRM_CHANGE,
    CONNECT_BACK,
    COPY,
    RUN,
    RUN_RESUME,
    ExecItem,
    RunResumeRequest,
)
from agent.protocol.api.operations import SignedRequest
from agent.protocol.api.specs import UnconfirmedChange
from agent.protocol.ops.exec_args import ConfirmArgs, RunArgs
from agent.protocol.rights import MESH, OPERATE, require_role
from agent.rpc.routing.forward import Forwarder
from agent.system.files.disk_threads import writes_done
from agent.system.runtime.shutdown import Shutdown
from agent.system.runtime.tasks import Tasks
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Empty, StreamMethod
lazy from agent.exec.copy_session import CopySession
lazy from agent.exec.file_write import delete_leftovers
lazy from agent.exec.remote_command import RemoteCommand, is_installed
lazy from agent.exec.service_watch import ServiceWatch
lazy from agent.exec.unconfirmed import UnconfirmedChanges

logger = logging.getLogger(__name__)

START_TIMEOUT_S = 20.0
"""Timeout for the target's first response to a forwarded request."""
UNCONFIRMED = "unconfirmed"
"""Name of the folder that stores unconfirmed changes."""
COPYING = "copying"
"""Name of the folder that notes where the running copies have temporary files."""
OFFER_TIMEOUT_S = 10.0
NOT_OFFERED = "this node has no such file to send"


class FileProxy:
    """Relays a target node's requests for a file, identified by its hash, to the client that offers the file."""

    def __init__(self) -> None:
        self._clients: defaultdict[Link, list[Link]] = defaultdict(list)

    @contextlib.contextmanager
    def forwarding(self, reader: Link, client: Link) -> Iterator[None]:
        """Relays a target node's file download requests to the uploading client, during the `with` block.

        `reader` is the connection to the target node, and `client` the connection to the client.
        """
        if OFFER.name not in reader.methods:
            reader.methods = {
                **reader.methods,
                **OFFER.serve(self.offer),
                **OFFER_LIST.serve(self.offer_list),
                **OFFER_SUSPECT.serve(self.offer_suspect),
            }
        self._clients[reader].append(client)
        try:
            yield
        finally:
            self._clients[reader].remove(client)
            if not self._clients[reader]:
                del self._clients[reader]

    async def offer(self, link: Link, request: BlobRequest) -> AsyncGenerator[bytes]:
        last_error: QuarterdeckError = Refused("unknown", NOT_OFFERED)
        for client in tuple(self._clients.get(link, ())):
            has_sent_data = False
            items = client.stream(OFFER, request)
            try:
                async with contextlib.aclosing(items):
                    async for piece in items:
                        has_sent_data = True
                        yield piece
                return
            except QuarterdeckError as error:
                # Trying the next client after a partial transfer would repeat data.
                if has_sent_data:
                    raise
                last_error = error
        raise last_error

    async def offer_list(self, link: Link, request: ChunkListRequest) -> ChunkListResponse:
        last_error: QuarterdeckError = Refused("unknown", NOT_OFFERED)
        for client in tuple(self._clients.get(link, ())):
            try:
                return await client.call(OFFER_LIST, request, OFFER_TIMEOUT_S)
            except QuarterdeckError as error:
                last_error = error
        raise last_error

    async def offer_suspect(self, link: Link, request: SuspectChunkRequest) -> Empty:
        return {}


class ExecSessions:
    """Handles one node's RPC requests to run commands, copy files and confirm changes."""

    def __init__(
        self,
        context: NodeContext,
        forwarder: Forwarder,
        processor: OpProcessor,
        shutdown: Shutdown,
        witnesses: Witnesses,
        services: HostServices,
        report_failure: Callable[[str, str], object] = lambda what, reason: None,
    ) -> None:
        self._context = context
        self._forwarder = forwarder
        self._processor = processor
        self._witnesses = witnesses
        self._services = services
        self._file_proxy = FileProxy()
        self._copies = Tasks("commands", expected=(QuarterdeckError,))
        self._commands = RunningCommands(context, processor, shutdown)
        self._report_failure = report_failure
        self._unconfirmed: UnconfirmedChanges | None = None
        """Created on first use, because most hosts never have an unconfirmed change."""
        self._target_links: Counter[Link] = Counter()
        """The number of command streams that this node relays over each link to a target node."""
        self._is_closing = False

    def begin(self) -> None:
        """Adopts the commands that the previous agent process started, and cleans up after its copies."""
        self._commands.adopt()
        for note in (self._context.folder.path / COPYING).glob("*"):
            self._copies.spawn(delete_leftovers(note))

    def resume_unconfirmed_changes(self) -> None:
        """Loads the unconfirmed changes that the previous agent process stored, and resumes their timers."""
        if (self._context.folder.path / UNCONFIRMED).exists():
            self.changes.begin()

    @property
    def changes(self) -> UnconfirmedChanges:
        """This host's changes that are undone unless an operator confirms them."""
        if self._unconfirmed is None:
            context = self._context
            self._unconfirmed = UnconfirmedChanges(
                context,
                context.folder.path / UNCONFIRMED,
                variables=node_variables(context),
                commands=self._commands,
                services=ServiceWatch(self._services),
                closed_addresses=self._witnesses.closed_addresses,
                report=self._report_failure,
            )
        return self._unconfirmed

    def unconfirmed_rows(self) -> list[UnconfirmedChange]:
        return [] if self._unconfirmed is None else self._unconfirmed.rows()

    def methods(self) -> Mapping[str, Handler]:
        return {
            **RUN.serve(self.run),
            **RUN_RESUME.serve(self.resume),
            **COPY.serve(self.copy),
            **CONFIRM_CHANGE.serve(self.confirm),
            **CONNECT_BACK.serve(self._witnesses.connect_back),
        }

    async def close(self) -> None:
        """Shuts down, leaving all commands running.

        Links to target nodes must close before those to clients: a target terminates a command when its client
        disconnects, but not when a relaying node stops.
        """
        self._is_closing = True
        await asyncio.gather(*(link.close() for link in self._target_links))
        await self._copies.close()
        if self._unconfirmed is not None:
            await self._unconfirmed.close()
        await self._commands.close()

    async def run(self, link: Link, request: SignedRequest) -> AsyncGenerator[ExecItem]:
        """Runs a signed command, and streams its output. Raises Refused like any other op.

        The first item has `begun` and `token`. Output items have `out` or `err`, and `at`; empty items are keepalives.
        The last item has `result` (`done`, `timed_out` or `unreachable`), `status` and `took_ms`.
        """
        target = await self._forwarder.resolve_target(link, request["target"])
        if target is not None:
            target_link = await self._forwarder.link_to(target)
            with self._track_reader(target_link):
                async for item in _forward(target, target_link, RUN, request):
                    yield item
            return
        async with self._recorded_operation(link, request) as operation:
            command = await self._start_command(operation)
            operation.is_recorded_elsewhere = True
        begun: ExecItem = {"begun": True, "token": command.record.token}
        async with contextlib.aclosing(self._follow(link, command, begun, position=0)) as items:
            async for item in items:
                yield item

    async def _start_command(self, operation: ExecOperation) -> RemoteCommand:
        """Starts a command. If it needs confirmation, stores its undo command first."""
        args = operation.op.args
        if not isinstance(args, RunArgs):
            raise Refused("unknown_op", f"{operation.op.verb} does not run a program")
        confirm = args.confirm
        if confirm is None:
            return await self._commands.start(operation.authorized)
        if not args.undo:
            raise Refused("malformed", "run: confirm needs a command that undoes it")

        if not await is_installed(args.undo[0]):
            raise Refused(
                "no_program",
                f"--undo {args.undo[0]}: no such program, so nothing was run; if CMD installs it, write \"sh -c '…'\"",
            )
        await self.changes.add_command(operation.authorized, args, confirm, await self._witnesses.find())
        try:
            return await self._commands.start(operation.authorized)
        except Refused:
            self.changes.drop(operation.op.op_id)
            raise

    async def confirm(self, link: Link, request: SignedRequest) -> AsyncGenerator[ExecItem]:
        """Confirms changes, so that they aren't undone.

        Yields an item with `begun`, then one with `result` and the `confirmed` paths or command lines. Raises Refused
        with the code `unknown`, `too_late` or `locked_out`.
        """
        target = await self._forwarder.resolve_target(link, request["target"])
        if target is not None:
            target_link = await self._forwarder.link_to(target)
            async for item in _forward(target, target_link, CONFIRM_CHANGE, request):
                yield item
            return
        async with self._recorded_operation(link, request) as operation:
            if not isinstance(operation.op.args, ConfirmArgs):
                raise Refused("unknown_op", f"{operation.op.verb} confirms nothing")
            yield {"begun": True}
            if not operation.op.args.force:
                await self._witnesses.require_no_lockout(self.changes.witnesses(operation.op.args.ids))
            confirmed = self.changes.confirm(operation.op.args.ids, operation.authorized.operator.comment)
            await writes_done()  # until then a new agent would undo the changes
            operation.reason = ", ".join(confirmed)
            yield {"result": "done", "confirmed": confirmed}

    async def resume(self, link: Link, request: RunResumeRequest) -> AsyncGenerator[ExecItem]:
        """Resumes streaming a `qd run` command's output from `request["at"]`, for a client that has reconnected.

        Raises Refused with the code `no_command` if the command's output is no longer retained.
        """
        target = await self._forwarder.resolve_target(link, request["target"])
        if target is not None:
            target_link = await self._forwarder.link_to(target)
            with self._track_reader(target_link):
                items = target_link.stream(RUN_RESUME, request)
                async with contextlib.aclosing(items):
                    async for item in items:
                        yield item
            return
        position = request["at"]
        if position < 0:
            raise Refused("malformed", "at: not a position in the output")
        command = self._commands.find(request["op_id"], request["token"])
        async with contextlib.aclosing(self._follow(link, command, {"begun": True}, position)) as items:
            async for item in items:
                yield item

    async def _follow(
        self, client: Link, command: RemoteCommand, first_item: ExecItem, position: int
    ) -> AsyncGenerator[ExecItem]:
        """Yields `first_item`, the command's stdout and stderr from `position` on, and finally its exit result."""
        try:
            yield first_item
            async with contextlib.aclosing(command.output(position)) as output:
                async for piece in output:
                    if not piece.kind:
                        yield {}  # keepalive
                    elif piece.kind == "out":
                        yield {"out": piece.data, "at": piece.position}
                    else:
                        yield {"err": piece.data, "at": piece.position}
            yield await self._commands.result(command)
        finally:
            self._commands.handle_disconnect(command, client)

    @contextlib.contextmanager
    def _track_reader(self, link: Link) -> Iterator[None]:
        """Registers a connection over which a command's output is relayed, so that a shutdown closes it first.

        The order matters: the target node terminates the command if the client disconnects while this connection is
        still open. For the same reason, raises Unreachable once the shutdown has begun.
        """
        if self._is_closing:
            logger.debug("not relaying a command: the agent is stopping")
            raise Unreachable("the relaying agent is stopping")
        self._target_links[link] += 1
        try:
            yield
        finally:
            self._target_links[link] -= 1
            if not self._target_links[link]:
                del self._target_links[link]

    async def copy(self, link: Link, request: SignedRequest) -> AsyncGenerator[ExecItem]:
        """Writes or compares the files that the client offers, or forwards the request to the target.

        The response has a `begun` item, progress items with the byte count in `done`, items with the `files`, and
        finally the result.
        """
        target = await self._forwarder.resolve_target(link, request["target"])
        if target is not None:
            target_link = await self._forwarder.link_to(target)
            with self._file_proxy.forwarding(target_link, link):
                async for item in _forward(target, target_link, COPY, request):
                    yield item
            return
        recording = contextlib.AsyncExitStack()
        operation = await recording.enter_async_context(self._recorded_operation(link, request))

        notes = self._context.folder.path / COPYING
        session = CopySession(link, self._commands, self.changes, self._witnesses, notes)

        async def serve() -> ExecItem:
            async with recording:
                return await session.serve(operation)

        # The copy has a task of its own, because its `--then` command and its rollback must outlive the client.
        async with contextlib.aclosing(session.follow(self._copies.spawn(serve()))) as items:
            async for item in items:
                yield item

    @contextlib.asynccontextmanager
    async def _recorded_operation(self, link: Link, request: SignedRequest) -> AsyncIterator[ExecOperation]:
        """Authorizes and records an op. Records its result when the context exits, even after an error."""
        message = request["message"]
        signature = request["signature"]
        if link.login.kind == MESH:
            try:
                require_role(link.login, OPERATE)
            except Refused as error:
                self._processor.record_refused_op(error, message, signature)
                raise
        authorized = await self._processor.begin_attended(message, signature, link.login, link.addr[0])
        operation = ExecOperation(authorized)
        result = "done"
        try:
            yield operation
        except Refused as error:
            result = "refused"
            operation.reason = error.sentence
            operation.code = error.code
            raise
        except RemoteError as error:
            result = "refused"
            operation.reason = str(error)
            operation.code = "failed"
            raise
        except BaseException:
            result = "unknown"
            operation.reason = "stopped: the client disconnected"
            operation.code = "interrupted"
            raise
        finally:
            if not operation.is_recorded_elsewhere:
                self._processor.finish_attended(
                    authorized, link.login, result, operation.reason, operation.code
                )


async def _forward(
    target: Member, link: Link, method: StreamMethod[SignedRequest, ExecItem], request: SignedRequest
) -> AsyncIterator[ExecItem]:
    """Forwards a request over the link to its target node, and yields the responses."""
    forwarded = SignedRequest(
        target=id_text(target.id), message=request["message"], signature=request["signature"]
    )
    try:
        async with contextlib.aclosing(link.stream(method, forwarded)) as items:
            async with asyncio.timeout(START_TIMEOUT_S):
                item = await anext(items)
            yield item
            async for item in items:
                yield item
    except TimeoutError as error:
        reason = f"{target.record.name}: did not start within {START_TIMEOUT_S:g} s"
        raise Unreachable(reason, maybe_arrived=True) from error
