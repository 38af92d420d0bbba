"""Tests of the spec in the console: it is shown, edited and forecast, and sent only after a confirmation."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from discovery.errors import Refused
from discovery.rpc import Method
from tests.tui.console.console_fixture import Console, console
from tests.tui.console.fake_client import WALL_MS, meshes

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
                "nodes": {"reached": ["a"], "missed": []}}  # fmt: skip

    here.client.call = call  # type: ignore[attr-defined]
    here.client.id = here.client.hello["id"]  # type: ignore[attr-defined]
    return taken


def fake_editor(monkeypatch: pytest.MonkeyPatch, *texts: str) -> None:
    """Replaces the editor by one that saves these texts, one after the other."""
    left = list(texts)

    async def edited(self: Any, mesh: str, text: str) -> str:
        return left.pop(0) or text

    monkeypatch.setattr("tui.console.spec_editor.SpecEditor._run_editor", edited)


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
        async with console(drafts=tmp_path) as here:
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
