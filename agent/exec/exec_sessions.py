"""Serves `qd run`, `qd copy` and `qd confirm`, either on this node or by forwarding to the target node.

Like all ops, these are authorized by their signature. The target records the op before starting it, and later its
result, but never its output. A copy is aborted when the client's stream closes. See `running_commands` for the lifetime
of a command.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from agent.context.node_context import NodeContext
from agent.core.api.artifacts import (
    OFFER,
    OFFER_LIST,
    OFFER_METHODS,
    OFFER_SUSPECT,
    BlobRequest,
    ChunkListRequest,
    ChunkListResponse,
    SuspectChunkRequest,
)
from agent.core.api.commands import (
    CONFIRM_CHANGE,
    CONNECT_BACK,
    COPY,
    RUN,
    RUN_RESUME,
    ExecItem,
    RunResumeRequest,
)
from agent.core.api.operations import SignedRequest
from agent.core.api.specs import UnconfirmedChange
from agent.core.ops.exec_args import ConfirmArgs, CopyArgs, RunArgs
from agent.core.rights import MESH, OPERATE, require_role
from agent.exec.running_commands import RunningCommands, node_variables
from agent.exec.witness import Witnesses
from agent.mesh.access.authorization import AuthorizedOp
from agent.mesh.access.processor import OpProcessor
from agent.process.machine import machine
from agent.process.shutdown import Shutdown
from agent.process.system.disk_threads import writes_done
from agent.process.system.path_calls import call_on_path, release_later
from agent.programs.copies.blob_fetch import LinkSource
from agent.rpc.forward import Forwarder
from discovery.error_log import log_error
from discovery.errors import QuarterdeckError, Refused, RemoteError, Unreachable
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Empty, StreamMethod
from discovery.text import os_text

if TYPE_CHECKING:  # loaded for the first request
    from agent.exec.file_write import FileWrite
    from agent.exec.remote_command import RemoteCommand
    from agent.exec.unconfirmed import UnconfirmedChanges

logger = logging.getLogger(__name__)

START_TIMEOUT_S = 20.0
"""Timeout for the target's first response to a forwarded request."""
PROGRESS_INTERVAL_S = 0.2
UNCONFIRMED = "unconfirmed"
"""Name of the folder that stores unconfirmed changes."""
OFFER_TIMEOUT_S = 10.0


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
            reader.methods = {**reader.methods, **self._methods()}
        self._clients[reader].append(client)
        try:
            yield
        finally:
            self._clients[reader].remove(client)
            if not self._clients[reader]:
                del self._clients[reader]

    def _methods(self) -> dict[str, Handler]:
        return {
            **OFFER.serve(self.offer),
            **OFFER_LIST.serve(self.offer_list),
            **OFFER_SUSPECT.serve(self.offer_suspect),
        }

    async def offer(self, link: Link, request: BlobRequest) -> AsyncGenerator[bytes, None]:
        last_error = self._not_offered()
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
        last_error = self._not_offered()
        for client in tuple(self._clients.get(link, ())):
            try:
                return await client.call(OFFER_LIST, request, OFFER_TIMEOUT_S)
            except QuarterdeckError as error:
                last_error = error
        raise last_error

    async def offer_suspect(self, link: Link, request: SuspectChunkRequest) -> Empty:
        return {}

    def _not_offered(self) -> QuarterdeckError:
        return Refused("unknown", "this node has no such file to send")


class ExecOperation:
    """A `run`, `copy` or `confirm` request in progress.

    Its handler sets `reason` and `code` to describe the outcome, and both are recorded when the request ends.
    """

    def __init__(self, authorized: AuthorizedOp) -> None:
        self.authorized = authorized
        self.op = authorized.op
        self.reason: str | None = None
        self.code: str | None = None
        self.is_recorded_elsewhere = False
        """True if the op outlives this request, so that `RunningCommands` records the result."""


