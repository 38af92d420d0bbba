"""Undoes changes made by `qd copy` and `qd run` that aren't confirmed before their deadline, and copies that fail.

The agent undoes a change by itself, even without a network. If it isn't running at the deadline, it does so at its next
start. Later unconfirmed changes are undone first, newest first, because they may depend on the expired change.
"""

import asyncio
import itertools
import logging
import shlex
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agent.chain.journal.effects import record_effect
from agent.context.node_context import NodeContext
from agent.exec.change_store import Baseline, Change, ChangeStore
from agent.exec.running_commands import RunningCommands
from agent.exec.service_watch import ServiceWatch
from agent.exec.undo_command import UNDO_WAIT_S, needs_undo_command, run_undo
from agent.mesh.access.authorization import AuthorizedOp
from agent.mesh.network.banner_check import endpoints_text
from agent.protocol.api.specs import UnconfirmedChange
from agent.protocol.ops.exec_args import AccessAddress, Confirm, CopyArgs, RunArgs, Witness
from agent.protocol.restrictions import VERB_EFFECTS, refusal_reason
from agent.storage.disk_errors import disk_refusal
from agent.system.clocks.deadline import Clocks, Deadline
from agent.system.files.disk_threads import write_in_order, write_later, writes_done
from agent.system.files.path_calls import call_on_path
from agent.system.files.stored_paths import decode_path
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.tasks import Tasks
from discovery.errors import Refused
from discovery.text import os_text
from discovery.wording import some_names

logger = logging.getLogger(__name__)


CHANGES_MAX = 256
STORE_EVERY_S = 30.0
"""Interval at which a pending change's deadline is checked and stored again."""
RETRY_S = 30.0
"""Timeout for restoring a file, and the delay before the next attempt."""
FILE_TIMEOUT_S = 0.1
"""Additional time for each file of a copy."""
BLAME_MS = 10 * 60_000
"""Age of a copy up to which a restarted agent still blames it for failed services."""
REOPEN_TRIES = 5
REOPEN_PAUSE_S = 5.0
"""Delay before each connection test after an undo, because the network needs time to recover."""


class Rollback(NamedTuple):
    reason: str
    """The cause and the outcome, as a sentence."""
    is_restored: bool
    """True if all old files are back."""


