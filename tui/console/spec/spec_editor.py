"""Shows the spec of a mesh, opens it in the user's editor, previews the changes and applies them."""

from __future__ import annotations  # noqa: TID251

import asyncio
import tempfile
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from agent.system.home.home import write_private
from discovery.errors import LocalError, QuarterdeckError, Unreachable
from discovery.text import clean
from discovery.wording import counted
from tui.console.context import ConsoleContext
from tui.console.dialogs.overlay import Overlay
from tui.console.messages import ClearStatus, OpenDialog
from tui.console.navigator import Navigator
from tui.console.overlays import Overlays
from tui.console.spec.applied_specs import AppliedSpecs
from tui.console.suspend import Suspend
from tui.model.ops.op_list import OpEntry
from tui.model.spec.spec_change import StoppedDaemons, changed_lines, text_lines
from tui.ops.spec_files import TEMPLATE, editor, save_copy
lazy from agent.spec.parser import read_spec
lazy from agent.text.textfiles import decode_text
lazy from tui.console.dialogs.base import Choice, Command, TextDialog
lazy from tui.console.dialogs.spec_dialogs import SpecChange, SpecText
lazy from tui.model.spec.spec_edits import SpecEdit, edited_text
lazy from tui.ops.apply_spec import (
    CurrentSpec,
    SpecTarget,
    blank_apply,
    describe_spec,
    find_target,
    read_current,
    spec_error,
)
lazy from tui.ops.op_result import SUCCESS_RESULTS
lazy from tui.ops.spec_coordinator import send_in_order
lazy from tui.ops.spec_preview import prepare_spec
lazy from tui.ops.stale_spec import revert_warnings

TIMEOUT_S = 30.0
CHANGED_MEANWHILE = "The spec has changed. "


class Proposal(msgspec.Struct, frozen=True):
    """A proposed change to a mesh's spec (its configuration): the new `text`, and the `current` spec that it replaces."""

    target: SpecTarget
    current: CurrentSpec
    text: str
    title: str
    """The question in the confirmation dialog."""
    edit: Callable[[], None] | None = None
    """Reopens the text editor. None unless `text` is the user's draft."""
    repeat: Callable[[], None] | None = None
    """Proposes the same change again if someone else has changed the spec first."""

    @property
    def is_draft(self) -> bool:
        return self.edit is not None