class ExecSessions:
    """Handles one node's RPC requests to run commands, copy files and confirm changes."""

    def __init__(
        self,
        context: NodeContext,
        forwarder: Forwarder,
        processor: OpProcessor,
        shutdown: Shutdown,
        witnesses: Witnesses,
        report_failure: Callable[[str, str], object] = lambda what, reason: None,
    ) -> None:
        self._context = context
        self._forwarder = forwarder
        self._processor = processor
        self._witnesses = witnesses
        self._file_proxy = FileProxy()
        self._commands = RunningCommands(context, processor, shutdown)
        self._report_failure = report_failure
        self._unconfirmed: UnconfirmedChanges | None = None
        """Created on first use, because most hosts never have an unconfirmed change."""
        self._target_links: Counter[Link] = Counter()
        """The number of command streams that this node relays over each link to a target node."""
        self._is_closing = False

    def begin(self) -> None:
        """Adopts the commands that the previous agent process started."""
        self._commands.adopt()

    def resume_unconfirmed_changes(self) -> None:
        """Loads the unconfirmed changes that the previous agent process stored, and resumes their timers."""
        if (self._context.folder.path / UNCONFIRMED).exists():
            self.changes.begin()

    @property
    def changes(self) -> UnconfirmedChanges:
        """This host's changes that are undone unless an operator confirms them."""
        if self._unconfirmed is None:
            from agent.exec.unconfirmed import UnconfirmedChanges

            context = self._context
            self._unconfirmed = UnconfirmedChanges(
                context,
                context.folder.path / UNCONFIRMED,
                variables=node_variables(context),
                end_command=self._commands.end,
                closed_addresses=self._witnesses.closed_addresses,
                report=self._report_failure,
            )
        return self._unconfirmed

    def unconfirmed_rows(self) -> list[UnconfirmedChange]:
        """Returns the changes of this host that wait to be confirmed, see `UnconfirmedChanges.rows`."""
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
        if self._unconfirmed is not None:
            await self._unconfirmed.close()
        await self._commands.close()

    async def run(self, link: Link, request: SignedRequest) -> AsyncGenerator[ExecItem, None]:
        """Runs a signed command, and streams its output. Raises Refused like any other op.

        The first item has `begun` and `token`. Output items have `out` or `err`, and `at`; empty items are keepalives.
        The last item has `result` (`done`, `timed_out` or `unreachable`), `status` and `took_ms`.
        """
        target = await self._forwarder.resolve_target(link, request["target"])
        if target is not None:
            target_link = await self._forwarder.link_to(target)
            with self._track_reader(target_link):
                async for item in self._forward(target, RUN, request, target_link):
                    yield item
            return
        async with self._recorded_operation(link, request) as operation:
            command = await self._start_command(operation)
            operation.is_recorded_elsewhere = True
        try:
            yield {"begun": True, "token": command.record.token}
            async with contextlib.aclosing(self._follow(command, 0)) as items:
                async for item in items:
                    yield item
        finally:
            self._commands.handle_disconnect(command, link)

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
        from agent.exec.remote_command import is_installed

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

    async def confirm(self, link: Link, request: SignedRequest) -> AsyncGenerator[ExecItem, None]:
        """Confirms changes, so that they aren't undone.

        Yields an item with `begun`, then one with `result` and the `confirmed` paths or command lines. Raises Refused
        with the code `unknown`, `too_late`, `then_failed` or `locked_out`.
        """
        target = await self._forwarder.resolve_target(link, request["target"])
        if target is not None:
            async for item in self._forward(target, CONFIRM_CHANGE, request):
                yield item
            return
        async with self._recorded_operation(link, request) as operation:
            if not isinstance(operation.op.args, ConfirmArgs):
                raise Refused("unknown_op", f"{operation.op.verb} confirms nothing")
            yield {"begun": True}
            if not operation.op.args.force:
                self.changes.require_then_succeeded(operation.op.args.ids)
                await self._witnesses.require_no_lockout(self.changes.witnesses(operation.op.args.ids))
            confirmed = self.changes.confirm(operation.op.args.ids, operation.authorized.operator.comment)
            await writes_done()  # until then a new agent would undo the changes
            operation.reason = ", ".join(confirmed)
            yield {"result": "done", "confirmed": confirmed}

    async def resume(self, link: Link, request: RunResumeRequest) -> AsyncGenerator[ExecItem, None]:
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
        try:
            yield {"begun": True}
            async with contextlib.aclosing(self._follow(command, position)) as items:
                async for item in items:
                    yield item
        finally:
            self._commands.handle_disconnect(command, link)

    async def _follow(self, command: RemoteCommand, position: int) -> AsyncGenerator[ExecItem, None]:
        """Yields a command's stdout and stderr chunks from `position` on, and finally its exit result."""
        async with contextlib.aclosing(command.output(position)) as output:
            async for piece in output:
                if not piece.kind:
                    yield {}  # keepalive
                elif piece.kind == "out":
                    yield {"out": piece.data, "at": piece.position}
                else:
                    yield {"err": piece.data, "at": piece.position}
        yield await self._commands.result(command)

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

    async def copy(self, link: Link, request: SignedRequest) -> AsyncGenerator[ExecItem, None]:
        """Handles `qd copy`: fetches a file from the client and writes it, or forwards the request to the target.

        The client serves the file in the same way as for `artifact_put`. The response stream has a `begun` item,
        progress items with the byte count in `done`, and finally the file's details with `result` and `took_ms`.

        If the operator passed a follow-up command with `--then`, the details have no `result`. They are followed by
        that command's output and result, as for `qd run`.
        """
        target = await self._forwarder.resolve_target(link, request["target"])
        if target is not None:
            target_link = await self._forwarder.link_to(target)
            with self._file_proxy.forwarding(target_link, link):
                async for item in self._forward(target, COPY, request, target_link):
                    yield item
            return
        async with self._recorded_operation(link, request) as operation:
            started_at = time.monotonic()
            args = operation.op.args
            if not isinstance(args, CopyArgs):
                raise Refused("unknown_op", f"{operation.op.verb} does not copy a file")
            target_file = await _open_target(args, await self._backup_callback(operation, args))
            try:
                if self._unconfirmed is not None:
                    self._unconfirmed.require_no_pending_change(target_file.real_path)
                yield {"begun": True}
                async with contextlib.aclosing(_receive_file(target_file, link)) as progress:
                    async for done in progress:
                        yield {"done": done}
            except BaseException:
                # If the file wasn't replaced, there is nothing to undo.
                if args.confirm is not None and not target_file.replaced:
                    self.changes.drop(operation.op.op_id)
                raise
            finally:
                release_later(target_file.close)
            operation.reason = "in place"
            file_info: ExecItem = {
                "path": str(target_file.requested_path),
                "created": target_file.created,
                "open_to_all": target_file.open_to_all,
                "link_to": target_file.link_to and os_text(target_file.link_to),
                "link_kept": target_file.link_kept,
            }
            # The `--then` command runs only after the last of several files.
            if not args.then or args.more:
                yield file_info | {
                    "result": "done",
                    "took_ms": round((time.monotonic() - started_at) * 1000, 1),
                }
                return
            try:
                command = await self._commands.start(operation.authorized)
            except Refused:
                yield file_info
                raise
            operation.is_recorded_elsewhere = True
        yield file_info
        async with contextlib.aclosing(self._follow(command, 0)) as items:
            async for item in items:
                yield item

    async def _backup_callback(self, operation: ExecOperation, args: CopyArgs) -> Callable[[Path], None]:
        """Returns a callback that backs up the file to be replaced, or a no-op if the copy needs no confirmation."""
        if args.confirm is None:
            return lambda path: None
        return self.changes.backup_callback(
            operation.authorized, args, args.confirm, await self._witnesses.find()
        )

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
        self,
        target: Member,
        method: StreamMethod[SignedRequest, ExecItem],
        request: SignedRequest,
        link: Link | None = None,
    ) -> AsyncIterator[ExecItem]:
        """Forwards a request to the target node and yields the responses.

        A refused request is normally written to the audit log by the target. A target that is too old to have the RPC
        method can't do that, so this node logs the refusal instead.
        """
        name = target.record.name
        target_id = id_text(target.id)
        message = request["message"]
        signature = request["signature"]
        target_link = await self._forwarder.link_to(target) if link is None else link
        items = target_link.stream(
            method, SignedRequest(target=target_id, message=message, signature=signature)
        )
        try:
            async with contextlib.aclosing(items):
                async with asyncio.timeout(START_TIMEOUT_S):
                    item = await anext(items)
                yield item
                async for item in items:
                    yield item
        except TimeoutError as error:
            raise Unreachable(
                f"{name}: did not start within {START_TIMEOUT_S:g} s", maybe_arrived=True
            ) from error


