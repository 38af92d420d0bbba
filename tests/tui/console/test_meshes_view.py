"""Tests of several meshes in the console: the Meshes view, and the effect of other meshes on the fleet, the map and
the panels."""

import asyncio
import re
from typing import Any

import pytest

from tests.tui.console.console_fixture import NORMAL, WIDE, console
from tests.tui.console.fake_meshes import mesh, meshes, remote_row, rows_of_all_meshes, wide_frame
from tests.tui.console.fake_nodes import delta, first_frame, row
from tests.tui.console.snapshot import assert_snapshot, sample_console

EVIL = {"pub": "SHA256:evil", "publisher": "[bold]\x1b[31mbeta.gateway.666", "age_ms": 3_000}


def meshes_with(name: str, **changes: Any) -> list[dict[str, Any]]:
    """Returns the meshes with one of them changed."""
    return [m | changes if m["mesh"] == name else m for m in meshes()]


@pytest.mark.parametrize("size", [NORMAL, WIDE])
@pytest.mark.slow_variants
def test_view_of_meshes_shows_every_mesh_and_says_what_is_wrong_with_it(size: tuple[int, int]) -> None:
    async def main() -> None:
        async with console(wide_frame(meshes=meshes_with("beta", impostors=[EVIL])), size=size) as here:
            await here.press(":view_meshes")
            await here.shows(
                "Meshes 5  217 hosts  1 expired",
                "another key publishes beta (not shown): check who has your backbone key",
                "its hosts are unreachable",
                "counts only: it must list this mesh's key",
            )
            assert re.search(r"expired \d+s|expired 1m", here.line("? delta"))
            assert re.search(r"⚑ \d+s|overdue \d+s", here.line("gateway.b03c21"))
            assert re.search("●5 ↻1 ▽1 ◐1 ✕1 +gateway.4f1a77", here.line("! alpha"))
            names = re.findall(r"(?m)^│ [!●○] (\w+) .*%", here.text)
            assert names == ["beta", "alpha", "gamma", "omega"]
            assert "/ filter" in here.text

    asyncio.run(main())


def test_lease_counts_down_and_age_goes_up_while_no_frame_comes() -> None:
    async def main() -> None:
        async with console(wide_frame()) as here:
            await here.press(":view_meshes")
            await here.shows("gateway.b03c21")
            start = here.app.ctx.fleet.directory.rows["beta"].received
            for text, age_s in (("⚑ 3s", 2.0), ("overdue 2s", 7.0)):
                here.app.navigator.current.grid.clock = lambda s=age_s: start + s  # type: ignore[attr-defined]
                here.app._tick()
                await here.until(lambda text=text: text in here.line("gateway.b03c21"), text)
            assert any(f" {age}s" in here.line("gateway.b03c21") for age in (7, 8))

    asyncio.run(main())


def test_enter_on_a_mesh_narrows_the_fleet_and_minus_goes_back_to_it() -> None:
    async def main() -> None:
        async with console(wide_frame(), size=WIDE) as here:
            await here.press(":view_meshes", "/", "=beta", "enter", "enter")
            await here.shows("Hosts 4 of 15  @beta", "⚑ gateway.b03c21")
            assert "alpha.broker" not in here.text.split("HOST")[1]
            await here.press("-")
            await here.shows("Meshes 1 of 5  beta")

    asyncio.run(main())


def test_mesh_that_tells_only_counts_leaves_an_empty_fleet_that_says_why() -> None:
    async def main() -> None:
        async with console(wide_frame()) as here:
            await here.press(":", "=fleet @omega", "enter")
            await here.shows("omega: counts only: it must list this mesh's key", "Esc clears the filter")
            await here.press("escape")
            await here.shows("Hosts 15 ─")

    asyncio.run(main())


@pytest.mark.slow
def test_empty_view_of_meshes_says_why() -> None:
    async def main() -> None:
        async with console(first_frame()) as here:
            await here.press(":view_meshes")
            await here.shows("alpha.console.31aa90 reports no meshes", "1 shows its hosts")
        async with console(wide_frame()) as here:
            await here.press(":view_meshes", "/", "=nosuch", "enter")
            await here.shows("no mesh matches nosuch", "Esc clears the filter")

    asyncio.run(main())


