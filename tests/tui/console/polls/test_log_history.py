"""Tests of logs that are longer than what the console holds: every line can be reached, and none is left out unsaid."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from agent.views.events.logs import GAP, LogBuffer, LogSource
from discovery.errors import Unreachable
from tests.tui.console.console_fixture import WIDE, Console, console
from tests.tui.console.fake_client import FakeClient
from tests.tui.console.fake_context import in_event_loop
from tests.tui.console.fake_nodes import WALL_MS, event, first_frame, fleet, row
from tui.console.polls import log_history, log_poll
from tui.console.polls.log_history import LineSearch, LogHistory
from tui.console.polls.log_poll import LogPoll

LINES = 3_000
STEP_MS = 20


@pytest.fixture(autouse=True)
def small_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_history, "WINDOW", 400)


def loud(count: int = LINES) -> list[tuple[int, str]]:
    """Returns one error and many other lines after it."""
    begin = WALL_MS - count * STEP_MS
    return [
        (begin + at * STEP_MS, f"request {at}" if at else "ERROR disk sda1 is failing") for at in range(count)
    ]


@asynccontextmanager
async def opening_log(**options: Any) -> AsyncIterator[Console]:
    """Yields a console at the moment in which it opens a loud log."""
    async with console(size=(130, 45), **options) as here:
        here.client.long_logs["crasher"] = loud()
        node = "alpha.broker.77b1e9"
        here.client.own_events = [
            event("daemon.crashed", node, -LINES * STEP_MS / 1000 + 10, daemon="crasher", reason="status 3")
        ]
        await here.press(":", f"=logs from:{node}/crasher", "enter")
        yield here


@asynccontextmanager
async def loud_log(**options: Any) -> AsyncIterator[Console]:
    async with opening_log(**options) as here:
        await here.shows(f"request {LINES - 1}", "following", ", the newest")
        yield here


def selected(here: Console) -> str:
    line = here.app.navigator.views["logs"].table.current
    return "" if line is None else str(line.text)


def shown(here: Console) -> list[str]:
    table = here.app.navigator.views["logs"].table
    return [table.items[line].text for line in table.order]


@pytest.mark.slow
def test_first_line_is_one_key_away_and_the_newest_one_too() -> None:
    async def main() -> None:
        async with loud_log() as here:
            assert GAP in shown(here)
            await here.press("g")
            await here.shows("ERROR disk sda1 is failing", "lines, 1 to 400")
            assert selected(here) == "ERROR disk sda1 is failing" and GAP not in shown(here)
            await here.press("f")
            await here.shows(f"request {LINES - 1}", "following")

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("begun", [False, True], ids=["before its first line", "after its first lines"])
@pytest.mark.parametrize(
    ("keys", "line"),
    [
        (("g",), "ERROR disk sda1 is failing"),
        (("F", "=sda1", "enter"), "ERROR disk sda1 is failing"),
        (("v", "v", "g"), "ERROR disk sda1 is failing"),
        (("T", "=TIME", "enter"), "request 1200"),
        (("<",), "-- crashed: status 3 --"),
        (("g", "G"), f"request {LINES - 1}"),
        (("g", "f"), f"request {LINES - 1}"),
    ],
    ids=lambda value: "".join(value) if isinstance(value, tuple) else "",
)
def test_key_pressed_while_a_log_opens_reaches_its_line(
    keys: tuple[str, ...], line: str, begun: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer, log = asyncio.Event(), FakeClient.log

    async def late_log(self: FakeClient, node: str, daemon: str, query: dict[str, Any]) -> AsyncIterator[Any]:
        await answer.wait()
        async for item in log(self, node, daemon, query):
            yield item

    monkeypatch.setattr(FakeClient, "log", late_log)
    monkeypatch.setattr(log_poll, "OPENING_S", 60.0)
    clock = datetime.fromtimestamp(loud()[1200][0] / 1000).strftime("%H:%M:%S")

    async def main() -> None:
        async with opening_log() as here:
            if begun:
                await here.shows(f"request {LINES - 1}", "following")
            await here.press(*(f"={clock}" if key == "=TIME" else key for key in keys))
            answer.set()
            await here.until(lambda: selected(here) == line and here.app.navigator.views["logs"]._gaps, line)

    asyncio.run(main())


def test_oldest_line_is_read_from_the_disk_if_the_newest_ones_are_late(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    daemon_log = FakeClient.daemon_log

    async def stalled(
        self: FakeClient, node: str, daemon: str, limit: int, follow: bool = False
    ) -> AsyncIterator[Any]:
        if follow:
            await asyncio.Event().wait()
        async for item in daemon_log(self, node, daemon, limit):
            yield item

    monkeypatch.setattr(FakeClient, "daemon_log", stalled)
    monkeypatch.setattr(log_poll, "OPENING_S", 0.0)

    async def main() -> None:
        async with opening_log() as here:
            await here.shows("Logs crasher")
            await here.press("g")
            await here.shows("ERROR disk sda1 is failing")

    asyncio.run(main())


def test_key_waits_no_longer_than_the_limit_for_a_host_that_is_silent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def no_answer(
        self: FakeClient, node: str, daemon: str, query: dict[str, Any]
    ) -> AsyncIterator[Any]:
        await asyncio.Event().wait()
        yield {}

    monkeypatch.setattr(FakeClient, "log", no_answer)
    monkeypatch.setattr(log_poll, "OPENING_S", 0.5)

    async def main() -> None:
        async with opening_log() as here:
            await here.press("g")
            await here.until(lambda: selected(here) == "-- crashed: status 3 --", "the first line here")

    asyncio.run(main())


@pytest.mark.slow
def test_every_line_is_passed_on_the_way_up_and_down() -> None:
    async def main() -> None:
        async with loud_log() as here:
            seen = {selected(here)}
            for key, last in (
                ("pageup", "ERROR disk sda1 is failing"),
                ("pagedown", f"request {LINES - 1}"),
            ):
                while selected(here) != last:
                    before = selected(here)
                    await here.press(key)
                    await here.until(lambda before=before: selected(here) != before, "another line")
                    lines = [line for line in shown(here) if line != GAP and not line.startswith("--")]
                    at = [0 if line.startswith("ERROR") else int(line.split()[1]) for line in lines]
                    if GAP not in shown(here):
                        assert at == list(range(at[0], at[0] + len(at)))
                        assert len(at) <= log_history.WINDOW
                    seen.update(lines)
                assert len(seen) == LINES
                seen.clear()

    asyncio.run(main())


def test_filter_says_that_it_has_not_searched_older_lines_and_finds_them() -> None:
    async def main() -> None:
        async with loud_log() as here:
            await here.press("/", "=99", "enter")
            await here.shows(" of the newest ", "older lines aren't searched: ↑ at the top finds more")
            newest = set(shown(here))
            await here.press(*["up"] * len(newest))
            await here.until(lambda: set(shown(here)) - newest, "an older match")
            await here.shows("older lines aren't searched")

    asyncio.run(main())


@pytest.mark.slow
def test_time_text_level_and_run_are_looked_for_on_the_disk() -> None:
    async def main() -> None:
        async with loud_log() as here:
            view = here.app.navigator.views["logs"]
            await here.press("F", "=request 777", "enter")
            await here.until(lambda: selected(here) == "request 777", "the line with the text")
            await here.press("N")
            await here.shows("no older line has 'request 777'")
            await here.press("f")
            await here.shows("following")
            view.jump(loud()[1234][0])
            await here.until(lambda: selected(here) == "request 1234", "the line of that time")
            await here.press("<")
            await here.until(lambda: selected(here) == "-- crashed: status 3 --", "the end of the run")
            await here.press("f", "v", "v")
            await here.shows("no line matches level:error", "looks for older lines")
            await here.press("up")
            await here.until(lambda: shown(here) == ["ERROR disk sda1 is failing"], "the only error")

    asyncio.run(main())


@pytest.mark.slow
def test_lines_that_came_while_the_agent_was_away_are_not_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_poll, "RETRY_S", 0.0)

    async def main() -> None:
        async with loud_log() as here:
            begin_ms = loud()[-1][0]
            here.client.long_logs["crasher"] += [(begin_ms + at, f"later {at}") for at in range(1, 1000)]
            here.client.logs["000000000077b1e9/crasher"].put_nowait(Unreachable("it has gone"))
            await here.shows("later 999")
            await here.until(lambda: "request 2999" not in shown(here), "no older lines directly above")
            lines = [line for line in shown(here) if not line.startswith("--")]
            assert lines == [f"later {at}" for at in range(500, 1000)] and GAP in shown(here)

    asyncio.run(main())


@pytest.mark.slow
def test_whole_log_is_saved(tmp_path: Path) -> None:
    async def main() -> None:
        async with loud_log(export_dir=tmp_path) as here:
            await here.press("e", "a")
            await here.shows(f"{LINES} lines saved")
            head, *saved = (tmp_path / "quarterdeck-logs.log").read_text().splitlines()
            assert head.startswith("# logs of ") and "; saved 20" in head
            assert [line.split("  ", 1)[1] for line in saved] == [line for _, line in loud()]

    asyncio.run(main())


@pytest.mark.slow
def test_reopened_stream_keeps_the_earlier_lines_and_repeats_none() -> None:
    async def main() -> None:
        async with console(size=WIDE) as here:
            lines = here.client.long_logs["crasher"] = loud(5)
            await here.press(":", "=logs from:alpha.broker.77b1e9/crasher", "enter")
            await here.shows("request 4")
            lines[:] = [*lines[3:], (WALL_MS, "after the break")]
            here.client.logs["000000000077b1e9/crasher"].put_nowait(Unreachable("it has gone"))
            await here.shows("after the break")
            expected = [text for _, text in loud(5)] + ["after the break"]
            assert [line for line in shown(here) if not line.startswith("--")] == expected

    asyncio.run(main())


@pytest.mark.parametrize(("scope", "mesh"), [(None, "alpha"), ("beta", "beta")])
def test_name_that_two_meshes_have_means_the_host_of_the_shown_mesh(scope: str | None, mesh: str) -> None:
    frame = first_frame([*fleet(), row("web-1", 1, mesh="alpha"), row("web-1", 2, mesh="beta")])

    async def main() -> None:
        async with console(frame, mesh=scope) as here:
            source = LogPoll(here.app.ctx, LogBuffer(), lambda: None).source("web-1/nginx")
            assert source is not None and source.mesh == mesh

    asyncio.run(main())


def test_several_logs_are_merged_without_a_gap() -> None:
    client = FakeClient()
    client.long_logs = {"loud": loud(2_000), "quiet": loud(2_000)[::100]}
    sources = [LogSource("0a", "web-1", "lab", name) for name in client.long_logs]

    async def main() -> None:
        past = LogHistory(client, sources)
        first = await past.to_first()
        seen = {line.id for line in past.lines}
        assert first == past.lines[0].id
        while not past.at_end or past.lines[-1].text != "request 1999":
            await past.newer()
            keys = [line.key for line in past.lines]
            assert keys == sorted(keys)
            seen |= {line.id for line in past.lines}
        assert len(seen) == 2_020

    asyncio.run(main())


def test_line_without_a_time_is_found_among_other_logs() -> None:
    client = FakeClient()
    client.long_logs = {"loud": loud(2_000), "other": loud(2_000)}
    client.long_logs["loud"][900] = (None, "boom")  # type: ignore[call-overload]
    sources = [LogSource("0a", "web-1", "lab", name) for name in client.long_logs]

    async def main() -> None:
        past = LogHistory(client, sources)
        found = await past.find(LineSearch(lambda line: True, "boom"), -1)
        texts = [line.text for line in past.lines]
        assert found in {line.id for line in past.lines if line.text == "boom"}
        assert texts.count("request 899") == texts.count("request 901") == 2

    asyncio.run(main())


@in_event_loop
async def test_history_searches_pages_and_finds_runs_outside_its_window():
    client = FakeClient()
    client.long_logs["web"] = loud(1000)
    client.own_events = [
        event("daemon.crashed", "web-1", at_s, daemon="web", reason=f"at {at_s}") for at_s in (-18, -15, -1)
    ]
    history = LogHistory(client, [LogSource("1", "web-1", daemon="web")])

    async def reached(move):
        line_id = await move
        return next(line for line in history.lines if line.id == line_id)

    middle = await reached(history.to_time(WALL_MS - 500 * STEP_MS))
    assert (middle.text, history.numbers, history.at_end) == ("request 500", (301, 700), False)
    search = LineSearch(lambda line: line.text != "request 299", "99")
    for move, text in (
        (history.newer, "request 700"),
        (history.older, "request 499"),
        (partial(history.above, middle, 490), "request 499"),
        (partial(history.find, search, -1), "request 199"),
        (partial(history.find, search, 1), "request 499"),
        (partial(history.run_before, middle), "-- crashed: at -15 --"),
    ):
        line = await reached(move())
        assert line.text == text


@in_event_loop
async def test_search_before_the_backlog_arrives_reads_from_disk_and_follow_returns(monkeypatch):
    monkeypatch.setattr(log_poll, "BACKLOG", 10)
    async with console() as here:
        here.client.long_logs["web"] = loud(30)
        await here.press(":", "=logs from:alpha.broker.77b1e9/web", "enter", "F", "=sda1", "enter")
        await here.until(lambda: "sda1" in selected(here))
        await here.press("f")
        assert selected(here) == "request 29"
        assert GAP in shown(here)
        await here.press("pageup")
        await here.until(lambda: selected(here) == "request 19")
