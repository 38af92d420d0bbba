"""Shows the specs that were applied to a mesh and what each changed, and rolls back to one of them."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol

from discovery.errors import LocalError
from tui.console.context import ConsoleContext
from tui.console.dialogs.overlay import Overlay
from tui.console.messages import ClearStatus, OpenDialog
from tui.console.overlays import Overlays
lazy from agent.protocol.lists.specs import ListedSpec
lazy from agent.text.formatting import date
lazy from tui.console.dialogs.base import Command
lazy from tui.console.dialogs.spec_dialogs import AppliedSpec, AppliedSpecList
lazy from tui.ops.apply_spec import SpecTarget
lazy from tui.ops.spec_history import SpecHistory, read_history


class SpecApplier(Protocol):
    """The part of `SpecEditor` that `AppliedSpecs` needs to preview and apply a rollback."""

    def run_in_background(self, work: Coroutine[Any, Any, None]) -> None: ...

    async def find_target(self, mesh: str) -> SpecTarget: ...

    async def confirm_rollback(
        self, mesh: str, text: str, title: str, may_open: Callable[[str], bool]
    ) -> None: ...


class AppliedSpecs:
    """Lets the user browse the specs that were applied to a mesh, and roll back to one.

    A rollback goes through the same preview and confirmation as any new spec (see `SpecEditor`).
    """

    def __init__(self, ctx: ConsoleContext, overlays: Overlays, editor: SpecApplier) -> None:
        self.ctx = ctx
        self._overlays = overlays
        self._editor = editor
        self._requester: Overlay | None = None
        """The dialog that stays open until its request completes, so that no key reaches the view below."""

    def list(self, mesh: str) -> None:
        self._request(self._list(mesh))

    def show(self, mesh: str, op_id: str) -> None:
        """Shows the changes that the `apply` operation `op_id` made to the mesh's spec."""
        self._request(self._show(mesh, op_id))

    def back(self, mesh: str) -> None:
        """Offers to roll `mesh` back to the spec that was applied before the current spec."""
        self._request(self._back(mesh))

    def _request(self, work: Coroutine[Any, Any, None]) -> None:
        dialog = self._overlays.current
        if dialog is not None and dialog is self._requester:
            work.close()  # a key that was pressed twice
            return
        self._requester = dialog
        self._editor.run_in_background(self._close_on_error(work))

    async def _close_on_error(self, work: Coroutine[Any, Any, None]) -> None:
        """Awaits `work`. If it fails, closes the dialog that started it, so that the error message is visible."""
        try:
            await work
        except Exception:
            self._close_requester()
            raise

    def _close_requester(self) -> None:
        if self._requester is not None:
            self._requester.close()
        self._requester = None

    def _may_open(self, what: str) -> bool:
        """Closes the dialog that requested spec data, and returns True if a dialog with the result may open.

        If another dialog or prompt is open, returns False and shows `what`, such as "spec loaded", as a status message.
        """
        self._close_requester()
        return self._overlays.may_open(what)

    async def _read(self, mesh: str) -> SpecHistory:
        self.ctx.show_status(f"reading the specs of mesh {mesh}…")
        target = await self._editor.find_target(mesh)
        return await read_history(target.client, mesh)

    async def _list(self, mesh: str) -> None:
        history = await self._read(mesh)
        if not history.specs:
            raise LocalError(f"no spec has been applied to mesh {mesh} yet")
        if self._may_open(f"specs of mesh {mesh} loaded"):
            self._open_list(history, 0)

    def _open_list(self, history: SpecHistory, index: int) -> None:
        def open_spec(index: int) -> None:
            self._request(self._open(history, history.specs[index], lambda: self._open_list(history, index)))

        dialog = AppliedSpecList(f"Specs of mesh {history.mesh}", history.specs, index, open_spec)
        self.ctx.post(ClearStatus())
        self.ctx.post(OpenDialog(dialog))

    async def _show(self, mesh: str, op_id: str) -> None:
        history = await self._read(mesh)
        spec = next((each for each in history.specs if each.id == op_id), None)
        if spec is None:
            raise LocalError(f"this spec is no longer listed, or was never active ({op_id})")
        await self._open(history, spec, None)

    async def _open(self, history: SpecHistory, spec: ListedSpec, go_back: Callable[[], None] | None) -> None:
        """Opens a dialog with the changes that `spec` made. Pressing Esc there calls `go_back`."""
        before = history.before(spec)
        old, new = await asyncio.gather(history.text(before), history.text(spec))
        if not self._may_open("spec loaded"):
            return
        self.ctx.post(ClearStatus())
        other = history.before(spec, other_text=True)
        commands = []
        if other is not None:
            commands.append(Command("b", "roll back to previous", partial(self._restore, history, other)))
        if not spec.in_force:
            commands.append(Command("r", "restore this one", partial(self._restore, history, spec)))
        index = history.specs.index(spec)
        commands.append(Command("h", "all specs", partial(self._open_list, history, index)))
        self.ctx.post(OpenDialog(AppliedSpec(history.mesh, spec, old, new, commands, go_back)))

    async def _back(self, mesh: str) -> None:
        history = await self._read(mesh)
        current = next((spec for spec in history.specs if spec.in_force), None)
        earlier = None if current is None else history.before(current, other_text=True)
        if earlier is None:
            raise LocalError(f"mesh {mesh} has no earlier spec")
        await self._confirm_rollback(history, earlier)

    def _restore(self, history: SpecHistory, spec: ListedSpec) -> None:
        self._request(self._confirm_rollback(history, spec))

    async def _confirm_rollback(self, history: SpecHistory, spec: ListedSpec) -> None:
        """Previews a rollback to the earlier spec `spec`, and applies it if the user confirms."""
        title = f"Roll back to the spec that {spec.by} applied at {date(spec.at_ms, year=False)}?"
        await self._editor.confirm_rollback(history.mesh, await history.text(spec), title, self._may_open)