def test_alarm_words_stay_in_the_header_of_every_view_and_go_when_it_is_over() -> None:
    async def main() -> None:
        bad = meshes_with("beta", impostors=[EVIL])
        bad[0] |= {"backbone": "pool (nats away)"}
        async with console(wide_frame(meshes=bad)) as here:
            for key in ("1", "2", "3", "7"):
                await here.press(key)
                await here.shows("IMPOSTOR  MESH EXPIRED  NATS AWAY")
            here.client.put(delta(meshes=[m for m in meshes() if not m["expired"]], gone=DELTA))
            await here.hides("IMPOSTOR")
            await here.hides("EXPIRED")

    asyncio.run(main())


DELTA = [row["id"] for row in rows_of_all_meshes() if row["mesh"] == "delta"]


def test_nodes_of_an_expired_mesh_stand_below_known_trouble_dimmed_and_out_of_sight() -> None:
    async def main() -> None:
        async with console(wide_frame(), size=WIDE) as here:
            await here.shows("? delta.broker.de17b1")
            lines = here.text.splitlines()
            at = {name: next(n for n, line in enumerate(lines) if name in line) for name in (
                "alpha.broker.77b1e9", "delta.broker.de17b1", "alpha.broker.11c3a0")}  # fmt: skip
            assert at["alpha.broker.77b1e9"] < at["delta.broker.de17b1"] < at["alpha.broker.11c3a0"]
            grid = here.app.navigator.current.grid  # type: ignore[attr-defined]
            y = at["delta.broker.de17b1"] - grid.region.y
            roles = {role for text, role in grid._line(y, 0)[0] if text.strip()}
            assert roles == {"dim"}
            await here.press("/", "=de17b1", "enter")
            await here.shows(": no reports from mesh delta")

    asyncio.run(main())


def test_holder_of_a_lease_is_marked_in_the_fleet_and_the_mark_moves_with_it() -> None:
    async def main() -> None:
        async with console(wide_frame(), size=(220, 45)) as here:
            await here.shows("⚑ publisher")
            assert "⚑ publisher" in here.line("alpha.gateway.4f1a77  gateway")
            assert "⚑" not in here.line("alpha.console.31aa90")
            here.client.put(
                delta(
                    meshes=meshes_with(
                        "alpha", publisher={"id": f"{0x31AA90:016x}", "name": "alpha.console.31aa90"}
                    )
                )
            )
            await here.press("v")
            await here.until(lambda: "⚑" in here.line("alpha.console.31aa90  console"), "the mark")
            assert "you" in here.line("alpha.console.31aa90  console")
            assert "⚑" not in here.line("alpha.gateway.4f1a77  gateway")

    asyncio.run(main())


def test_page_of_a_node_of_another_mesh_says_who_tells_of_it_and_how_it_is_reached() -> None:
    async def main() -> None:
        async with console(wide_frame(), size=WIDE) as here:
            await here.press(":", "=gamma.console.6b2f00", "enter", "i")
            await here.shows(
                "gamma › gamma.console.6b2f00",
                "–, not measured: the node is in another mesh",
                "by relay, 42ms",
                "known from  gamma.console.6b2f00",
                "gamma.console.6b2f00",
                "⚑ publisher",
            )

    asyncio.run(main())


def test_map_shows_every_mesh_and_the_same_keys_act_on_a_card_of_another() -> None:
    async def main() -> None:
        async with console(wide_frame(), size=WIDE) as here:
            await here.press("2")
            await here.shows("─ beta ", "─ gamma ", "─ omega ", "42ms relayed", "gateway.b03c21 ⚑")
            await here.press("right", "G", "X")
            await here.shows(
                "Kill 1 host",
                "gamma.console.6b2f00",
                "every host of gamma: the mesh shuts down",
                "Reached: gamma by relay, 42ms.",
                "Type 1 to confirm",
            )

    asyncio.run(main())


