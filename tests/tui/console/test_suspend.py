"""Tests that the console lends its terminal to another program and takes it back intact. Also tests ops on one row."""

import asyncio
import shlex
import termios
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from agent.system.home.spawn import NodeSlot, identity_of
from discovery.errors import Unreachable
from discovery.identity import id_text
from tests.tui.client.local.test_spawner import FakeSpawner
from tests.tui.console.console_fixture import WIDE, console
from tests.tui.console.fake_context import FakeContext, in_event_loop
from tests.tui.console.fake_nodes import first_frame, row
from tests.tui.console.terminal.test_terminal import LEFT_ALTERNATE, terminal
from tests.tui.fake_agent import home_with_meshes
from tui.client.local.spawner import slot_in_home
from tui.console.overlays import Overlays
from tui.console.suspend import Suspend

SHELL = """stty -echo raw; echo "SHELL $0 $*"; dd bs=1 count=3 2>/dev/null | od -An -tx1; printf '\\033[31mred'; exit 7"""
"""A program in place of ssh: it reads three bytes as they are typed, and leaves the terminal in a bad state."""
WITH_SHELL = f"""
async def shell(client, row, words):
    return ["sh", "-c", {SHELL!r}, row.name, *words]
object.__setattr__(app.options, "shell_command", shell)
"""


@pytest.mark.real_time
def test_shell_has_the_terminal_for_itself_and_the_console_takes_it_back_whole() -> None:
    with terminal(WITH_SHELL) as here:
        here.until_shown(b"alpha.compute.9e02f1")
        here.types(b"!")
        here.until_shown(b"SHELL alpha.compute.9e02f1")
        assert LEFT_ALTERNATE in here.seen
        here.types(b"a", b"q", b"\x03", apart_s=0.8)  # frames arrive meanwhile, and Ctrl+C goes to the shell
        here.until_shown(b"61 71 03")
        own = here.seen.partition(b"61 71 03")[0]
        assert b"alpha" not in own and b"Services" not in own, "the console drew into the shell"
        here.until_shown(b"back from alpha.compute.9e02f1, exit status 7")
        for part in (b"Services", b" Fleet ", b"alpha.gateway.4f1a77", b"actions"):
            here.until_shown(part)
        here.types(b"4")
        here.until_shown(b"RETRY")
        here.types(b"q")
        assert here.until_ended() == 0
        assert termios.tcgetattr(here.fd) == here.before


def test_unreachable_host_is_reported_and_the_screen_stays() -> None:
    async def shell(*_: Any) -> Any:
        raise Unreachable("neither its own address nor the mesh leads there")

    async def main() -> None:
        async with console(shell_command=shell) as here:
            await here.press("!")
            await here.shows("alpha.compute.9e02f1: neither its own address nor the mesh leads there")
        async with console() as here:
            await here.press("!")
            await here.shows("no shell in a console over ssh")

    asyncio.run(main())


# -- a node that is gone


class HomeWithNode(FakeSpawner):
    """A fake home that contains the node with this id."""

    def __init__(self, node: str) -> None:
        super().__init__()
        self.node, self.seats = node, list[Any]()
        self.process_runs: Any = None
        self.restarted: list[Any] = []

    def running(self, row: Any) -> Any:
        return self.process_runs

    async def restart(self, entry: Any) -> None:
        self.restarted.append(entry)

    def slot(self, row: Any) -> Any:
        return "its seat" if row.id == self.node else None

    async def start(self, mesh: str, kind: str, tags: Any = (), seat: Any = None) -> Any:
        self.seats.append((seat, tags))
        return await super().start(mesh, kind)


def test_node_of_this_home_that_is_gone_starts_again_after_two_keys() -> None:
    async def main() -> None:
        spawner = HomeWithNode(f"{0x9E02F1:016x}")
        async with console(spawner=spawner) as here:
            await here.shows("t start")
            await here.press("t")
            await here.shows("Start alpha.compute.9e02f1", "It belongs to this machine")
            await here.press("enter")
            await here.until(lambda: spawner.seats == [("its seat", ())])
            spawner.go.set()
            await here.shows("done, answers")
            await here.press("down")
            await here.until(lambda: "t start" not in here.text.splitlines()[-1], "another footer")
            await here.press("t")
            await here.shows("alpha.broker.77b1e9 is running")

    asyncio.run(main())


def test_node_of_this_home_that_hangs_is_ended_and_started_again_after_two_keys() -> None:
    async def main() -> None:
        spawner = HomeWithNode(f"{0x9E02F1:016x}")
        spawner.process_runs = SimpleNamespace(pid=4711)
        async with console(spawner=spawner) as here:
            await here.press("t")
            await here.shows("Its process 4711 is still running", "kill and restart it")
            await here.press("enter")
            await here.shows("done, answers")
            assert spawner.restarted == [spawner.process_runs] and spawner.seats == []

    asyncio.run(main())


