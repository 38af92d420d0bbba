"""Tests of the console in a real terminal with real agents: its rows are correct, and its ops take effect."""

import re
import signal

import psutil
import pytest

from tests.fleet.harness import BIN, Agent, Fleet
from tests.fleet.terminal import Terminal
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet

NO_TIMER = ("--suspicion-ms", "120000")


def console(
    fleet: Fleet, *words: str, columns: int = 160, rows: int = 45, mesh: str | None = "alpha"
) -> Terminal:
    env = {**fleet.env, "QD_NO_MDNS": "1", "QD_BIND": "127.0.0.1", "QD_SUSPICION_MS": "1500"}
    only = ("--mesh", mesh) if mesh else ()
    return Terminal(
        [str(BIN / "qd"), "console", "--home", str(fleet.home), *only, *words], env, columns, rows
    )


def console_of(agent: Agent) -> str:
    """Returns the name of the console's own node, as another node met it."""
    return wait_until(
        lambda: next((e["node"] for e in agent.of("node.joined") if ".console." in e["node"]), None),
        "a console joins",
    )


@pytest.mark.parametrize(("columns", "rows"), [pytest.param(160, 45, marks=pytest.mark.soak), (80, 24)])
def test_console_joins_as_a_node_and_shows_the_fleet(fleet: Fleet, columns: int, rows: int) -> None:
    a, *_ = fleet.boot("a-one", "b-two", "c-three")
    with console(fleet, columns=columns, rows=rows) as screen:
        screen.shows("a-one", "b-two", "c-three", "alive")
        screen.keys("v")  # consoles, too
        screen.shows("● alpha.console.")
        screen.keys("G")
        shown = screen.shows("c-three", " you")
        assert all(len(line) <= columns for line in shown.splitlines())
        name = console_of(a)
        screen.keys("q")
        screen.shows("LEFT 0")
        assert a.wait("node.evicted", node=name)["source"] == "left"


def test_console_shows_all_meshes_of_the_home_or_first_the_named_one(fleet: Fleet) -> None:
    fleet.init("beta")
    fleet.agent("a-one").start().wait("node.ready")
    fleet.agent("b-two", mesh="beta").start().wait("node.ready")
    with console(fleet, mesh=None, columns=80, rows=24) as screen:
        screen.shows("● a-one", "● b-two")
    with console(fleet, mesh="beta") as screen:
        assert "a-one" not in screen.shows(" @beta", "● b-two")
        screen.keys("Escape")
        screen.shows("● a-one", "● b-two")


def test_command_runs_in_two_meshes_at_once_until_it_is_stopped(fleet: Fleet) -> None:
    fleet.init("beta")
    fleet.agent("a-one").start().wait("node.ready")
    fleet.agent("b-two", mesh="beta").start().wait("node.ready")
    with console(fleet, mesh=None) as screen:
        screen.shows("● a-one", "● b-two")
        screen.keys("Space", "Space", "$", "echo $$ on $QD_NODE && exec sleep 300", "Enter")
        screen.shows("Type 2")
        screen.keys("2", "Enter")
        screen.shows_not("Type 2")
        pids = re.findall(r"(\d+) on [ab]-", screen.shows(" on a-one", " on b-two", "2 running"))
        assert len(pids) == 2
        screen.keys("x")
        screen.shows("2 stopped")
        wait_until(lambda: not any(psutil.pid_exists(int(pid)) for pid in pids), "the commands end")


@pytest.mark.main_path
def test_kill_from_the_console_is_left_in_the_views_of_others(fleet: Fleet) -> None:
    a, b, c = fleet.boot("a", "b", "victim", flags=NO_TIMER)
    with console(fleet, "fleet", "victim", columns=100, rows=30) as screen:
        screen.shows("● victim")
        screen.keys("X")
        screen.shows("Kill", "victim")
        screen.keys("Enter")
        assert c.wait_exit() == 0
        for witness in (a, b):
            assert witness.wait("node.evicted", node="victim")["source"] == "left"
            assert not witness.of("node.changed", node="victim", to="dead")
        screen.shows("done")


def test_stopped_node_is_shown_dead_as_silent_and_alive_again(fleet: Fleet) -> None:
    _, b = fleet.boot("a", "b", flags=("--suspicion-ms", "1500"))
    with console(fleet) as screen:
        screen.shows("● b", "alive")
        b.signal(signal.SIGSTOP)
        screen.shows("✕ b", "no answer to")
        b.signal(signal.SIGCONT)
        # An alert about the outage may still mark the host.
        screen.until(lambda text: "● b" in text or "! b" in text, "shows that b is back")


def test_console_whose_node_dies_keeps_the_rows_and_says_so(fleet: Fleet) -> None:
    fleet.boot("a", "b")
    with console(fleet) as screen:
        screen.shows("● a", "● b")
        (node,) = [
            p for p in psutil.Process(screen.pid).children(recursive=True) if "--stdin-goodbye" in p.cmdline()
        ]
        node.kill()
        shown = screen.shows("next try")
        assert " a " in shown and " b " in shown
        left = psutil.Process(screen.pid).children(recursive=True)
    # The tmux server and its terminal are gone. No process may be left, whatever the console was doing.
    wait_until(lambda: not psutil.wait_procs(left, timeout=0)[1], f"{left} end with their terminal")


def test_console_that_is_ended_by_sigterm_restores_the_terminal(fleet: Fleet) -> None:
    a, _ = fleet.boot("a", "b")
    with console(fleet) as screen:
        screen.shows("● a")
        name = console_of(a)
        children = psutil.Process(screen.pid).children(recursive=True)
        ui = next(p for p in children if "console" in p.cmdline() and "--stdin-goodbye" not in p.cmdline())
        ui.send_signal(signal.SIGTERM)
        screen.shows("LEFT")
        assert " Services " not in screen.screen
        assert a.wait("node.evicted", node=name)["source"] == "left"


def test_read_only_console_sends_nothing(fleet: Fleet) -> None:
    a, b = fleet.boot("a", "b")
    with console(fleet, "--read-only") as screen:
        screen.shows("● b", "READ-ONLY")
        screen.keys("X")
        screen.shows("read-only mode: no commands are sent")
        screen.keys("Enter", "q")
        screen.shows("LEFT 0")
    assert not a.of("control.received") and not b.of("control.received")


def test_terminal_of_20_by_5_is_no_crash(fleet: Fleet) -> None:
    fleet.boot("a")
    with console(fleet, columns=20, rows=5) as screen:
        wait_until(lambda: screen.screen.strip(), "something on the screen")
        screen.keys("q")
        screen.shows("LEFT 0")


@pytest.mark.soak
def test_console_that_hears_no_host_says_how_old_its_data_is(fleet: Fleet) -> None:
    (a,) = fleet.boot("a-one")
    with console(fleet) as screen:
        screen.shows("a-one", "alive")
        a.signal(signal.SIGSTOP)
        screen.shows("no data from any host for")
        a.signal(signal.SIGCONT)
        wait_until(lambda: "no data from" not in screen.shows("a-one"), "the banner has gone")