@pytest.mark.slow
def test_kill_of_publisher_names_its_successor_or_that_there_is_none() -> None:
    async def main() -> None:
        async with console(wide_frame(), size=WIDE) as here:
            await here.press("/", "=gateway.4f1a77 !state:dead", "enter", "X")
            await here.shows("alpha.console.31aa90 then publishes its mesh")
            await here.press("escape", "escape", "/", "=beta.gateway", "enter", "X")
            await here.shows(
                "another host then publishes its mesh",
                "Type 1 to confirm",
            )

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("size", [NORMAL, WIDE])
def test_hostile_meshes_are_shown_as_plain_text_everywhere(size: tuple[int, int]) -> None:
    name = "[red]x[/]\x1b[2J\u202e"
    by = {"id": "ff", "name": "[link=evil]p\x07\n\x1b]0;t\x07", "addr": "[b]"}
    evil = mesh(
        "x", 3, 9, mesh=name, publisher=by, impostors=[EVIL], reason="[blink]\x1b[5m", backbone="[i](\x1b[7m)"
    )
    node = remote_row("[reverse]\x1b[7mn", 0xE1, mesh=name)

    async def main() -> None:
        async with console(
            wide_frame(meshes=[*meshes(), evil], rows=[*rows_of_all_meshes(), node]), size=size
        ) as here:
            await here.press(":view_meshes")
            await here.shows("[red]x[/][2J", "IMPOSTOR")
            seen = here.text
            for key in ("2", "1", "0"):
                await here.press(key)
                await here.shows("IMPOSTOR")
                seen += here.text
            assert not {"\x1b", "\x07", "\u202e", "\r"} & set(seen)
            await here.press(":view_meshes", "enter")
            await here.shows("nothing to open")

    asyncio.run(main())


def test_meshes_are_readable_without_colour_and_in_ascii(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_COLOR", "1")

    async def main() -> None:
        async with console(wide_frame(), glyphs="ascii") as here:
            for key, printed in ((":meshes", "L "), ("2", "L "), ("1", "EXPIRED")):
                await here.press(key)
                await here.shows(printed)
                assert here.text.isascii(), [c for c in here.text if not c.isascii()]
            await here.press(":view_meshes")
            await here.shows("expired ", "?3")

    asyncio.run(main())


@pytest.mark.slow
def test_palette_help_and_locators_know_the_meshes() -> None:
    async def main() -> None:
        async with console(wide_frame(), size=(100, 150)) as here:
            await here.press(":view_meshes", "?")
            await here.shows("Help · Meshes", "time left on the publisher's lease")
            await here.press("escape", ":", "=meshes sort:-nodes nodes>3", "enter")
            await here.shows("Meshes 3 of 5", "by hosts down")
            await here.press("s")
            await here.shows("by states")
            await here.press("1", "ctrl+p", "=meshes", "enter")
            await here.shows("Meshes 3 of 5")

    asyncio.run(main())


def test_node_that_comes_while_newer_figures_wait_is_shown_with_them() -> None:
    async def main() -> None:
        async with console(wide_frame()) as here:
            here.client.put(delta([remote_row("beta.broker.d2c9f0", 0xD2C9F0, cpu=0.5)], meshes=meshes()))
            here.client.put(delta([remote_row("beta.broker.00beef", 0xBEEF)]))
            await here.shows("Hosts 16 ─")

    asyncio.run(main())


def test_nodes_of_one_name_in_two_meshes_have_their_mesh_beside_them_on_a_narrow_terminal() -> None:
    async def main() -> None:
        twins = [row("web-1", 7), {**row("web-1", 8), "mesh": "beta"}]
        async with console(first_frame(twins)) as here:
            await here.shows("MESH")
            shown = [line for line in here.text.splitlines() if "● web-1" in line]
            assert ["alpha" in line or "beta" in line for line in shown] == [True, True]

    asyncio.run(main())


def test_snapshot_with_the_second_mesh_selected() -> None:
    async def main() -> None:
        async with sample_console() as here:
            await here.press(":view_meshes")
            await here.shows("Details lab")
            await here.press("down")
            await assert_snapshot(here, "meshes-160x45")

    asyncio.run(main())
