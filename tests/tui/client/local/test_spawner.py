"""Tests of nodes that the console starts: the dialog, the progress, and a temporary row until the node's mesh shows
the node."""

import asyncio
import os
import signal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from agent.system.home.spawn import SpawnRegistry
from discovery.errors import LocalError, Unreachable
from tests.tui.console.console_fixture import Console, console
from tests.tui.console.fake_meshes import wide_frame
from tests.tui.console.fake_nodes import delta, row
from tests.tui.fake_agent import home_with_meshes
from tui.client.local.spawner import Spawner, SpawnFailed

NEW = 0xABCDEF


class FakeSpawner:
    """Pretends to start a node. When `go` is set, the node gives `answer`, or fails if that is an error."""

    ends_with_caller = False

    def __init__(self, answer: Any = None, known: list[str] | None = None) -> None:
        self.answer = answer
        self.known = ["alpha", "beta"] if known is None else known
        self.began: list[tuple[str, str]] = []
        self.go = asyncio.Event()
        self.is_foreign = False
        self.process = SimpleNamespace(running=True)

    def meshes(self) -> list[str]:
        return self.known

    def is_remote(self, client: Any) -> bool:
        return self.is_foreign

    async def start(self, mesh: str, kind: str, tags: object = None, slot: object = None) -> Any:
        self.began.append((mesh, kind))
        self.process.id, self.process.mesh, self.process.kind = f"{NEW:016x}", mesh, kind
        self.process.name = f"{mesh}.{kind}.{NEW:06x}"
        return self.process

    async def wait_until_ready(self, started: Any) -> dict[str, Any]:
        await self.go.wait()
        if isinstance(self.answer, Exception):
            started.running = not isinstance(self.answer, SpawnFailed)
            raise self.answer
        return {"id": started.id, "name": started.name}


async def spawn(here: Console, *keys: str) -> None:
    await here.press(":spawn")
    await here.shows("Start a node here", "Starts an agent on this host")
    await here.press(*keys, "enter")


@pytest.mark.slow
def test_node_is_started_in_the_mesh_under_the_cursor_and_followed_until_it_answers() -> None:
    async def main() -> None:
        spawner = FakeSpawner()
        async with console(wide_frame(), spawner=spawner) as here:
            await here.press("/", "=beta.broker.d2", "enter")
            await spawn(here, "tab", "down")
            assert spawner.began == [("beta", "broker")]
            name = f"beta.broker.{NEW:06x}"
            await here.shows(f"spawn {name}  started, waiting for a response")
            spawner.go.set()
            await here.shows(f"spawn {name}  done, answers")

    asyncio.run(main())


def test_started_node_stands_in_the_fleet_as_spawned_until_its_mesh_tells_of_it() -> None:
    async def main() -> None:
        spawner = FakeSpawner()
        async with console(wide_frame(), spawner=spawner) as here:
            await spawn(here)
            await here.shows("Hosts 16 ")
            fleet = here.app.ctx.fleet
            assert fleet.rows[f"{NEW:016x}"].fields.source == "spawned"
            here.client.put(wide_frame())  # a new first frame, from an agent that has not met the node
            await here.until(
                lambda: fleet.received and f"{NEW:016x}" in fleet.rows, "the row after a full frame"
            )
            here.client.put(delta([row("alpha.compute.abcdef", NEW, cpu=0.3)]))
            await here.until(
                lambda: fleet.rows[f"{NEW:016x}"].fields.source == "gossip", "its own mesh's row"
            )
            here.client.put(delta(gone=[f"{NEW:016x}"]))
            await here.until(lambda: f"{NEW:016x}" not in fleet.rows, "it to go when its mesh says so")
            here.client.put(delta())
            await here.shows("Hosts 15 ")

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "printed", "stays"),
    [
        (
            SpawnFailed(2, "the node ended: mesh alpha: key is \x1b[31mdamaged; see /l"),
            "damaged; see /l",
            False,
        ),
        (
            Unreachable("process 9 is running but did not respond within 10 s; see /l"),
            "process 9 is running",
            True,
        ),
        (LocalError("no room on the disk"), "failed: no room on the disk", True),
        (RuntimeError("boom"), "failed: RuntimeError: boom", True),
    ],
)
def test_start_that_fails_tells_the_last_words_and_shows_no_node_that_is_gone(
    answer: Exception, printed: str, stays: bool
) -> None:
    async def main() -> None:
        spawner = FakeSpawner(answer)
        async with console(wide_frame(), spawner=spawner) as here:
            await spawn(here)
            await here.shows("Hosts 16 ")
            spawner.go.set()
            await here.shows(printed)
            await here.shows("Hosts 16 " if stays else "Hosts 15 ")
            assert "\x1b" not in here.text

    asyncio.run(main())


