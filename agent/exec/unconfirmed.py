"""Unconfirmed changes of this host: files that `qd copy` replaced and commands of `qd run`, each with a deadline.

At its deadline a change is undone by this agent alone, with or without a network. An agent that was stopped then does it at
its next start. All later unconfirmed changes are undone before it, newest first: each of them may build on it.
"""

from __future__ import annotations

import asyncio
import itertools
import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from agent.chain.journal.effects import record_effect
from agent.context.node_context import NodeContext
from agent.core.api.specs import UnconfirmedChange
from agent.core.ops.exec_args import AccessAddress, Confirm, CopyArgs, RunArgs, Witness
from agent.exec.change_store import Change, ChangeStore
from agent.exec.undo_command import LATER_UNDO_S, is_first, needs_reload, run_undo
from agent.mesh.access.authorization import AuthorizedOp
from agent.mesh.network.greeting import ways_text
from agent.process.event_log import wall_ms
from agent.process.host_text import host_text, stored_path
from agent.process.system.deadline import Clocks, Deadline
from agent.process.system.disk_threads import write_in_order, write_later, writes_done
from agent.process.system.path_calls import call_on_path
from agent.process.tasks import Tasks
from discovery.errors import Refused

CHANGES_MAX = 256
STORE_EVERY_S = 30.0
"""Time between two looks at the clocks while a change waits."""
RETRY_S = 30.0
"""Time before another attempt to put a file back on a disk that refused it."""
REOPEN_TRIES, REOPEN_PAUSE_S = 5, 5.0
"""Tests of the ways to a host after an undo. A network needs some time to come back."""

Report = Callable[[str, str], object]
"""Takes the name and the reason of a change that could not be undone."""