class SpecEditor:
    """Lets the console's user view, edit and apply a mesh's spec (its TOML configuration).

    The user edits a draft file, one per mesh, which is kept until it is applied or discarded. Saved edits therefore
    survive a closed terminal or a crash of the text editor.
    """

    def __init__(
        self, ctx: ConsoleContext, navigator: Navigator, overlays: Overlays, suspend: Suspend
    ) -> None:
        self.ctx = ctx
        self._navigator = navigator
        self._overlays = overlays
        self._suspend = suspend
        self._folder = ctx.options.drafts
        self._temporary: tempfile.TemporaryDirectory[str] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._draft_bases: dict[str, str] = {}
        """Id of the spec from which this console made the draft, by mesh."""
        self.applied = AppliedSpecs(ctx, overlays, self)

    def _draft_path(self, mesh: str) -> Path:
        if self._folder is None:
            self._temporary = tempfile.TemporaryDirectory(prefix="qd-spec-")
            self._folder = Path(self._temporary.name)
        return self._folder / f"{mesh}.toml"

    def open(self) -> None:
        """Shows the spec (the configuration) of the selected mesh."""
        mesh = self._selected_mesh()
        if mesh:
            self._read(mesh)

    def _read(self, mesh: str) -> None:
        self.ctx.show_status(f"reading the spec of mesh {mesh}…")
        self.run_in_background(self._show(mesh, self._overlays.current))

    def open_list(self) -> None:
        """Lists the specs that were applied to the selected mesh."""
        mesh = self._selected_mesh()
        if mesh:
            self.applied.list(mesh)

    def _selected_mesh(self) -> str:
        """Returns the mesh of the selected row, or else the mesh in the filter, or else the connected agent's mesh.

        If no agent is connected, shows an error and returns an empty string.
        """
        ctx = self.ctx
        if ctx.session.client is None:
            ctx.show_status("no agent connected: the spec can't be read now", "error")
            return ""
        view = self._navigator.current
        return view.mesh_name() or view.locator.mesh or ctx.fleet.mesh

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine in the background, and shows its error as a status message."""
        self._start(self._show_errors(work))

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _show_errors(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except (QuarterdeckError, TimeoutError) as error:
            self.ctx.show_status(f"spec: {clean(str(error)) or 'no response in time'}", "error")

    async def find_target(self, mesh: str) -> SpecTarget:
        """Returns a node of the mesh, with a client that reaches it."""
        ctx = self.ctx
        client = ctx.session.client
        rows = [row.fields for row in ctx.fleet.rows.values()]
        if client is None:
            raise Unreachable("no agent connected: the spec can't be read now")
        return await find_target(await client.closest_to(mesh), rows, mesh)

    async def _show(self, mesh: str, requester: Overlay | None) -> None:
        """Loads the mesh's current spec, and shows it in a dialog.

        `requester` is the dialog or prompt from which the user asked for the spec. It is closed only after loading, so
        that key presses in the meantime don't reach the view behind it.
        """
        ctx = self.ctx
        try:
            target = await self.find_target(mesh)
            current = await read_current(target, TIMEOUT_S)
        finally:
            if requester is not None:
                requester.close()
        if current.unread is not None and current.text is None:
            raise LocalError(f"{current.unread}; connect to a host of mesh {mesh}")
        if not self._overlays.may_open(f"spec of mesh {mesh} loaded"):
            return
        ctx.post(ClearStatus())
        if current.text:
            lines = text_lines(current.text)
        else:
            lines = ["no spec has been applied: the mesh runs no programs"]
        draft = None if self._folder is None else self._draft_path(mesh)
        title = f"Spec of mesh {mesh}"
        commands = [Command("e", "edit", partial(self._edit, target, current))]
        if current.op_id:
            title += f", {describe_spec(current)}"
            commands.append(Command("b", "roll back to previous", partial(self.applied.back, mesh)))
            commands.append(Command("h", "all specs", partial(self.applied.list, mesh)))
        if draft is not None and draft.exists():
            commands.append(Command("x", "delete the draft", partial(self._delete_draft, draft)))
            title += "; e continues your draft"
        next_mesh = self._mesh_after(mesh)
        if next_mesh:
            commands.append(Command("m", f"mesh {next_mesh}", partial(self._read, next_mesh)))
        ctx.post(OpenDialog(SpecText(title, lines, commands)))

    def _mesh_after(self, mesh: str) -> str:
        """Returns the mesh that follows `mesh` alphabetically, wrapping around; empty if there is no other mesh.

        Only meshes with a running node count.
        """
        rows = self.ctx.fleet.rows.values()
        others = sorted({row.mesh for row in rows if row.state in ("alive", "degraded")} - {mesh})
        return next((name for name in others if name > mesh), others[0] if others else "")

    def _delete_draft(self, draft: Path) -> None:
        self._overlays.close()
        draft.unlink(missing_ok=True)
        self.ctx.show_status("draft deleted")

    def _edit(self, target: SpecTarget, current: CurrentSpec) -> None:
        self._overlays.close()
        self.run_in_background(self._edit_and_review(target, current))

    async def _edit_and_review(self, target: SpecTarget, current: CurrentSpec) -> None:
        """Opens the draft spec in the user's editor, then previews the changes. A new draft copies the current spec."""
        ctx = self.ctx
        if ctx.read_only:
            ctx.show_status("read-only mode: the spec can't be changed")
            return
        if ctx.options.visiting:
            ctx.show_status(
                f"no editor in a console over ssh; use `qd apply{ctx.mesh_option(target.mesh)}` on your own machine",
                "error",
            )
            return
        before = current.text or TEMPLATE.format(mesh=target.mesh)
        draft = self._draft_path(target.mesh)
        if not draft.exists():
            self._draft_bases[target.mesh] = current.op_id
        try:
            text = await self._run_editor(target.mesh, before)
        except (LocalError, OSError, ValueError) as error:
            kept = "; your saved edits are kept as a draft" if self._keep_if_changed(draft, before) else ""
            ctx.show_status(f"spec: {clean(str(error))}{kept}", "error")
            return
        if text is None:
            self._keep_if_changed(draft, before)
            return
        if text == before:
            draft.unlink(missing_ok=True)
            ctx.show_status("the spec has not changed: nothing to apply")
            return
        write_private(draft, text.encode())
        edit = partial(self._edit, target, current)
        title = f"Apply this spec to mesh {target.mesh}?"
        try:
            await self._review(Proposal(target, current, text, title, edit=edit))
        except LocalError as error:
            problem = f"{clean(str(error))}. It is kept as a draft."
            ctx.post(OpenDialog(Choice("Invalid spec", problem, [("e", "continue editing", edit)])))

    def propose(
        self, mesh: str, title: str, change: SpecEdit, on_error: Callable[[str], None] | None = None
    ) -> None:
        """Previews a form's `change` to the active spec, and asks the user to confirm it.

        `on_error` is called with an error message, so that the form can reopen.
        """
        # This dialog takes the keys until the preview opens. Closing it cancels the change.
        loading = TextDialog("Reading the spec…", lambda cells: [[(f"mesh {mesh}", "soft")]], width=40)
        self.ctx.post(OpenDialog(loading))
        self.run_in_background(self._propose(mesh, title, change, loading, on_error))

    async def _propose(
        self,
        mesh: str,
        title: str,
        change: SpecEdit,
        loading: Overlay,
        on_error: Callable[[str], None] | None,
    ) -> None:
        def repeat() -> None:
            self.propose(mesh, CHANGED_MEANWHILE + title.removeprefix(CHANGED_MEANWHILE), change, on_error)

        try:
            target = await self.find_target(mesh)
            current = await read_current(target, TIMEOUT_S)
            if current.spec is None:
                raise LocalError(str(current.unread))
            text = edited_text(current.text or "", current.spec, change)
            if text == current.text:
                self.ctx.show_status(f"the spec of mesh {mesh} already has this change")
                return
            await self._review(
                Proposal(target, current, text, title, repeat=repeat), lambda what: loading.is_open
            )
        except QuarterdeckError as error:
            if on_error is None or not loading.is_open:
                raise
            on_error(clean(str(error)))
        finally:
            loading.close()

    async def confirm_rollback(
        self, mesh: str, text: str, title: str, may_open: Callable[[str], bool]
    ) -> None:
        """Previews a rollback to the earlier spec `text`, and asks the user to confirm it.

        Doesn't touch the draft file with the user's unapplied edits.
        """
        if self.ctx.read_only:
            raise LocalError("can't be changed in read-only mode")
        target = await self.find_target(mesh)
        current = await read_current(target, TIMEOUT_S)
        if text == current.text:
            raise LocalError("this spec is already active")
        await self._review(Proposal(target, current, text, title), may_open)

    @staticmethod
    def _keep_if_changed(draft: Path, before: str) -> bool:
        """Returns True if the `draft` file differs from the text `before`. Otherwise deletes the file."""
        changed = draft.exists() and draft.read_bytes() != before.encode()
        if not changed:
            draft.unlink(missing_ok=True)
        return changed

    async def _run_editor(self, mesh: str, text: str) -> str | None:
        """Opens the mesh's draft spec in the user's text editor, and returns the saved text.

        If there is no draft file yet, creates it from `text`. If the terminal is unavailable, shows a message and
        returns None.
        """
        argv = editor()
        path = self._draft_path(mesh)
        if not path.exists():
            write_private(path, text.encode())
        status = await self._suspend.lend([*argv, str(path)])
        if status:
            raise LocalError(f"the editor exited with status {status}")
        return None if status is None else decode_text(path.read_bytes())

    async def _review(self, proposal: Proposal, may_open: Callable[[str], bool] = lambda what: True) -> None:
        """Opens a dialog that shows the proposed changes, and applies them if the user confirms.

        Does nothing if `may_open` returns False. Raises LocalError for an invalid spec, and Refused while nodes are
        upgrading.
        """
        ctx = self.ctx
        target, current, text = proposal.target, proposal.current, proposal.text
        spec = read_spec(text)
        if proposal.is_draft:  # a spec from the history was already accepted once
            refusal = spec_error(spec, current, target.rows)
            if refusal:
                raise LocalError(refusal)
        prepared = await prepare_spec(target, current, spec, text, is_edit=True)
        preview = prepared.lines()
        is_old_draft = proposal.is_draft and self._draft_bases.get(target.mesh) != current.op_id
        if is_old_draft:
            preview += [each.text for each in await revert_warnings(target, current, spec, None)]
        if not may_open("spec loaded"):
            return

        def send() -> None:
            entry = ctx.add_sent_op("apply", target.target, f"mesh {target.mesh}", "signing")
            self._start(self._apply(proposal, entry))

        diff = changed_lines(current.text or "", text)
        stopped = StoppedDaemons.from_diff(prepared.diff)
        ctx.post(ClearStatus())
        ctx.post(OpenDialog(SpecChange(proposal.title, preview, diff, stopped, send, proposal.edit)))

    async def _apply(self, proposal: Proposal, entry: OpEntry) -> None:
        """Signs and sends the new spec, and records the result in `entry`. Deletes the draft once it is applied."""
        ctx = self.ctx
        target, current, text = proposal.target, proposal.current, proposal.text
        try:
            if ctx.read_only or ctx.options.find_signer is None:
                raise LocalError("not sent: read-only mode was switched on")
            signer = await ctx.options.find_signer()
            result = await send_in_order(target, current, text, signer, TIMEOUT_S, is_edit=True)
        except QuarterdeckError as error:
            result = {**blank_apply(target, current), "result": "refused", "reason": str(error)}
        except asyncio.CancelledError:
            entry.finish({"result": "unknown", "reason": "the console was closed"}, ctx.now())
            raise

        if result["result"] in SUCCESS_RESULTS:
            save_warning = save_copy(ctx.options.home, target.mesh, text)
            result["reason"] = save_warning or result["reason"]
        if result["result"] == "done":
            if proposal.is_draft:
                self._draft_path(target.mesh).unlink(missing_ok=True)
            nodes = result["nodes"]
            missed = f", not yet on {', '.join(nodes['missed'])}" if nodes["missed"] else ""
            result = {**result, "state": f"on {counted(len(nodes['reached']), 'host')}{missed}"}
        entry.finish(result, ctx.now())

        # Retry after a concurrent change, unless the new preview would interrupt an open dialog or prompt.
        if result["code"] == "superseded" and proposal.repeat is not None and self._overlays.current is None:
            entry.seen = True  # Dismisses the failure notice of this attempt.
            proposal.repeat()
        ctx.request_repaint()
