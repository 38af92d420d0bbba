"""Tests of the Daemons, Failures and Logs views on the screen, and of the keys for admin ops."""

import asyncio
import re
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agent.protocol.lists.listing import Listing
from agent.views.lists.daemons import Daemons
from discovery.errors import Refused, Unreachable
from tests.tui.console.console_fixture import NORMAL, WIDE, console
from tests.tui.console.fake_context import FakeContext, in_event_loop, tick
from tests.tui.console.fake_lists import daemons
from tests.tui.console.fake_nodes import delta, first_frame, fleet, row
from tui.console.polls import fleet_poll, log_poll

BROKER = f"{0x77B1E9:016x}"
CRASHER = f"{BROKER}/crasher"


@pytest.mark.parametrize("size", [NORMAL, WIDE])
@pytest.mark.slow_variants
def test_daemons_are_shown_trouble_first_with_why_and_for_how_long(size: tuple[int, int]) -> None:
    async def main() -> None:
        async with console(size=size) as here:
            await here.press("4")
            await here.shows(
                "Services 11", "● 3  ◐ 1  ! 1  □ 2  ○ 1  ▽ 1  ↻ 1  ✕ 1", "exit status 1, restarts in 4:"
            )
            line = here.line("crasher ")
            assert "✕" in line and "crash looping" in line and " 4:" in line and "alpha.broker.77b1e9" in line
            await here.shows("unhealthy", "no watchdog for 30 s", "held back: cordoned", "0s old")
            assert all(len(text) == size[0] for text in here.text.splitlines())

    asyncio.run(main())


def test_daemons_are_asked_for_while_shown_and_never_while_hidden(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fleet_poll, "EVERY_S", 0.0)

    async def main() -> None:
        async with console() as here:
            assert here.client.polled == []
            await here.press("4")
            await here.shows("crasher")
            asked = len(here.client.polled)
            here.app._tick()
            await here.until(lambda: len(here.client.polled) > asked, "the next question")
            await here.press("1")
            await here.shows("problems first")
            seen = len(here.client.polled)
            for _ in range(3):
                here.app._tick()
                here.app.navigator.views["daemons"].folded(_change())
            await asyncio.sleep(0)
            assert len(here.client.polled) == seen

    asyncio.run(main())


def _change() -> Any:
    from agent.views.fleet.fleet_state import FleetChange

    return FleetChange(full=True)


def test_silent_nodes_are_named_and_a_failed_answer_keeps_the_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fleet_poll, "EVERY_S", 0.0)

    async def main() -> None:
        async with console(size=WIDE) as here:
            here.client.silent = ["alpha.compute.5d20bb"]
            await here.press("4")
            await here.shows(
                "1 silent: alpha.compute.5d20bb", "no response from 1 host: alpha.compute.5d20bb: their data"
            )
            here.client.daemon_rows = Unreachable("the line is cut")
            here.app._tick()
            await here.shows("no response")
            assert "crasher" in here.text

    asyncio.run(main())


def test_empty_daemons_and_failures_say_why_and_what_to_press() -> None:
    async def main() -> None:
        async with console() as here:
            here.client.daemon_rows, here.client.failure_rows = [], []
            await here.press("4")
            await here.shows("No service has failed", "v shows all services", "qd apply SPEC.toml")
            await here.press(":view_failures")
            await here.shows("no recent failures on any reachable host", "4 shows the services")
            await here.press(":view_logs")
            await here.shows("no log selected", "l merges their logs")

    asyncio.run(main())


def test_failures_show_gate_retry_and_replica_and_open_the_node() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press(":view_failures")
            await here.shows("Failures 5", "retry 0:0", "retry 4:3")
            await here.press("down")
            await here.shows("from the copy on alpha.broker.11c3a0")
            await here.press("enter")
            await here.shows("› alpha.compute.9e02f1")
            await here.press("escape")
            await here.shows("Failures 5")

    asyncio.run(main())