async def _open_target(args: CopyArgs, before_replace: Callable[[Path], None]) -> FileWrite:
    """Prepares the target file in a thread, because a disk may hang."""
    from agent.exec.file_write import FileWrite

    if machine().is_simulated:
        raise Refused("unsupported", "a demo host has no file system to copy to; use a deployed host")
    try:
        return await call_on_path(
            args.path,
            lambda: FileWrite(args, before_replace),
            discard=lambda target: release_later(target.close),
        )
    except OSError as error:
        raise Refused("disk", str(error.strerror)) from error


async def _receive_file(target_file: FileWrite, link: Link) -> AsyncGenerator[int, None]:
    """Receives the file over the client's link and yields the number of received bytes from time to time."""
    done = 0

    def progress(size: int) -> None:
        nonlocal done
        done = size

    async def client_link() -> Link:
        return link

    task = asyncio.get_running_loop().create_task(
        target_file.receive(LinkSource("the file", client_link, OFFER_METHODS), progress)
    )
    try:
        while not task.done():
            await asyncio.wait([task], timeout=PROGRESS_INTERVAL_S)
            yield done
    except BaseException:
        # The client is gone, so an error of the transfer would otherwise be lost.
        task.cancel()
        (result,) = await asyncio.gather(task, return_exceptions=True)
        if isinstance(result, Exception):
            log_error(logger, "receiving a file", result)
        raise
    await task
