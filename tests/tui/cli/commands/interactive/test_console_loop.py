"""The console's event loop."""

import asyncio
import contextlib
import selectors
import socket
import time

from tui.cli.commands.interactive.console_loop import MAX_BACKLOG_S, RoundRobinSelector, run_console


def test_busy_sockets_take_turns_and_a_task_runs_between_any_two() -> None:
    served: list[int] = []

    async def main() -> int:
        loop = asyncio.get_running_loop()
        with contextlib.ExitStack() as cleanup:
            for number in range(3):
                reader, writer = map(cleanup.enter_context, socket.socketpair())
                writer.send(b"never read")
                loop.add_reader(reader, served.append, number)
                cleanup.callback(loop.remove_reader, reader)
            while len(served) < 6:
                count_before = len(served)
                await asyncio.sleep(0)
                assert len(served) <= count_before + 1
        return 0

    assert run_console(main()) == 0
    assert sorted(served) == [0, 0, 1, 1, 2, 2]


def test_lasting_backlog_is_read_at_once() -> None:
    one, other = socket.socketpair()
    with one, other, RoundRobinSelector() as selector:
        selector.register(one, selectors.EVENT_WRITE)
        selector.register(other, selectors.EVENT_WRITE)
        assert len(selector.select(0)) == 1
        time.sleep(2 * MAX_BACKLOG_S)
        assert len(selector.select(0)) == 2
