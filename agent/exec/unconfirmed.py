"""Undoes changes made by `qd copy` and `qd run` that aren't confirmed before their deadline.

The agent undoes a change by itself, even without a network. If it isn't running at the deadline, it does so at its next
start. Later unconfirmed changes are undone first, newest first, because they may depend on the expired change.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import shlex
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from agent.chain.journal.effects import record_effect
from agent.context.node_context import NodeContext
from agent.core.api.specs import UnconfirmedChange
from agent.core.ops.exec_args import AccessAddress, Confirm, CopyArgs, RunArgs, Witness
from agent.core.restrictions import VERB_EFFECTS, refusal_reason
from agent.exec.change_store import Change, ChangeStore
from agent.exec.undo_command import UNDO_WAIT_S, is_first_of_command, needs_reload, run_undo
from agent.mesh.access.authorization import AuthorizedOp
from agent.mesh.network.banner_check import endpoints_text
from agent.process.event_log import wall_ms
from agent.process.system.deadline import Clocks, Deadline
from agent.process.system.disk_threads import write_in_order, write_later, writes_done
from agent.process.system.path_calls import call_on_path
from agent.process.system.stored_paths import encode_path
from agent.process.tasks import Tasks
from discovery.errors import Refused
from discovery.text import os_text

logger = logging.getLogger(__name__)


CHANGES_MAX = 256
STORE_EVERY_S = 30.0
"""Interval at which a pending change's deadline is checked and stored again."""
RETRY_S = 30.0
"""Timeout for restoring a file, and the delay before the next attempt."""
REOPEN_TRIES = 5
REOPEN_PAUSE_S = 5.0
"""Delay before each connection test after an undo, because the network needs time to recover."""

FailureCallback = Callable[[str, str], object]
"""Callback for a failed undo. Takes the change's path or command line, and the reason."""


