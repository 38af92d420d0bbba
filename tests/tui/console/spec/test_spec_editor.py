"""Tests of the spec in the console: it is shown, edited and forecast, and sent only after a confirmation."""

import asyncio
from copy import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from agent.protocol.lists.nodes import ListedNode
from discovery.errors import Refused
from discovery.rpc import Method
from discovery.versions import LEVEL
from tests.tui.console.console_fixture import Console, console
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.fake_meshes import meshes
from tests.tui.console.fake_nodes import WALL_MS, row
from tui.console.messages import OpenDialog
from tui.console.spec.spec_editor import SpecEditor
from tui.model.spec.spec_edits import Ignore
from tui.ops.stale_spec import RevertWarning

OLD = '[[daemon]]\nname = "web"\ncommand = ["web"]\non = "kind=broker"\nall = true\n'


def serve_spec(here: Console, text: str = OLD) -> list[dict[str, Any]]:
    """Makes the fake agent hold a spec. Returns the list of the specs that it will be asked to apply."""
    taken: list[dict[str, Any]] = []

    async def call(method: Method, params: dict[str, Any], timeout_s: float = 0) -> dict[str, Any]:
        if method.name == "op":
            taken.append(params)
            return {"result": "done"}
        if method.name != "spec":
            raise Refused("unknown_method", method.name)
        held = taken[-1]["content"] if taken else text.encode()
        return {"wall_ms": WALL_MS, "op_id": "01", "at_ms": WALL_MS, "by": "ops1", "content": held,
                "without_secrets": [], "has_old_selectors": False,
                "nodes": {"reached": ["a"], "missed": []}}  # fmt: skip

    here.client.call = call  # type: ignore[attr-defined]
    return taken


def fake_editor(monkeypatch: pytest.MonkeyPatch, *texts: str) -> None:
    """Replaces the editor by one that saves these texts, one after the other."""
    left = list(texts)

    async def edited(self: Any, mesh: str, text: str) -> str:
        return left.pop(0) or text

    monkeypatch.setattr("tui.console.spec.spec_editor.SpecEditor._run_editor", edited)


@pytest.mark.slow
def test_spec_is_shown_and_its_change_forecast_before_anything_is_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fake_editor(monkeypatch, "nonsense", OLD.replace("kind=broker", "kind=gateway"))

    async def main() -> None:
        async with console(size=(130, 45)) as here:
            taken = serve_spec(here)
            await here.press("E")
            await here.shows("Spec of mesh alpha, by ops1", 'on = "kind=broker"')
            await here.press("e")
            await here.shows("Invalid spec", "line 1")
            await here.press("e")
            await here.shows(
                "Apply this spec to mesh alpha?", "2 daemons stop", "alpha.gateway.4f1a77: starts web"
            )
            await here.shows('+ on = "kind=gateway"', "Type 2 to confirm")
            await here.press("enter")
            await here.shows("not sent: type 2")
            await here.press("escape")
            assert taken == []
            await here.press("E")
            await here.shows("e continues your draft")

    asyncio.run(main())


def test_unchanged_spec_sends_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_editor(monkeypatch, "")

    async def main() -> None:
        async with console() as here:
            serve_spec(here)
            await here.press("E")
            await here.shows("Spec of mesh alpha")
            await here.press("e")
            await here.shows("the spec has not changed")

    asyncio.run(main())


@pytest.mark.slow
def test_specs_of_other_meshes_are_one_key_away() -> None:
    async def known_meshes() -> list[dict[str, Any]]:
        return meshes()

    async def main() -> None:
        async with console(size=(130, 45)) as here:
            serve_spec(here)
            here.client.meshes = known_meshes  # type: ignore[attr-defined]
            await here.press("E")
            for mesh, other in (("alpha", "beta"), ("beta", "alpha"), ("alpha", "beta")):
                await here.shows(f"Spec of mesh {mesh}", f"m mesh {other}")
                await here.press("m")

    asyncio.run(main())