class UnconfirmedChanges:
    """The changes of one node that wait to be confirmed. `end_command` ends a command of `qd run` that still runs at the
    deadline, and waits for its end. `closed_ways` is that of `Witnesses`."""

    def __init__(
        self,
        context: NodeContext,
        folder: Path,
        *,
        variables: Mapping[str, str],
        end_command: Callable[[str], Any],
        closed_ways: Callable[[Witness], Awaitable[list[AccessAddress] | None]],
        report: Report,
    ) -> None:
        self._context = context
        self._variables = variables
        self._end_command = end_command
        self._closed_ways = closed_ways
        self._report = report
        self._store = ChangeStore(folder)
        self._waiting: dict[str, Change] = {}
        """By op id, oldest first."""
        self._numbers = itertools.count(1)
        self._due: set[str] = set()
        """Changes whose time is over."""
        self._undoing: set[str] = set()
        self._undoer: asyncio.Task[None] | None = None
        self._tasks = Tasks("undo")

    def begin(self) -> None:
        """Takes over the changes that an earlier agent stored."""
        for change in self._store.load():
            self._numbers = itertools.count(max(change.number + 1, next(self._numbers)))
            if change.op_id not in self._waiting:
                self._wait(replace(change, deadline=change.deadline.renewed(Clocks.read())))

    async def close(self) -> None:
        await self._tasks.close()
        await writes_done()

    # --- new changes

    def refuse_unconfirmed(self, path: Path) -> None:
        """Refused `unconfirmed` if a change of this file waits. The path has no links in its directories."""
        real = stored_path(str(path))
        for change in self._waiting.values():
            if change.file is not None and change.file.path == real:
                raise Refused(
                    "unconfirmed",
                    f"{host_text(path)}: a copy by {change.by} is awaiting confirmation; run "
                    f"`qd confirm {change.confirm_id}`, or wait {self._left_ms(change) / 1000:.0f} s until it is undone",
                )

    async def add_command(
        self, judged: AuthorizedOp, args: RunArgs, confirm: Confirm, witness: Witness | None = None
    ) -> None:
        """Stores how to undo a command that is about to start. Its time begins now."""
        change = replace(
            self._change_of(judged, confirm), undo=args.undo, ways_in=args.ways_in, witness=witness
        )
        await write_in_order(self._store.save, change)
        self._wait(change)

    def file_keeper(
        self, judged: AuthorizedOp, args: CopyArgs, confirm: Confirm, witness: Witness | None = None
    ) -> Callable[[Path], None]:
        """Returns the function that stores a file, in a thread, right before it is replaced."""
        loop = asyncio.get_running_loop()

        def keep(path: Path) -> None:
            self.refuse_unconfirmed(path)
            change = replace(
                self._change_of(judged, confirm), what=host_text(path), undo=args.then, more=args.more
            )
            change = replace(change, ways_in=args.ways_in, witness=witness)
            change = self._store.keep_file(change, path, args.hash)
            loop.call_soon_threadsafe(self._wait, change)

        return keep

    def drop(self, op_id: str) -> None:
        """Forgets a change that was not made after all."""
        if (change := self._waiting.pop(op_id, None)) is not None:
            self._due.discard(op_id)
            self._undoing.discard(op_id)
            write_later(self._store.place_of(change), partial(self._store.delete, change))

    def _change_of(self, judged: AuthorizedOp, confirm: Confirm) -> Change:
        if len(self._waiting) >= CHANGES_MAX:
            raise Refused("busy", f"{len(self._waiting)} changes are already awaiting confirmation here")
        now = Clocks.read()
        return Change(
            op_id=judged.op.op_id,
            confirm_id=confirm.id,
            op=judged.op.verb,
            what=str(judged.op.args),
            by=judged.operator.comment,
            fingerprint=judged.operator.fingerprint,
            at_ms=now.wall_ms,
            deadline=Deadline.after(confirm.within_ms, now),
            number=next(self._numbers),
        )

    # --- the end of a change

    def rows(self) -> list[UnconfirmedChange]:
        """Returns the changes that wait, as rows of the list `unconfirmed`. Each goes with an earlier one at the latest."""
        lefts_ms = itertools.accumulate(map(self._left_ms, self._waiting.values()), min)
        return [
            {
                "id": change.confirm_id,
                "op": change.op,
                "what": change.what,
                "by": change.by,
                "fingerprint": change.fingerprint,
                "age_ms": max(0, wall_ms() - change.at_ms),
                "left_ms": left_ms,
                "ways_in": msgspec.to_builtins(change.ways_in),
            }
            for change, left_ms in zip(self._waiting.values(), lefts_ms, strict=True)
        ]

    def witnesses(self, ids: Sequence[str]) -> list[Witness]:
        """Returns the nodes that could connect to this host before the changes with these ids."""
        return [each.witness for each in self._waiting.values() if each.confirm_id in ids and each.witness]

    def refuse_failed_then(self, ids: Sequence[str]) -> None:
        """Refused `then_failed` if the command of `--then` failed behind one of these copies. Such a file may first be
        loaded at the next boot, so new connections prove nothing about it."""
        for change in self._waiting.values():
            is_last_file = change.confirm_id in ids and change.file and change.undo and not change.more
            entry = self._context.journal.find_op(change.op_id) if is_last_file else None
            ending = (entry.result if entry else None) or {}
            if ending.get("result") == "refused" or ending.get("status"):
                raise Refused(
                    "then_failed",
                    f"{change.what}: its --then command `{shlex.join(change.undo)}` failed ({ending.get('reason')}); "
                    f"it will be undone, unless you run `qd confirm {change.confirm_id} --force`",
                )

    def confirm(self, ids: Sequence[str], by: str) -> list[str]:
        """Lets all changes with these ids stay, and returns what they are. Refused `unknown` if there is none, and
        `too_late` once one is being undone."""
        found = [change for change in self._waiting.values() if change.confirm_id in ids]
        if any(change.op_id in self._undoing or change in self._to_undo() for change in found):
            raise Refused("too_late", "the deadline has passed: the change is being undone")
        if not found:
            raise Refused(
                "unknown", f"{', '.join(ids)}: no such change is pending here; it may have been undone"
            )
        for change in found:
            self.drop(change.op_id)
            self._context.events.emit("unconfirmed.kept", op_id=change.op_id, by=by, reason=change.what)
        return [change.what for change in found]

    def _left_ms(self, change: Change) -> int:
        return change.deadline.left_ms(Clocks.read())

    def _wait(self, change: Change) -> None:
        self._waiting[change.op_id] = change
        self._tasks.spawn(self._undo_in_time(change.op_id))

    async def _undo_in_time(self, op_id: str) -> None:
        """Waits for the deadline of a change, and undoes it."""
        while (change := self._waiting.get(op_id)) is not None:
            if not (left_ms := self._left_ms(change)):
                self._due.add(op_id)
                if self._undoer is None or self._undoer.done():
                    self._undoer = self._tasks.spawn(self._undo_newest_first())
                return
            await asyncio.sleep(min(STORE_EVERY_S, left_ms / 1000))
            if op_id not in self._waiting:
                return
            change = self._waiting[op_id] = replace(change, deadline=change.deadline.renewed(Clocks.read()))
            write_later(self._store.place_of(change), partial(self._store.save, change))

    def _to_undo(self) -> list[Change]:
        """Returns the oldest change whose time is over and all later ones, without those that are being undone."""
        left = (change for change in self._waiting.values() if change.op_id not in self._undoing)
        return list(itertools.dropwhile(lambda change: change.op_id not in self._due, left))

    async def _undo_newest_first(self) -> None:
        while changes := self._to_undo():
            self._undoing.add(changes[-1].op_id)
            await asyncio.wait([self._tasks.spawn(self._undo(changes[-1]))], timeout=LATER_UNDO_S)

    async def _undo(self, change: Change) -> None:
        await self._end_command(change.op_id)
        undone, outcome = await (self._undo_copy(change) if change.file else self._undo_run(change))
        why = (
            "an earlier change was not confirmed in time"
            if self._left_ms(change)
            else "not confirmed in time"
        )
        reason = f"{why}, {outcome}"
        result = "done" if undone else "failed"
        record_effect(self._context.journal, "undo", change.op_id, change.by, result, reason, change.what)
        if undone:
            about = {"op_id": change.op_id, "by": change.by, "reason": f"{change.what}: {reason}"}
            self._context.events.emit("unconfirmed.undone", **about)
            if change.witness is not None and is_first(change, self._waiting.values()):
                self._tasks.spawn(self._report_lockout(change, change.witness))
        else:
            self._fail(change, reason)
        self.drop(change.op_id)

    async def _undo_copy(self, change: Change) -> tuple[bool, str]:
        is_back = await self._put_back(change)
        outcome = (
            "so the previous state was restored"
            if is_back
            else "but it was changed since, and is left as it is"
        )
        if needs_reload(change, self._waiting.values(), is_back=is_back) and (
            failure := await run_undo(self._store, change, self._variables)
        ):
            return False, f"{outcome}; the command of --then {failure}"
        return is_back, outcome

    async def _put_back(self, change: Change) -> bool:
        """Returns False if the file was changed since, and is left as it is. Tries until the disk takes it."""
        reported = False
        while True:
            try:
                return await call_on_path(
                    change.what, partial(self._store.restore_file, change), limit_s=RETRY_S
                )
            except OSError as error:
                if not reported:
                    self._report(change.what, f"can't be restored: {error.strerror}; retrying")
                    reported = True
            await asyncio.sleep(RETRY_S)

    async def _undo_run(self, change: Change) -> tuple[bool, str]:
        failure = await run_undo(self._store, change, self._variables)
        return not failure, f"but its undo command {failure}" if failure else "so it was undone"

    async def _report_lockout(self, change: Change, witness: Witness) -> None:
        """Reports an undo that ended well and left the host locked, as after a command that reloads nothing."""
        closed = None
        for _ in range(REOPEN_TRIES):
            await asyncio.sleep(REOPEN_PAUSE_S)
            closed = await self._closed_ways(witness)
            if closed == [] or any(each.number > change.number for each in self._waiting.values()):
                return
        if closed:
            ways = ways_text(closed)
            self._fail(
                change, f"not confirmed in time and undone, but {witness.name} still can't connect to {ways}"
            )

    def _fail(self, change: Change, reason: str) -> None:
        about = {"op_id": change.op_id, "by": change.by, "reason": f"{change.what}: {reason}"}
        self._context.events.emit("unconfirmed.failed", **about)
        self._report(change.what, reason)