@pytest.mark.slow
def test_started_node_that_ends_unheard_of_leaves_the_fleet() -> None:
    async def main() -> None:
        spawner = FakeSpawner()
        async with console(wide_frame(), spawner=spawner) as here:
            await spawn(here)
            spawner.go.set()
            await here.shows("Hosts 16 ", "done, answers")
            spawner.process.running = False
            here.client.put(delta())
            await here.shows("Hosts 15 ")

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "printed"),
    [
        (("shift+tab", "tab", "ctrl+u", "=delta"), "no keys for delta"),
        (("ctrl+u",), "no keys for"),
        (("tab", "ctrl+u", "=Not A Kind"), "not a kind"),
    ],
)
def test_mesh_without_keys_and_a_bad_kind_are_refused_in_the_panel(
    keys: tuple[str, ...], printed: str
) -> None:
    async def main() -> None:
        spawner = FakeSpawner()
        async with console(wide_frame(), spawner=spawner) as here:
            await spawn(here, *keys)
            await here.shows(printed, "Start a node here")
            assert spawner.began == []
            await here.press("escape")
            await here.hides("Start a node here")

    asyncio.run(main())


@pytest.mark.slow
def test_default_mesh_is_the_one_of_the_view_only_where_this_home_has_its_keys() -> None:
    async def main() -> None:
        spawner = FakeSpawner()
        async with console(wide_frame(), spawner=spawner) as here:
            await here.press(":view_meshes", "G")
            await here.shows("Meshes 5")
            for name, given_mesh in (("beta", "beta"), ("delta", "alpha")):
                await here.press("escape", "/", f"={name}", "enter")
                await spawn(here)
                assert spawner.began[-1] == (given_mesh, "compute")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("options", "printed"),
    [
        ({"spawner": FakeSpawner, "read_only": True}, "read-only mode: nodes can't be started"),
        ({}, "no configuration folder here: a node can't be started"),
        ({"spawner": lambda: FakeSpawner(known=[])}, "there is no mesh yet: `qd init` creates one"),
    ],
)
@pytest.mark.slow_variants
def test_impossible_start_is_not_offered_and_says_why(options: dict[str, Any], printed: str) -> None:
    async def main() -> None:
        made = {key: value() if callable(value) else value for key, value in options.items()}
        async with console(wide_frame(), **made) as here:
            await here.press(":spawn")
            await here.shows(printed)
            assert here.app.overlays.current is None

    asyncio.run(main())


def test_console_on_an_agent_of_another_home_starts_nothing_and_says_where_to() -> None:
    async def main() -> None:
        spawner = FakeSpawner()
        spawner.is_foreign = True
        async with console(wide_frame(), spawner=spawner) as here:
            await here.press(":spawn")
            await here.shows(
                "alpha.console.31aa90 uses another configuration folder", "uses another configuration folder"
            )
            assert spawner.began == []

    asyncio.run(main())


def test_read_only_switched_on_in_the_dialog_still_holds() -> None:
    async def main() -> None:
        spawner = FakeSpawner()
        async with console(wide_frame(), spawner=spawner) as here:
            await here.press(":spawn")
            here.app.ops.toggle_read_only()
            await here.press("enter")
            await here.shows("read-only mode was switched on")
            assert spawner.began == []

    asyncio.run(main())


def test_agent_is_of_another_home_only_without_a_run_entry_here(tmp_path: Path) -> None:
    spawner = Spawner(home_with_meshes(tmp_path / "home"))
    assert spawner.meshes() == ["alpha"]
    assert spawner.is_remote(SimpleNamespace(entry=None, id="00"))
    assert not spawner.is_remote(SimpleNamespace(entry=object(), id="00"))


@pytest.mark.fleet
def test_real_node_answers_is_noted_and_is_reaped_when_it_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = home_with_meshes(tmp_path / "home")
    for key, value in {"QD_HOME": str(home.root), "QD_NO_MDNS": "1", "QD_BIND": "127.0.0.1"}.items():
        monkeypatch.setenv(key, value)

    async def main() -> None:
        spawner = Spawner(home)
        started = await spawner.start("alpha", "broker")
        try:
            found = await spawner.wait_until_ready(started)
            assert (found["id"], found["name"]) == (started.id, started.name)
            assert [e.addr for e in SpawnRegistry(home).entries()] == [found["addr"]]
        finally:
            os.kill(started.process.pid, signal.SIGTERM)
            async with asyncio.timeout(60):
                while started.running:  # noqa: ASYNC110 (a child's end is no event)
                    await asyncio.sleep(0.02)
        with pytest.raises(ProcessLookupError):
            os.kill(started.process.pid, 0)
        with pytest.raises(LocalError, match="this machine has alpha"):
            await spawner.start("nosuch", "broker")

    asyncio.run(main())