def test_node_of_another_host_that_is_gone_is_started_there_or_its_command_shown() -> None:
    ran: list[tuple[str, ...]] = []

    async def shell(_client: Any, of: Any, words: tuple[str, ...]) -> Any:
        ran.append((of.name, *words))
        raise Unreachable("its host is down")

    gone = row("db-1", 7, state="dead", host="db-1.lan", away=True)

    async def main() -> None:
        async with console(first_frame([gone, row("web-1", 8)]), shell_command=shell, size=WIDE) as here:
            await here.press("t")
            await here.shows("Start its agent on its host (db-1.lan)", "sudo systemctl start quarterdeck")
            await here.press("enter")
            await here.shows("db-1: its host is down")
            assert ran[0][0] == "db-1" and "systemctl start quarterdeck.service" in ran[0][1]
            assert shlex.split(ran[0][1])[:2] == ["sh", "-c"], "the login shell may be fish or csh"

    asyncio.run(main())


def test_marked_nodes_that_are_gone_start_together_wherever_they_are() -> None:
    ran: list[str] = []

    async def shell(_client: Any, of: Any, words: tuple[str, ...]) -> Any:
        ran.append(of.name)
        raise Unreachable("its host is down")

    gone = [row(f"db-{n}", n, state="dead", away=n > 1) for n in (1, 2, 3)]

    async def main() -> None:
        spawner = HomeWithNode(f"{1:016x}")
        frame = first_frame([*gone, row("web-1", 8)])
        async with console(frame, spawner=spawner, shell_command=shell, size=WIDE) as here:
            await here.press("*", "!")
            await here.shows("shell: choose one host; 4 are marked")
            await here.press("t")
            await here.shows(
                "Start 3 hosts",
                "On this machine: db-1.",
                "With your ssh, one after the other: db-2,",
                "db-3.",
            )
            await here.press("enter")
            await here.shows("db-2: its host is down; db-3: its host is down")
            assert ran == ["db-2", "db-3"] and spawner.seats == [("its seat", ())]

    asyncio.run(main())


def test_own_command_runs_for_each_marked_row(monkeypatch: pytest.MonkeyPatch) -> None:
    ran: list[list[list[str]]] = []

    async def lend(_: Any, command: Any, lines: list[list[str]]) -> None:
        ran.append(lines)

    monkeypatch.setattr("tui.console.controllers.custom_commands.CustomCommands._run_all", lend)
    own = {"key": "ctrl+g", "title": "ping", "program": ["ping", "{name}"], "views": ["fleet"]}

    async def main() -> None:
        async with console(first_frame([row("a", 1), row("b", 2), row("c", 3)]), commands=[own]) as here:
            await here.press("ctrl+g", "space", "space", "ctrl+g")
            await here.until(lambda: len(ran) == 2)
            assert ran == [[["ping", "a"]], [["ping", "a"], ["ping", "b"]]]

    asyncio.run(main())


@pytest.mark.parametrize("named", [None, "db-1"])
def test_home_knows_the_nodes_that_live_in_it(tmp_path: Path, named: str | None) -> None:
    home = home_with_meshes(tmp_path)
    seat = NodeSlot("alpha", "compute", named or "compute", named)
    node = id_text(identity_of(home, seat).id)
    assert slot_in_home(home, "alpha", "compute", node) == seat
    assert slot_in_home(home, "alpha", "compute", "0" * 16) is None


# -- ops on the row under the cursor


@pytest.mark.slow
def test_daemon_in_backoff_is_restarted_by_two_keys_and_its_log_opened_by_one() -> None:
    async def main() -> None:
        async with console() as here:
            await here.press("4")
            await here.shows("crasher", "t try now")
            await here.press("t")
            await here.shows("alpha.broker.77b1e9/crasher", "starts at once; its crash count is reset")
            await here.press("enter")
            await here.until(lambda: here.client.ops)
            assert here.client.ops[0][0] == "start" and here.client.ops[0][2] == {"name": "crasher"}
            await here.press("l")
            await here.shows("crasher on alpha.broker.77b1e9")
            await here.press(":view_failures")
            await here.press("/", "=daemon-backoff", "enter")
            await here.shows("t try now")
            await here.press("r")
            await here.shows("Restart 1 daemon", "alpha.broker.77b1e9/crasher")

    asyncio.run(main())


@pytest.mark.parametrize(
    ("statuses", "dialog", "text", "role"),
    [
        ([0, 3], None, "back from nas; back from db-1, exit status 3", "text"),
        ([255, 0], None, "nas: ssh exited with an error", "error"),
        ([], Mock(), "but you were typing", "text"),
    ],
)
@in_event_loop
async def test_shells_open_once_per_host_unless_the_user_is_typing(statuses, dialog, text, role):
    ctx = FakeContext(shell_command=AsyncMock(return_value=["fake-ssh"]))
    overlays = Overlays(ctx)
    overlays.current = dialog
    suspend = Suspend(ctx, SimpleNamespace(suspend=nullcontext), overlays)
    with patch("tui.console.suspend.run_in_terminal", side_effect=statuses) as run:
        for _ in range(2):  # a key that is pressed twice
            suspend.shell([ctx.host("nas"), ctx.host("db-1")])
        await asyncio.sleep(1)
    assert run.call_count == len(statuses)
    assert text in ctx.status
    assert ctx.messages[-1].role == role