class UnconfirmedChanges:
    """Tracks the changes of `qd copy` and `qd run` that need confirmation, and undoes them at their deadlines.

    `end_command` terminates a command that is still running at its deadline, and waits for the exit. `closed_addresses`
    returns the addresses of this host that another node can no longer connect to.
    """

    def __init__(
        self,
        context: NodeContext,
        folder: Path,
        *,
        variables: Mapping[str, str],
        end_command: Callable[[str], Awaitable[object]],
        closed_addresses: Callable[[Witness], Awaitable[list[AccessAddress] | None]],
        report: FailureCallback,
    ) -> None:
        self._context = context
        self._variables = variables
        self._end_command = end_command
        self._closed_addresses = closed_addresses
        self._report = report
        self._store = ChangeStore(folder)
        self._pending: dict[str, Change] = {}
        """The unconfirmed changes by op id, oldest first."""
        self._numbers = itertools.count(1)
        self._expired: set[str] = set()
        """Op ids of the changes whose deadline has passed."""
        self._undoing: set[str] = set()
        self._undo_task: asyncio.Task[None] | None = None
        self._tasks = Tasks("undo")

    def begin(self) -> None:
        """Loads the changes that the previous agent process stored, and resumes their timers."""
        for change in self._store.load():
            self._numbers = itertools.count(max(change.number + 1, next(self._numbers)))
            if change.op_id not in self._pending:
                self._track(replace(change, deadline=change.deadline.renewed(Clocks.read())))

    async def close(self) -> None:
        await self._tasks.close()
        await writes_done()

    # --- new changes

    def require_no_pending_change(self, path: Path) -> None:
        """Raises Refused with the code `unconfirmed` if the file has a pending change.

        Symlinks in the directories of `path` must already be resolved.
        """
        encoded_path = encode_path(str(path))
        for change in self._pending.values():
            if change.file is not None and change.file.path == encoded_path:
                raise Refused(
                    "unconfirmed",
                    f"{os_text(path)}: a copy by {change.by} is awaiting confirmation; run "
                    f"`qd confirm {change.confirm_id}`, or wait {self._left_ms(change) / 1000:.0f} s until it is undone",
                )

    async def add_command(
        self, authorized: AuthorizedOp, args: RunArgs, confirm: Confirm, witness: Witness | None = None
    ) -> None:
        """Stores the undo command of a command that is about to start, and starts the confirmation timer."""
        change = replace(
            self._new_change(authorized, confirm), undo=args.undo, ways_in=args.ways_in, witness=witness
        )
        await write_in_order(self._store.save, change)
        self._track(change)

    def backup_callback(
        self, authorized: AuthorizedOp, args: CopyArgs, confirm: Confirm, witness: Witness | None = None
    ) -> Callable[[Path], None]:
        """Returns a callback that backs up a file and registers the change.

        Call it in a worker thread, just before replacing the file.
        """
        loop = asyncio.get_running_loop()

        def back_up(path: Path) -> None:
            self.require_no_pending_change(path)
            change = replace(
                self._new_change(authorized, confirm), what=os_text(path), undo=args.then, more=args.more
            )
            change = replace(change, ways_in=args.ways_in, witness=witness)
            change = self._store.back_up_file(change, path, args.hash)
            loop.call_soon_threadsafe(self._track, change)

        return back_up

    def drop(self, op_id: str) -> None:
        """Removes a change and its backup without undoing it."""
        change = self._pending.pop(op_id, None)
        if change is not None:
            self._expired.discard(op_id)
            self._undoing.discard(op_id)
            write_later(self._store.folder_of(change), partial(self._store.delete, change))

    def _new_change(self, authorized: AuthorizedOp, confirm: Confirm) -> Change:
        if len(self._pending) >= CHANGES_MAX:
            raise Refused("busy", f"{len(self._pending)} changes are already awaiting confirmation here")
        now = Clocks.read()
        return Change(
            op_id=authorized.op.op_id,
            confirm_id=confirm.id,
            op=authorized.op.verb,
            what=str(authorized.op.args),
            by=authorized.operator.comment,
            fingerprint=authorized.operator.fingerprint,
            at_ms=now.wall_ms,
            deadline=Deadline.after(confirm.within_ms, now),
            number=next(self._numbers),
        )

    # --- confirming and undoing

    def rows(self) -> list[UnconfirmedChange]:
        """Returns the pending changes as rows of the list `unconfirmed`."""
        # An expiring change also undoes all later ones, so the remaining time is a running minimum.
        remaining_ms = itertools.accumulate(map(self._left_ms, self._pending.values()), min)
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
            for change, left_ms in zip(self._pending.values(), remaining_ms, strict=True)
        ]

    def witnesses(self, ids: Sequence[str]) -> list[Witness]:
        """Returns the nodes that could connect to this host before the changes with these ids."""
        return [each.witness for each in self._pending.values() if each.confirm_id in ids and each.witness]

    def require_then_succeeded(self, ids: Sequence[str]) -> None:
        """Refuses to confirm a `qd copy` whose follow-up command (`--then`, such as a reload) has failed.

        The new file may then not be in effect yet. So although the host is reachable now, the file could lock operators
        out at the next boot. Raises Refused with the code `then_failed`.
        """
        for change in self._pending.values():
            # The `--then` command runs as part of the op that copies the last file.
            has_then_command = change.file and change.undo and not change.more
            if change.confirm_id not in ids or not has_then_command:
                continue
            entry = self._context.journal.find_op(change.op_id)
            outcome = entry.result if entry else None
            if outcome and (outcome.get("result") == "refused" or outcome.get("status")):
                raise Refused(
                    "then_failed",
                    f"{change.what}: its --then command `{shlex.join(change.undo)}` failed ({outcome.get('reason')}); "
                    f"it will be undone, unless you run `qd confirm {change.confirm_id} --force`",
                )

    def confirm(self, ids: Sequence[str], by: str) -> list[str]:
        """Makes the changes with these ids permanent, and returns their paths or command lines.

        Raises Refused with the code `unknown` if none is pending, or `too_late` if one is already being undone.
        """
        changes = [change for change in self._pending.values() if change.confirm_id in ids]
        if any(change.op_id in self._undoing or change in self._to_undo() for change in changes):
            raise Refused("too_late", "the deadline has passed: the change is being undone")
        if not changes:
            raise Refused(
                "unknown", f"{', '.join(ids)}: no such change is pending here; it may have been undone"
            )
        for change in changes:
            self.drop(change.op_id)
            self._context.events.emit("unconfirmed.kept", op_id=change.op_id, by=by, reason=change.what)
        return [change.what for change in changes]

    def _left_ms(self, change: Change) -> int:
        return change.deadline.left_ms(Clocks.read())

    def _track(self, change: Change) -> None:
        self._pending[change.op_id] = change
        self._tasks.spawn(self._undo_at_deadline(change.op_id))

    async def _undo_at_deadline(self, op_id: str) -> None:
        """Waits for the deadline of a change, and undoes it."""
        while (change := self._pending.get(op_id)) is not None:
            left_ms = self._left_ms(change)
            if not left_ms:
                logger.debug("change %s was not confirmed in time", op_id)
                self._expired.add(op_id)
                if self._undo_task is None or self._undo_task.done():
                    self._undo_task = self._tasks.spawn(self._undo_newest_first())
                return
            await asyncio.sleep(min(STORE_EVERY_S, left_ms / 1000))
            if op_id not in self._pending:
                return
            change = replace(change, deadline=change.deadline.renewed(Clocks.read()))
            self._pending[op_id] = change
            write_later(self._store.folder_of(change), partial(self._store.save, change))

    def _to_undo(self) -> list[Change]:
        """Returns the changes to roll back: the oldest that missed its confirmation deadline, and all later ones.

        Later changes are included because they may depend on the expired one. Changes that are already being undone are
        omitted.
        """
        candidates = (change for change in self._pending.values() if change.op_id not in self._undoing)
        return list(itertools.dropwhile(lambda change: change.op_id not in self._expired, candidates))

    async def _undo_newest_first(self) -> None:
        while changes := self._to_undo():
            self._undoing.add(changes[-1].op_id)
            await asyncio.wait([self._tasks.spawn(self._undo(changes[-1]))], timeout=UNDO_WAIT_S)

    async def _undo(self, change: Change) -> None:
        await self._end_command(change.op_id)
        # The change may date from before the host became read-only.
        refusal = refusal_reason(
            self._context.name, self._context.settings.restriction, VERB_EFFECTS[change.op]
        )
        if refusal:
            logger.debug("change %s is not undone, because this node is restricted", change.op_id)
            is_undone = False
            outcome = f"but was not undone: {refusal}"
        elif change.file:
            is_undone, outcome = await self._undo_copy(change)
        else:
            is_undone, outcome = await self._undo_run(change)

        if self._left_ms(change):
            reason = f"an earlier change was not confirmed in time, {outcome}"
        else:
            reason = f"not confirmed in time, {outcome}"
        result = "done" if is_undone else "failed"
        record_effect(self._context.journal, "undo", change.op_id, change.by, result, reason, change.what)
        if is_undone:
            fields = {"op_id": change.op_id, "by": change.by, "reason": f"{change.what}: {reason}"}
            self._context.events.emit("unconfirmed.undone", **fields)
            if change.witness is not None and is_first_of_command(change, self._pending.values()):
                self._tasks.spawn(self._report_lockout(change, change.witness))
        else:
            self._report_failure(change, reason)
        self.drop(change.op_id)

    async def _undo_copy(self, change: Change) -> tuple[bool, str]:
        """Restores the file that `qd copy` replaced, and reruns the copy's `--then` command if that is due.

        Returns (True if the undo succeeded, a clause for the recorded message such as "so the previous state was
        restored").
        """
        is_restored = await self._restore_file(change)
        outcome = "so the previous state was restored"
        if not is_restored:
            outcome = "but it was changed since, and is left as it is"
        if needs_reload(change, self._pending.values(), is_restored=is_restored):
            failure = await run_undo(self._store, change, self._variables)
            if failure:
                return False, f"{outcome}; the command of --then {failure}"
        return is_restored, outcome

    async def _restore_file(self, change: Change) -> bool:
        """Restores a file, retrying disk errors forever. Returns False if the file was modified since the copy."""
        is_reported = False
        while True:
            try:
                return await call_on_path(
                    change.what, partial(self._store.restore_file, change), timeout_s=RETRY_S
                )
            except OSError as error:
                logger.debug("change %s can't be restored, retrying: %s", change.op_id, type(error).__name__)
                if not is_reported:
                    self._report(change.what, f"can't be restored: {error.strerror}; retrying")
                    is_reported = True
            await asyncio.sleep(RETRY_S)

    async def _undo_run(self, change: Change) -> tuple[bool, str]:
        failure = await run_undo(self._store, change, self._variables)
        if failure:
            return False, f"but its undo command {failure}"
        return True, "so it was undone"

    async def _report_lockout(self, change: Change, witness: Witness) -> None:
        """Reports a failure if the node `witness` still can't connect to this host after a change was undone.

        That can happen if a configuration file was restored, but nothing reloaded it.
        """
        closed = None
        for _ in range(REOPEN_TRIES):
            await asyncio.sleep(REOPEN_PAUSE_S)
            closed = await self._closed_addresses(witness)
            # None means that the witness didn't respond. A newer change may have closed the addresses itself.
            if closed == [] or any(each.number > change.number for each in self._pending.values()):
                return
        if closed:
            addresses = endpoints_text(closed)
            self._report_failure(
                change,
                f"not confirmed in time and undone, but {witness.name} still can't connect to {addresses}",
            )

    def _report_failure(self, change: Change, reason: str) -> None:
        fields = {"op_id": change.op_id, "by": change.by, "reason": f"{change.what}: {reason}"}
        self._context.events.emit("unconfirmed.failed", **fields)
        self._report(change.what, reason)
