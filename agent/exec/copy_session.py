"""Serves one `copy` or `compare` op on its target: receives the files, installs them, and runs `--then`."""

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import msgspec

from agent.exec.copy_plan import CopyPlan, compare, plan_copy
from agent.exec.file_write import FileWrite
from agent.exec.manifest import decode_manifest
from agent.exec.remote_command import last_output
from agent.exec.running_commands import ExecOperation, RunningCommands
from agent.exec.unconfirmed import FILE_TIMEOUT_S, UnconfirmedChanges
from agent.exec.witness import Witnesses
from agent.protocol.api.artifacts import OFFER, BlobRequest
from agent.protocol.api.commands import CopiedFile, ExecItem
from agent.protocol.ops.exec_args import CopyArgs
from agent.system.files.disk_threads import run_on_disk
from agent.system.files.path_calls import PATH_TIMEOUT_S, call_on_path, release_later
from agent.system.processes.machine import machine
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, RemoteError, Unreachable
from discovery.links import Link

logger = logging.getLogger(__name__)


PROGRESS_INTERVAL_S = 0.2
STALL_TIMEOUT_S = 15.0
BATCH_BYTES = 2**20
REPORT_BYTES = 2**16
WRITE_TIMEOUT_S = 60.0
"""Base timeout for each step on the disk. Large copies get more time, because one step flushes all files."""
MIN_WRITE_BYTES_PER_S = 2**20
OUTPUT_BYTES = 4096
"""Number of bytes that the client gets from the end of the output of `--then`."""


@dataclass
class CopySession:
    """Handles one `qd copy` request on the target host.

    `serve` does the work in its own task, and `follow` reports progress for as long as the client is connected.
    """

    link: Link
    commands: RunningCommands
    changes: UnconfirmedChanges
    witnesses: Witnesses
    notes: Path
    """The folder in which each running copy notes where its temporary files are."""
    _args: CopyArgs = field(init=False)
    _timeout_s: float = field(init=False)
    _received: int = 0
    _unsent: deque[CopiedFile] = field(default_factory=deque)
    _needs_client: bool = True
    """False from the first change to the host on."""

    async def follow(self, task: asyncio.Task[ExecItem]) -> AsyncGenerator[ExecItem]:
        """Yields the progress, the files and the result of `task`, which runs `serve`."""
        try:
            yield {"begun": True}
            while not task.done() or self._unsent:
                await asyncio.wait([task], timeout=PROGRESS_INTERVAL_S)
                yield {"done": self._received}
                while self._unsent:
                    yield {"files": self._take_unsent()}
            if task.cancelled():
                raise Unreachable("its agent is stopping")
            yield task.result()
        finally:
            if self._needs_client:
                task.cancel()

    def _take_unsent(self) -> list[CopiedFile]:
        """Removes and returns as many of the unreported files as fill one message."""
        files = []
        size = 0
        while self._unsent and size < REPORT_BYTES:
            files.append(self._unsent.popleft())
            size += len(msgspec.msgpack.encode(files[-1]))
        return files

    async def serve(self, operation: ExecOperation) -> ExecItem:
        args = operation.op.args
        if not isinstance(args, CopyArgs):
            raise Refused("unknown_op", f"{operation.op.verb} does not copy a file")
        if machine().is_simulated:
            raise Refused("unsupported", "a demo host has no file system to copy to; use a deployed host")
        self._args = args
        manifest = b"".join([batch async for batch in self._read(0, args.manifest_size)])
        entries = await run_on_disk(decode_manifest, manifest, args.hash)
        files_s = FILE_TIMEOUT_S * (len(entries) - 1)
        self._timeout_s = PATH_TIMEOUT_S + files_s
        plan = await self._on_disk(partial(plan_copy, args, entries))
        self.changes.require_no_pending_change(place.path for place in plan.places if place.needs_write)

        self._timeout_s = WRITE_TIMEOUT_S + files_s + args.size / MIN_WRITE_BYTES_PER_S
        if operation.op.verb == "compare":
            self._unsent.extend(await self._on_disk(partial(compare, plan)))
            return {"result": "done"}
        files = FileWrite(plan, args.mode, self.notes / operation.op.op_id)
        try:
            async with contextlib.aclosing(self._read(args.manifest_size, args.size)) as batches:
                async for batch in batches:
                    await self._on_disk(partial(files.write, batch))
                    self._received += len(batch)
            await self._on_disk(files.prepare)
            self._needs_client = False
            return await self._install(operation, plan, files)
        finally:
            release_later(files.close)

    async def _read(self, offset: int, length: int) -> AsyncGenerator[bytes]:
        """Downloads a byte range of the copied data from the client, and yields it in one or more batches."""
        batch: list[bytes] = []
        size = 0
        pieces = self.link.stream(OFFER, BlobRequest(hash=self._args.hash, offset=offset, length=length))
        async with contextlib.aclosing(pieces):
            while length > 0:
                try:
                    async with asyncio.timeout(STALL_TIMEOUT_S):
                        piece = await anext(pieces, None)
                except TimeoutError:
                    raise Unreachable(f"qd sent nothing for {STALL_TIMEOUT_S:g} s") from None
                if not isinstance(piece, bytes):
                    raise RemoteError("qd did not send all files")
                batch.append(piece)
                size += len(piece)
                length -= len(piece)
                if size >= BATCH_BYTES:
                    yield b"".join(batch)
                    batch.clear()
                    size = 0
        yield b"".join(batch)

    async def _install(self, operation: ExecOperation, plan: CopyPlan, files: FileWrite) -> ExecItem:
        """Moves the files into place, and runs `--then`.

        With `--then`, `--confirm` or a file that is overwritten in place, a failure restores the old files.
        """
        args = self._args
        op_id = operation.op.op_id
        fingerprints = {place.path: place.entry.fingerprint for place in plan.places if place.needs_write}
        operation.reason = "in place"
        install = partial(files.install, self.changes.folder / op_id)
        if not args.then and args.confirm is None and not any(place.in_place for place in plan.places):
            self.changes.require_no_pending_change(fingerprints)
            try:
                await self._on_disk(install)
            finally:
                self._unsent.extend(files.installed)
            return {"result": "done"}

        witness = await self.witnesses.find() if args.confirm else None
        await self.changes.begin_copy(operation.authorized, plan.root, fingerprints, witness, self._timeout_s)
        try:
            await self._on_disk(install)
            command = await self.commands.start(operation.authorized) if args.then else None
        except Refused as error:
            rollback = await self.changes.finish_copy(op_id, error.sentence)
            raise Refused(error.code, rollback.reason if rollback else error.sentence) from error
        operation.is_recorded_elsewhere = command is not None
        self._unsent.extend(files.installed)

        rollback = await self.changes.finish_copy(op_id)
        result: ExecItem = {"result": "done"}
        if rollback is not None:
            result = {"result": "refused", "code": "then_failed", "reason": rollback.reason}
            result["rolled_back"] = rollback.is_restored
        if command is not None:
            result["status"] = (await command.wait()).status
            with log_and_ignore(logger, "reading the output of --then", OSError):
                output = await run_on_disk(last_output, command.folder, OUTPUT_BYTES)
                result["output"] = output[-OUTPUT_BYTES:].decode(errors="backslashreplace")
        return result

    async def _on_disk[T](self, work: Callable[[], T]) -> T:
        try:
            return await call_on_path(self._args.path, work, timeout_s=self._timeout_s)
        except OSError as error:
            raise Refused("disk", str(error.strerror)) from error