def test_read_only_console_shows_the_spec_and_edits_none() -> None:
    async def main() -> None:
        async with console(read_only=True) as here:
            serve_spec(here)
            await here.press("E")
            await here.shows("Spec of mesh alpha")
            await here.press("e")
            await here.shows("read-only mode: the spec can't be changed")

    asyncio.run(main())


@pytest.mark.slow
def test_text_saved_by_a_failed_editor_is_kept_as_draft_until_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lend(_: Any, words: list[str]) -> int:
        Path(words[-1]).write_bytes(OLD.encode() + b"# J\xf6rg\n")
        return status

    monkeypatch.setenv("EDITOR", "edit")
    monkeypatch.setattr("tui.console.suspend.Suspend.lend", lend)

    async def main(printed: str) -> None:
        async with console(size=(200, 24), drafts=tmp_path) as here:
            serve_spec(here)
            await here.press("E")
            await here.shows("Spec of mesh alpha")
            await here.press("e")
            await here.shows(printed, "kept as a draft")

    async def later() -> None:
        async with console(drafts=tmp_path) as here:
            serve_spec(here)
            await here.press("E")
            await here.shows("e continues your draft")
            await here.press("x")
            await here.shows("draft deleted")
            assert not list(tmp_path.iterdir())

    status: int | None = 1
    asyncio.run(main("the editor exited with status 1"))
    status = 0
    asyncio.run(main("save the file as UTF-8"))
    asyncio.run(later())


@pytest.mark.parametrize("status", [None, 1])
@pytest.mark.slow_variants
def test_editor_that_saved_nothing_leaves_no_draft(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: int | None
) -> None:
    lent: list[Path] = []

    async def lend(_: Any, words: list[str]) -> int | None:
        lent.append(Path(words[-1]))
        return status

    monkeypatch.setenv("EDITOR", "edit")
    monkeypatch.setattr("tui.console.suspend.Suspend.lend", lend)

    async def main() -> None:
        async with console(drafts=tmp_path) as here:
            serve_spec(here)
            await here.press("E")
            await here.shows("Spec of mesh alpha")
            await here.press("e")
            await here.until(lambda: lent and not lent[0].exists(), "no draft")

    asyncio.run(main())


NEW = OLD + "# edited\n"
IGNORE_DISK = Ignore("ignore_disks", {"": ["/srv"]})


@pytest.fixture
def editing(tmp_path, monkeypatch):
    """A spec editor without a screen. The user's editor saves NEW, and `send` receives the confirmed spec."""

    async def lend(argv):
        parts.opened_text = Path(argv[-1]).read_text()
        Path(argv[-1]).write_text(NEW)
        return parts.editor_status

    async def edit():
        await tick(parts.editor.open)
        await tick(partial(ctx.messages[-1].dialog.press, "e", "e"))

    async def confirm(result, code=None):
        parts.send.return_value = {
            "result": result,
            "code": code,
            "reason": None,
            "nodes": {"reached": ["a"], "missed": ["b"]},
        }
        await tick(ctx.messages[-1].dialog.submit)

    def post(message):
        ctx.messages.append(message)
        if isinstance(message, OpenDialog):
            message.dialog.close_callback = partial(setattr, message.dialog, "close_callback", None)

    ctx = FakeContext(drafts=tmp_path, find_signer=AsyncMock())
    ctx.post = post
    serve_spec(ctx)
    navigator = SimpleNamespace(current=SimpleNamespace(mesh_name=lambda: "lab"))
    parts = SimpleNamespace(
        ctx=ctx,
        editor=SpecEditor(ctx, navigator, Mock(current=None), SimpleNamespace(lend=lend)),
        editor_status=0,
        draft=tmp_path / "lab.toml",
        send=AsyncMock(),
        save_copy=Mock(return_value=""),
        edit=edit,
        confirm=confirm,
    )
    monkeypatch.setenv("EDITOR", "edit")
    monkeypatch.setattr("tui.ops.spec_coordinator.send_in_order", parts.send)
    monkeypatch.setattr("tui.console.spec.spec_editor.save_copy", parts.save_copy)
    return parts


