"""Tests of the history of specs in the console: what changed, and the way back."""

import asyncio
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from tests.tui.console.console_fixture import Console, console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.fake_lists import op
from tests.tui.console.fake_nodes import WALL_MS, event, first_frame
from tests.tui.console.spec.test_spec_editor import OLD, serve_spec
from tui.console.spec.applied_specs import AppliedSpecs

BAD = OLD.replace('["web"]', '["web", "--bad"]')
TEXTS = {"03": BAD, "02": BAD, "01": OLD}
"""Three specs by id, newest first. The bad one was applied twice."""


def serve_history(here: Console) -> list[dict[str, Any]]:
    """Makes the fake agent hold these specs. Returns the list of those that it will be asked to apply."""

    def specs(query: object) -> list[dict[str, Any]]:
        return [
            {
                "id": name,
                "mesh": "alpha",
                "at_ms": WALL_MS - 60_000 * (3 - int(name)),
                "by": {"01": "ops1"}.get(name, "ops2"),
                "in_force": name == "03",
                "sha256": str(hash(text)),
                "changes": {"02": "changed web"}.get(name),
            }
            for name, text in TEXTS.items()
        ]

    async def spec_text(name: str, mesh: str | None = None) -> str:
        return TEXTS[name]

    taken = serve_spec(here, BAD)
    here.client.lists["specs"], here.client.spec_text = specs, spec_text  # type: ignore[attr-defined]
    return taken


def test_one_key_leads_back_from_a_bad_spec_to_the_last_other_one() -> None:
    async def main() -> None:
        async with console(size=(130, 45)) as here:
            taken = serve_history(here)
            await here.press("E")
            await here.shows("Spec of mesh alpha", "b roll back to previous")
            await here.press("b")
            await here.shows("Roll back to the spec that ops1 applied", '- command = ["web", "--bad"]')
            await here.shows("daemons restart", "Esc cancel")
            assert "draft" not in here.text and taken == []

    asyncio.run(main())


@pytest.mark.slow
def test_enter_on_an_apply_shows_what_it_changed_and_escape_returns_to_the_list() -> None:
    async def main() -> None:
        async with console(size=(80, 24)) as here:
            serve_history(here)
            here.client.audit_rows = [op(-5, "apply", 0x4F1A77, op_id="02")]
            await here.press(":view_audit")
            await here.shows("1 command", "Enter changes")
            await here.press("enter")
            await here.shows(" by ops2 ─", "changed web", '+ command = ["web", "--bad"]')
            await here.press("t")
            await here.shows('on = "kind=broker"', "t what changed")
            await here.press("h")
            await here.shows("Specs of mesh alpha", "  active  ", "ops1")
            await here.press("down", "enter", "enter")
            await here.shows("by ops1", '+ name = "web"', "r restore this one")
            assert "b roll back" not in here.text, "there is none before it"
            await here.press("escape")
            await here.shows("Specs of mesh alpha")
            await here.press("escape", ":", "=specs", "enter")
            await here.shows("Specs 3", "in force")
            await here.press("down", "enter")
            await here.shows(" by ops2 ─", "changed web")

    asyncio.run(main())


def test_enter_on_an_event_of_a_spec_shows_what_that_changed() -> None:
    applied = event("spec.applied", "alpha.gateway.4f1a77", -1, op_id="02", by="ops2", reason="changed web")

    async def main() -> None:
        async with console(first_frame(events=[applied])) as here:
            serve_history(here)
            await here.press("0")
            await here.shows("uses the spec that ops2 applied: changed web")
            await here.press("enter")
            await here.shows("Spec of mesh alpha", '+ command = ["web", "--bad"]')

    asyncio.run(main())


def test_console_that_may_only_look_shows_specs_and_restores_none() -> None:
    async def main() -> None:
        async with console(read_only=True) as here:
            serve_history(here)
            await here.press("E")
            await here.shows("Spec of mesh alpha")
            await here.press("b")
            await here.shows("spec: can't be changed in read-only mode")
            assert "Spec of mesh" not in here.text

    asyncio.run(main())


def test_rollback_to_a_route_without_its_contact_warns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(TEXTS, "01", f'{OLD}\n[[route]]\nto = ["boss"]\n')

    async def main() -> None:
        async with console(size=(130, 45)) as here:
            serve_history(here)
            here.client.lists["contacts"] = []
            await here.press("E")
            await here.shows("b roll back to previous")
            await here.press("b")
            await here.shows("Roll back to the spec", "route 1 can't notify boss without that contact")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("op_id", "keys", "text"),
    [("03", "b", OLD), ("02", "br", BAD), ("01", "r", OLD)],
    ids=["active", "earlier", "first"],
)
@in_event_loop
async def test_applied_spec_offers_only_the_rollbacks_that_exist(op_id, keys, text):
    ctx = FakeContext(FakeClient(first_frame()))
    serve_history(ctx)
    editor = AsyncMock(run_in_background=asyncio.create_task)
    editor.find_target.return_value = SimpleNamespace(client=ctx.client)
    specs = AppliedSpecs(ctx, Mock(current=None), editor)
    await tick(partial(specs.show, "alpha", op_id))
    dialog = ctx.messages[-1].dialog
    assert [command.key for command in dialog.commands()] == [*keys, "h", "t", "escape"]
    await tick(partial(dialog.press, keys[-1], None))
    assert editor.confirm_rollback.await_args.args[:2] == ("alpha", text)