def test_log_key_on_a_daemon_follows_its_log_until_the_view_is_left() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("4")
            await here.shows("crasher")
            await here.press("l")
            await here.shows(
                "Logs crasher on alpha.broker.77b1e9  6 lines", "following", "Traceback (most recent"
            )
            assert here.client.followed == {CRASHER: 1}
            here.client.logs[CRASHER].put_nowait({"at_ms": 9e15, "line": "ERROR [bold]boom\x1b[2J"})
            await here.shows("ERROR [bold]boom", "7 lines")
            await here.press("-")
            await here.shows("Services 11")
            await here.until(lambda: here.client.followed == {CRASHER: 0}, "the stream to end")
            await here.press(":view_logs")
            await here.until(lambda: here.client.followed == {CRASHER: 1}, "the stream again")
            await here.shows("7 lines")

    asyncio.run(main())


@pytest.mark.slow
def test_marked_daemons_and_nodes_are_followed_side_by_side() -> None:
    async def main() -> None:
        async with console(size=WIDE) as here:
            await here.press("4", "/", "=name:web", "enter")
            await here.shows("Services 2 of 11")
            await here.press("*", "l")
            await here.shows("Logs 2 logs  12 lines", "alpha.gateway.4f1a77/web", "alpha.broker.11c3a0/web")
            await here.press("1", "/", "=0ad412", "enter", "space", "l")
            await here.shows("Logs events of alpha.broker.0ad412", "control.received")
            assert set(here.client.followed.values()) == {0}

    asyncio.run(main())


def test_log_is_narrowed_by_level_and_searched_to_and_fro() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("4")
            await here.shows("crasher")
            await here.press("l")
            await here.shows("6 lines")
            await here.press("v")
            await here.shows("3 of 6 lines  level:warn,error")
            await here.press("v", "v")
            await here.shows("  6 lines")
            await here.press("F", "=crasher", "enter")
            await here.shows("find crasher")
            cursor = here.app.navigator.current.cursor_id
            assert cursor() == "2", "the newest of two"
            await here.press("N")
            assert cursor() == "0"
            await here.press("n", "n")
            assert cursor() == "0"
            await here.press("F", "ctrl+u", "=nowhere", "enter")
            await here.shows("'nowhere' not found in the lines shown")

    asyncio.run(main())


@pytest.mark.slow
def test_log_that_can_not_be_followed_says_why_and_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_poll, "RETRY_S", 600.0)

    async def main() -> None:
        async with console() as here:
            await here.press(":", "=logs from:alpha.broker.77b1e9/crasher", "enter")
            await here.shows("6 lines")
            here.client.logs[CRASHER].put_nowait(Unreachable("alpha.broker.77b1e9: it has gone"))
            await here.shows("it has gone; trying again")
            monkeypatch.setattr(log_poll, "RETRY_S", 0.0)
            here.app._tick()
            await here.until(lambda: here.client.followed[CRASHER] == 1, "the stream again")
            assert "6 lines" in here.text
            await here.press(":", "=logs from:alpha.nobody.1/x", "enter")
            await here.shows("no such host")

    asyncio.run(main())


ADMIN = (
    (":cordon", "cordon", "Cordon 1 host", "takes no new work"),
    (":uncordon", "uncordon", "Uncordon 1 host", "nothing to do: is not cordoned"),
    ("M", "maintenance_exit", "Take 1 host out of maintenance", "is not in maintenance"),
    (":restart_daemons", "restart_daemons", "Restart all daemons of 1 host", "no daemon runs there"),
    (
        ":clear_avoid",
        "clear_avoid",
        "Clear the list of slow hosts that 1 host avoids",
        "clears its list of hosts to avoid",
    ),
    (
        ":invalidate_placement",
        "invalidate_placement",
        "Choose new hosts for the copies that 1 host manages",
        "chooses new hosts for the copies",
    ),
)


@pytest.mark.slow
def test_admin_op_is_told_in_words_and_sent_after_enter() -> None:
    async def main() -> None:
        async with console(size=(80, 40)) as here:
            await here.press("down")
            for key, verb, title, printed in ADMIN:
                sent = len(here.client.ops)
                await here.press(key)
                await here.shows(title, printed, "Enter to confirm")
                assert len(here.client.ops) == sent
                await here.press("enter")
                await here.until(lambda sent=sent: len(here.client.ops) > sent, verb)
                assert here.client.ops[-1] == (verb, BROKER, {})
            await here.press("o")
            await here.shows("maintenance exit alpha.broker.77b1e9  done", "clear avoid alpha.broker.77b1e9")

    asyncio.run(main())