@pytest.mark.parametrize(("result", "is_applied"), [("done", True), ("refused", False), ("unknown", False)])
@in_event_loop
async def test_draft_is_deleted_only_once_it_is_applied(editing, result, is_applied):
    await editing.edit()
    editing.send.assert_not_called()
    await editing.confirm(result)
    assert editing.send.await_args.args[2] == NEW
    assert editing.send.await_args.kwargs == {"is_edit": True}
    assert editing.draft.exists() != is_applied
    assert editing.save_copy.called == is_applied
    [entry] = editing.ctx.sent_ops.entries
    assert (entry.result, "not yet on b" in entry.state) == (result, is_applied)


@in_event_loop
async def test_read_only_mode_switched_on_during_the_preview_sends_nothing(editing):
    await editing.edit()
    editing.ctx.read_only = True
    await editing.confirm("done")
    editing.send.assert_not_called()


@in_event_loop
async def test_console_over_ssh_starts_no_editor(editing):
    editing.ctx.options = replace(editing.ctx.options, visiting=True)
    await editing.edit()
    assert "no editor" in editing.ctx.status
    assert not editing.draft.exists()


@in_event_loop
async def test_failed_editor_leaves_a_draft_that_the_next_edit_continues(editing):
    editing.editor_status = 1
    await editing.edit()
    assert "kept as a draft" in editing.ctx.status
    await editing.edit()
    assert editing.opened_text == NEW


@in_event_loop
async def test_change_is_refused_while_a_host_runs_another_version(editing):
    outdated = ListedNode.decode(row("web-9", 9, mesh="lab", level=LEVEL - 1))
    target = replace(await editing.editor.find_target("lab"), rows=[outdated])
    with patch.object(editing.editor, "find_target", return_value=target):
        await tick(partial(editing.editor.propose, "lab", "Ignore?", IGNORE_DISK))
    assert "web-9 runs another version" in editing.ctx.status
    editing.send.assert_not_called()


@pytest.mark.parametrize("is_old", [True, False])
@in_event_loop
async def test_only_an_old_draft_warns_about_reverted_changes(editing, is_old):
    if is_old:
        editing.draft.write_text(NEW)
    with patch(
        "tui.console.spec.spec_editor.revert_warnings", AsyncMock(return_value=[RevertWarning("reverts")])
    ):
        await editing.edit()
    assert ("reverts" in str(editing.ctx.messages[-1].dialog.intro_lines(80))) == is_old


@in_event_loop
async def test_superseded_small_change_is_previewed_again_and_spares_the_draft(editing):
    editing.draft.write_text(NEW)
    await tick(partial(editing.editor.propose, "lab", "Ignore?", IGNORE_DISK))
    await editing.confirm("refused", "superseded")
    assert editing.ctx.messages[-1].dialog.title == "The spec has changed. Ignore?"
    await editing.confirm("done")
    assert "/srv" in editing.send.await_args.args[2]
    assert editing.draft.read_text() == NEW


@in_event_loop
async def test_small_change_that_is_cancelled_while_loading_opens_no_preview(editing):
    editing.editor.propose("lab", "Ignore?", IGNORE_DISK)
    [loading] = editing.ctx.messages
    await tick(loading.dialog.close)
    assert editing.ctx.messages == [loading]


@in_event_loop
async def test_spec_that_stops_two_daemons_needs_their_number():
    async with console() as here:
        serve_spec(here)
        text = OLD.replace("kind=broker", "kind=gateway")
        await here.app.actions.specs.confirm_rollback("alpha", text, "Roll back?", lambda what: True)
        await here.press("enter", "3", "enter")
        assert here.app.ctx.sent_ops.entries == []
        await here.press("2", "enter")
        assert len(here.app.ctx.sent_ops.entries) == 1