class UnconfirmedChanges:
    """Tracks the changes of `qd copy` and `qd run` that need confirmation, and undoes them at their deadlines.

    `closed_addresses` returns the addresses of this host that another node can no longer connect to. After a failed
    undo, `report` is called with the change's path or command line, and the reason.
    """

    def __init__(
        self,
        context: NodeContext,
        folder: Path,
        *,
        variables: Mapping[str, str],
        commands: RunningCommands,
        services: ServiceWatch,
        closed_addresses: Callable[[Witness], Awaitable[list[AccessAddress] | None]],
        report: Callable[[str, str], object],
    ) -> None:
        self._context = context
        self._variables = variables
        self.folder = folder
        self._commands = commands
        self._services = services
        self._closed_addresses = closed_addresses
        self._report = report
        self._store = ChangeStore(folder)
        self._pending: dict[str, Change] = {}
        """The unconfirmed changes by op id, oldest first."""
        self._installing: dict[str, tuple[Change, Iterable[Path]]] = {}
        """The copies that are replacing their files right now, with the paths, by op id."""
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
                if change.in_progress:
                    failure = "" if change.undo else "the agent stopped during the copy"
                    is_recent = wall_ms() - change.at_ms < BLAME_MS
                    baseline = change.services if is_recent else None
                    self._tasks.spawn(self._keep_or_undo(change, failure, baseline))

    async def close(self) -> None:
        await self._tasks.close()
        await writes_done()

    # --- new changes

    def require_no_pending_change(self, paths: Iterable[Path]) -> None:
        """Raises Refused with the code `unconfirmed` if one of the files may still be rolled back.

        Symlinks in the directories of `paths` must already be resolved.
        """
        wanted = set(map(str, paths))
        taken = [(change, str(path)) for change, files in self._installing.values() for path in files]
        taken += [(each, decode_path(file.path)) for each in self._pending.values() for file in each.files]
        for change, path in taken:
            if path not in wanted:
                continue
            state = "is awaiting confirmation"
            advice = f"run `qd confirm {change.confirm_id}`, or wait {self._left_ms(change) / 1000:.0f} s until it is undone"
            if change.in_progress:
                state = "is in progress"
                advice = "wait for it, or stop its --then command"
            raise Refused("unconfirmed", f"{os_text(path)}: a copy by {change.by} {state}; {advice}")

    async def add_command(
        self, authorized: AuthorizedOp, args: RunArgs, confirm: Confirm, witness: Witness | None = None
    ) -> None:
        """Stores the undo command of a command that is about to start, and starts the confirmation timer."""
        services = await self._services.baseline()
        change = self._new_change(authorized, confirm)
        change = replace(change, undo=args.undo, ways_in=args.ways_in, witness=witness, services=services)
        await write_in_order(self._store.save, change)
        self._track(change)

    async def begin_copy(
        self,
        authorized: AuthorizedOp,
        destination: Path,
        fingerprints: Mapping[Path, str],
        witness: Witness | None,
        timeout_s: float,
    ) -> None:
        """Backs up the files that a copy is about to replace. Unless this raises, `finish_copy` must follow."""
        args = authorized.op.args_as(CopyArgs)
        services = await self._services.baseline() if args.then or args.confirm else None
        self.require_no_pending_change(fingerprints)
        change = replace(self._new_change(authorized, args.confirm), undo=args.then, in_progress=True)
        change = replace(change, ways_in=args.ways_in, witness=witness, services=services)
        if not args.sources:
            change = replace(change, what=os_text(destination))
        self._installing[change.op_id] = (change, fingerprints)
        try:
            back_up = partial(self._store.back_up_files, change, fingerprints)
            change = await call_on_path(destination, back_up, timeout_s=timeout_s)
        except OSError as error:
            del self._installing[change.op_id]
            write_later(self._store.folder_of(change), partial(self._store.delete, change))
            raise disk_refusal(
                error, "nothing was copied, because the backup of the old files failed"
            ) from error
        self._installing[change.op_id] = (change, fingerprints)

    async def finish_copy(self, op_id: str, failure: str = "") -> Rollback | None:
        """Waits for a copy's `--then` command, and rolls the copy back if it fails or breaks a service.

        Returns None if the files stay. `failure` is the reason why the files couldn't be installed, or why the command
        couldn't start.
        """
        change, _ = self._installing.pop(op_id)
        if failure:
            change = replace(change, undo=[], services=None)  # nothing has loaded the new files
        self._track(change)
        return await self._keep_or_undo(change, failure, change.services)

    async def _keep_or_undo(self, change: Change, failure: str, baseline: Baseline | None) -> Rollback | None:
        op_id = change.op_id
        status = await self._commands.exit_status(op_id) if change.undo else 0
        if status != 0:
            outcome = "was interrupted" if status is None else f"failed with exit {status}"
            failure = f"`{shlex.join(change.undo)}` {outcome}"
        elif change.undo and baseline and (broken := await self._services.find_failure(baseline)):
            failure = f"{broken} after `{shlex.join(change.undo)}`"
        if op_id in self._undoing or op_id not in self._pending:
            return Rollback("not confirmed in time, so it is being undone", is_restored=True)
        if failure:
            self._undoing.add(op_id)
            return await self._undo(change, failure, has_command_failed=bool(status))
        self._update(replace(self._pending[op_id], in_progress=False))
        await writes_done()
        return None

    def _update(self, change: Change) -> None:
        """Saves an updated change, or deletes its record if the change can no longer be rolled back."""
        if change.confirm_id or change.in_progress:
            self._pending[change.op_id] = change
            write_later(self._store.folder_of(change), partial(self._store.save, change))
        else:
            self.drop(change.op_id)

    def drop(self, op_id: str) -> None:
        """Removes a change and its backup without undoing it."""
        change = self._pending.pop(op_id, None)
        if change is not None:
            self._expired.discard(op_id)
            self._undoing.discard(op_id)
            write_later(self._store.folder_of(change), partial(self._store.delete, change))

    def _new_change(self, authorized: AuthorizedOp, confirm: Confirm | None) -> Change:
        if len(self._pending) >= CHANGES_MAX:
            raise Refused("busy", f"{len(self._pending)} changes are already awaiting confirmation here")
        now = Clocks.read()
        return Change(
            op_id=authorized.op.op_id,
            confirm_id=confirm.id if confirm else "",
            op=authorized.op.verb,
            what=str(authorized.op.args),
            by=authorized.operator.comment,
            fingerprint=authorized.operator.fingerprint,
            at_ms=now.wall_ms,
            deadline=Deadline.after(confirm.within_ms if confirm else 0, now),
            number=next(self._numbers),
        )

    # --- confirming and undoing

    def rows(self) -> list[UnconfirmedChange]:
        """Returns the pending changes as rows of the list `unconfirmed`."""
        # An expiring change also undoes all later ones, so the remaining time is a running minimum.
        changes = self._provisional()
        remaining_ms = itertools.accumulate(map(self._left_ms, changes), min)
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
            for change, left_ms in zip(changes, remaining_ms, strict=True)
        ]

    def witnesses(self, ids: Sequence[str]) -> list[Witness]:
        """Returns the nodes that could connect to this host before the changes with these ids."""
        return [each.witness for each in self._pending.values() if each.confirm_id in ids and each.witness]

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
            self._update(replace(change, confirm_id=""))
            self._context.events.emit("unconfirmed.kept", op_id=change.op_id, by=by, reason=change.what)
        return [change.what for change in changes]

    def _provisional(self) -> list[Change]:
        """Returns the changes that need a confirmation, oldest first."""
        return [change for change in self._pending.values() if change.confirm_id]

    def _left_ms(self, change: Change) -> int:
        return change.deadline.left_ms(Clocks.read())

    def _track(self, change: Change) -> None:
        self._pending[change.op_id] = change
        self._tasks.spawn(self._undo_at_deadline(change.op_id))

    async def _undo_at_deadline(self, op_id: str) -> None:
        """Waits for the deadline of a change, and undoes it."""
        while (change := self._pending.get(op_id)) is not None and change.confirm_id:
            left_ms = self._left_ms(change)
            if not left_ms:
                logger.debug("change %s was not confirmed in time", op_id)
                self._expired.add(op_id)
                if self._undo_task is None or self._undo_task.done():
                    self._undo_task = self._tasks.spawn(self._undo_newest_first())
                return
            await asyncio.sleep(min(STORE_EVERY_S, left_ms / 1000))
            if (change := self._pending.get(op_id)) is not None:
                self._update(replace(change, deadline=change.deadline.renewed(Clocks.read())))

    def _to_undo(self) -> list[Change]:
        """Returns the changes to roll back: the oldest that missed its confirmation deadline, and all later ones.

        Later changes are included because they may depend on the expired one. Changes that are already being undone are
        omitted.
        """
        candidates = (change for change in self._provisional() if change.op_id not in self._undoing)
        return list(itertools.dropwhile(lambda change: change.op_id not in self._expired, candidates))

    async def _undo_newest_first(self) -> None:
        while changes := self._to_undo():
            change = changes[-1]
            self._undoing.add(change.op_id)
            cause = "an earlier change was not" if self._left_ms(change) else "not"
            undo = self._tasks.spawn(self._undo(change, f"{cause} confirmed in time"))
            await asyncio.wait([undo], timeout=UNDO_WAIT_S)

    async def _undo(self, change: Change, cause: str, *, has_command_failed: bool = False) -> Rollback:
        await self._commands.end(change.op_id)
        # The change may date from before the host became read-only.
        context = self._context
        refusal = refusal_reason(context.name, context.settings.restriction, VERB_EFFECTS[change.op])
        if refusal:
            logger.debug("change %s is not undone, because this node is restricted", change.op_id)
            is_undone = is_restored = False
            outcome = f"but was not undone: {refusal}"
        else:
            left_alone = await self._restore_files(change) if change.file else []
            failure, revived = await self._reload(change, left_alone)
            down = await self._services.still_down(change.services) if change.services else ""
            is_restored = not left_alone
            # A command that fails with the old files as it did with the new ones, such as a typo, has loaded neither.
            is_undone = is_restored and not down and (has_command_failed or not failure)
            outcome = _describe_undo(change, left_alone, failure)
            if revived:
                outcome += f"; started {some_names(revived)} again"
            if down:
                outcome += f"; still down: {down}"

        reason = f"{cause}, {outcome}"
        result = "done" if is_undone else "failed"
        record_effect(context.journal, "undo", change.op_id, change.by, result, reason, change.what)
        if is_undone:
            self._emit("unconfirmed.undone", change, reason)
            if change.witness is not None:
                self._tasks.spawn(self._report_lockout(change, change.witness, cause))
        else:
            self._report_failure(change, reason)
        self.drop(change.op_id)
        return Rollback(reason, is_restored)

    async def _reload(self, change: Change, left_alone: Sequence[str]) -> tuple[str, list[str]]:
        """Runs the undo command, and starts the services that have died. Returns (command's error, services started)."""
        needs_command = needs_undo_command(change, left_alone)
        failure = await run_undo(self._store, change, self._variables) if needs_command else ""
        revived = await self._services.revive(change.services) if change.services else []
        # A dead service can't reload, so `--then` gets a second try. The `--undo` of a run may not be repeatable.
        if failure and revived and change.op == "copy":
            failure = await run_undo(self._store, change, self._variables, "reload")
        return failure, revived

    async def _restore_files(self, change: Change) -> list[str]:
        """Restores a copy's files, retrying disk errors forever. Returns the paths that were modified since the copy."""
        is_reported = False
        restore = partial(self._store.restore_files, change)
        timeout_s = RETRY_S + FILE_TIMEOUT_S * len(change.files)
        while True:
            try:
                return await call_on_path(change.what, restore, timeout_s=timeout_s)
            except OSError as error:
                logger.debug("change %s can't be restored, retrying: %s", change.op_id, type(error).__name__)
                if not is_reported:
                    self._report(change.what, f"can't be restored: {error.strerror}; retrying")
                    is_reported = True
            await asyncio.sleep(RETRY_S)

    async def _report_lockout(self, change: Change, witness: Witness, cause: str) -> None:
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
            reason = f"{cause} and undone, but {witness.name} still can't connect to {endpoints_text(closed)}"
            self._report_failure(change, reason)

    def _report_failure(self, change: Change, reason: str) -> None:
        self._emit("unconfirmed.failed", change, reason)
        self._report(change.what, reason)

    def _emit(self, kind: str, change: Change, reason: str) -> None:
        self._context.events.emit(kind, op_id=change.op_id, by=change.by, reason=f"{change.what}: {reason}")


def _describe_undo(change: Change, left_alone: Sequence[str], failure: str) -> str:
    """Describes the outcome of a rollback, as in `so it was undone`. `failure` is the undo command's error, if any."""
    if change.op == "run":
        return f"but its undo command {failure}" if failure else "so it was undone"
    outcome = "so the previous state was restored"
    if left_alone:
        outcome = f"but what was changed since is left as it is: {os_text(some_names(left_alone))}"
    return f"{outcome}; then the command of --then {failure}" if failure else outcome