@pytest.mark.slow
def test_maintenance_asks_for_a_deadline_and_names_the_daemons_that_stop() -> None:
    async def main() -> None:
        rows = [row("alpha.broker.77b1e9", 0x77B1E9, daemons={"running": 1, "total": 2}), *fleet()[:2]]
        async with console(first_frame(rows)) as here:
            here.client.doc = {"daemons": daemons()[3:5], "answered_by": "alpha.broker.77b1e9"}
            await here.press("m")
            await here.shows("Put 1 host into maintenance", "Deadline  10m", "1 daemon stops (ingest)")
            await here.press("ctrl+u", "=15m", "enter")
            await here.until(lambda: here.client.ops)
            assert here.client.ops == [("maintenance_enter", BROKER, {"deadline_ms": 900_000})]

    asyncio.run(main())


def test_replicas_to_drop_are_picked_from_what_the_node_holds() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("down", ":drop_replicas")
            await here.shows("alpha.console.31aa90 knows of none")
            held = [
                {"chain": c, "holders": ["alpha.broker.77b1e9", "x"], "held": 2, "desired": 3}
                for c in ("orders", "users")
            ]
            here.client.doc = {"replicas": held, "answered_by": "alpha.broker.77b1e9"}
            await here.press(":drop_replicas")
            await here.shows("Drop which copies of alpha.broker.77b1e9?", "[ ] orders", "2 of 3 held")
            await here.press("enter")
            await here.shows("nothing selected")
            await here.press("down", "space", "enter")
            await here.shows("Drop copies of 1 host", "deletes its copies of users (2 of 3 held now)")
            await here.press("enter")
            await here.until(lambda: here.client.ops)
            assert here.client.ops == [("drop_replicas", BROKER, {"chains": ["users"]})]

    asyncio.run(main())


@pytest.mark.slow
def test_ops_do_not_work_where_rows_are_no_nodes() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("4")
            await here.shows("crasher")
            await here.press(":restart_daemons", "X", ":cordon")
            assert here.app.overlays.current is None
            await here.press("H")
            await here.shows("› alpha.broker.77b1e9")
            await here.press(":cordon")
            await here.shows("Cordon 1 host")

    asyncio.run(main())


@pytest.mark.slow
def test_op_is_found_by_the_words_of_the_command_line() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("down", ":", "=maintenance exit", "enter")
            await here.shows("Take 1 host out of maintenance")
            await here.press("escape", ":", "=restart-daemons", "enter")
            await here.shows("Restart all daemons of 1 host")

    asyncio.run(main())


@pytest.mark.slow
def test_node_page_shows_daemons_and_held_back_actions_with_countdowns() -> None:
    async def main() -> None:
        async with console(size=(100, 90)) as here:
            here.client.doc |= {  # type: ignore[operator]
                "answered_by": "alpha.broker.77b1e9",
                "daemons": daemons()[3:5],
                "wants": [{"kind": "start_daemon", "target": "crasher", "age_ms": 28_000}],
                "held_back": [{"what": "start daemon crasher", "reason": "crash-looping", "in_ms": 272_000}],
                "backpressure": True,
            }
            await here.press("down", "enter")
            await here.shows("BUSY")
            await here.press("enter")
            while here.app.navigator.current.details.focused_name != "pending":
                await here.press("right")
            await here.shows(
                "start daemon crasher, wanted for 28s",
                "start daemon crasher: crash-looping  in 4:32",
                "queue 4,210 behind",
            )

    asyncio.run(main())


def test_fleet_at_80_cells_tells_maintenance_and_cordon_of_the_selected_host() -> None:
    async def main() -> None:
        async with console() as here:
            changed = [
                row("alpha.broker.0ad412", 0x0AD412, state="draining", maintenance="entering_maintenance",
                    maintenance_until_ms=552_900, reason="entering maintenance: 1 daemon running (web)"),
                row("alpha.compute.e91b04", 0xE91B04, cordoned=True),
            ]  # fmt: skip
            here.client.put(delta(changed))
            await here.press("down", "down")
            await here.shows(" left, entering maintenance")
            await here.press("/", "=e91b04", "enter")
            await here.shows("cordoned: takes no new work")

    asyncio.run(main())


@pytest.mark.slow
def test_age_of_an_answer_stays_in_the_title_whatever_filter_and_order_stand_there() -> None:
    async def main() -> None:
        async with console(size=NORMAL) as here:
            await here.press("4")
            await here.shows("Services 11")
            await here.press(":", "=daemons state:crash_looping sort:-restarts @alpha", "enter")
            await here.until(lambda: re.search(r"1 of \d+ .* \ds old", here.line("  @alpha")))
            long = "=daemons node:/alpha.*/ health:healthy restarts<9 state:running sort:-restarts @alpha"
            await here.press(":", long, "enter")
            await here.until(lambda: re.search(r" \ds old ─╮$", here.line("  @alpha")), "its age")

    asyncio.run(main())


def test_daemon_of_a_dead_node_is_shown_without_ops() -> None:
    async def main() -> None:
        async with console() as here:
            why = "no node can run it: web1 is dead"
            lost = {"name": "redis", "mesh": "alpha", "state": None, "wanted": 1, "placed": 0, "reason": why}
            here.client.daemon_rows = [lost]
            await here.press("4")
            await here.shows("0 of 1", why)
            await here.press("x")
            await here.shows("no service selected")
            await here.press("enter")
            await here.shows("0 of 1")

    asyncio.run(main())


def test_first_screen_shows_no_trouble_from_before_another_view_was_open_for_long() -> None:
    async def main() -> None:
        async with console(lookout=True) as here:
            await here.shows("crasher")
            lookout = here.app.navigator.views["fleet"].problem_poll
            lookout._shown_at -= 60
            lookout.beat()
            assert not any(lookout.lists(None).values()) and not lookout.is_complete
            await here.until(lambda: lookout.lists(None)["daemons"], "fresh rows")

    asyncio.run(main())


def test_large_list_appears_whole_and_supersedes_a_partial_one() -> None:
    size = fleet_poll.LARGE_ROWS + 1
    model = Daemons()
    shown_sizes = []

    def listing(count: int) -> Listing:
        return Listing([{"name": f"web-{number}", "state": "running"} for number in range(count)])

    async def main() -> None:
        async def ask(client: Any) -> Listing:
            poll.show_partial(listing(size))
            await asyncio.sleep(0)
            assert not model.rows
            return listing(2 * size)

        async with console() as here:
            view = here.app.navigator.current
            poll = fleet_poll.FleetPoll(
                here.app.ctx, view, model, ask, lambda: shown_sizes.append(len(model.rows))
            )
            poll.beat()
            await poll.finished()

    asyncio.run(main())
    assert shown_sizes == [2 * size]


def test_poll_state_goes_from_loading_to_partial_to_ready_to_error() -> None:
    async def main() -> None:
        async with console() as here:
            ctx = here.app.ctx
            fetch = AsyncMock(side_effect=[Listing(), Unreachable("no route")])
            poll = fleet_poll.FleetPoll(ctx, here.app.navigator.current, ctx.daemons, fetch, lambda: None)
            assert poll.state is fleet_poll.LoadState.LOADING
            poll.show_partial(Listing())
            await here.until(lambda: poll.state is fleet_poll.LoadState.PARTIAL)
            for expected in (("READY", ""), ("ERROR", "no route")):
                poll.beat(at_once=True)
                await poll.finished()
                assert (poll.state.name, poll.error) == expected

    asyncio.run(main())


@in_event_loop
async def test_poll_has_one_request_in_flight_and_is_due_at_once_after_a_stop():
    poll = fleet_poll.Poll(asyncio.get_running_loop().time)
    work = AsyncMock(side_effect=asyncio.Event().wait)
    await tick(partial(poll.run, 1, work), 3)
    assert work.await_count == 1
    poll.stop()
    await tick(partial(poll.run, 60, work))
    assert work.await_count == 2


@in_event_loop
async def test_poll_reports_each_failure_and_recovers():
    ctx = FakeContext()
    responses = [
        Refused("busy", "too many calls"),
        KeyError("rows"),
        Listing(more={fleet_poll.PENDING: ["edge"]}),
    ]
    poll = fleet_poll.FleetPoll(ctx, ctx.view, ctx.daemons, AsyncMock(side_effect=responses), Mock())
    await tick(poll.beat)
    assert poll.error == "too many calls"
    await tick(partial(poll.beat, at_once=True))
    assert poll.error == "KeyError: 'rows'"
    await tick(poll.beat)
    assert (poll.state.name, poll.error) == ("PARTIAL", "")
    poll.reset()
    assert poll.state.name == "LOADING"
