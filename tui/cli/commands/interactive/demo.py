"""`qd demo`: starts a fleet of real agents on this machine, and opens the console on it, runs headless, or tests it."""

import asyncio
import contextlib
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Sequence
from copy import replace
from typing import Any

import click

from agent.system.runtime.signals import EXIT_SIGNALS, install_handlers
from tui.cli.common import is_terminal, print_json, print_json_line, print_text
from tui.exit_codes import FAILED, OK, STALE, USAGE, Fail
from tui.ops.scope import Scope, print_notice
lazy from agent.protocol.lists.nodes import ListedNode
lazy from agent.system.linux import require_linux
lazy from agent.text.formatting import elapsed
lazy from tui.cli.commands.interactive.console import run_app
lazy from tui.cli.text_table import table
lazy from tui.client.attach import attach
lazy from tui.client.client import Client
lazy from tui.client.dial.connect import attach_entry
lazy from tui.client.local.console_node import ConsoleNode
lazy from tui.client.local.spawner import Spawner, slot_in_home
lazy from tui.console.options import ConsoleOptions
lazy from tui.demo.activity import DemoActivity
lazy from tui.demo.demo_fleet import ISOLATED, SIMULATED, Fleet, StaleFleet
lazy from tui.demo.faults import Faults
lazy from tui.demo.fleet_plan import DEFAULT_FLEET, parse_plan
lazy from tui.demo.network_cuts import CutFilter
lazy from tui.demo.sample_shell import shell_argv
lazy from tui.demo.scenarios import Finding, run_scenarios
lazy from tui.demo.tour import STEPS, Tour
lazy from tui.keys.signers import find_signer

logger = logging.getLogger(__name__)

VERDICT_COLOURS = {"pass": "green", "fail": "red"}


@click.command("demo", context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.option(
    "--fleet",
    "plan",
    metavar="PLAN",
    help='Meshes and nodes to start, as MESH=KIND:COUNT. Example: "alpha=gateway:1,broker:2 beta=gateway:1".',
)
@click.option(
    "--showcase",
    is_flag=True,
    help="Start sample hosts with services, checks and an incident. Plain `qd demo` does this by default.",
)
@click.option(
    "--home",
    metavar="DIR",
    help="Keep the demo's files in this folder. Default: a temporary one that is deleted at the end.",
)
@click.option("--headless", is_flag=True, help="Don't open the console; run until Ctrl+C.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    envvar="QD_JSON",
    help="With --headless: print one JSON line when the fleet is ready.",
)
@click.option("--check", is_flag=True, help="Test the fleet, print the results, and exit.")
@click.option(
    "--for",
    "for_s",
    type=click.FloatRange(min=0),
    metavar="SECONDS",
    help="Exit this many seconds after the fleet is ready.",
)
def command(
    plan: str | None,
    showcase: bool,
    home: str | None,
    headless: bool,
    as_json: bool,
    check: bool,
    for_s: float | None,
) -> int:
    """Start a demo fleet on this machine and open the console on it. Quitting stops the fleet.

    \b
    Example:
      qd demo
    """
    require_linux("demo")
    has_console = not (headless or check)
    if showcase and (plan or check):
        raise Fail(USAGE, "demo: --showcase has its own fleet and incidents; omit --fleet and --check")
    if has_console and not (is_terminal(sys.stdin) and is_terminal(sys.stdout)):
        raise Fail(USAGE, "demo: needs a terminal for the console; use --headless")
    parsed = parse_plan(plan or DEFAULT_FLEET)
    # The showcase, a fleet with sample services and incidents, is the default of the interactive demo.
    is_showcase = showcase or (has_console and not plan)

    async def run() -> int:
        # Handle signals before the fleet's folder exists, so that the folder is always cleaned up.
        shutdown = ShutdownSignal()
        fleet = (
            Fleet.showcase(home, _print_progress)
            if is_showcase
            else Fleet.in_home(parsed, home, _print_progress)
        )
        if has_console:
            fleet.machine = SIMULATED
        elif check:
            fleet.machine = ISOLATED
        try:
            if not await shutdown.run_until_signal(fleet.boot()):
                return shutdown.status
            if check:
                return await _run_self_test(fleet, shutdown, as_json)
            async with _faults(fleet) as faults, _activity(fleet, is_showcase, faults) as tour:
                if headless:
                    return await _run_headless(fleet, shutdown, as_json, for_s)
                return await _run_console(fleet, shutdown, for_s, tour)
        except StaleFleet as error:
            raise Fail(STALE, str(error)) from error
        finally:
            shutdown.ignore_signals()
            await fleet.stop()

    return asyncio.run(run())


def _print_progress(line: str) -> None:
    with contextlib.suppress(OSError):  # a closed terminal must not interrupt the cleanup
        print_notice(line)


@contextlib.asynccontextmanager
async def _faults(fleet: Fleet) -> AsyncIterator[Faults]:
    """Yields the demo's fault injector. Clears all faults after the block, so that the agents can shut down cleanly."""
    console_filter = CutFilter(fleet.home, fleet.console_mesh)
    console_filter.install()
    faults = Faults(fleet.home, console_filter)
    try:
        yield faults
    finally:
        faults.clear()


@contextlib.asynccontextmanager
async def _activity(fleet: Fleet, is_showcase: bool, faults: Faults) -> AsyncIterator[Tour]:
    """Yields the demo's guided tour. With `is_showcase`, runs sample services and incidents during the block.

    The tour receives the notifications that they cause.
    """
    tour = Tour(fleet.build, len(fleet.nodes), STEPS if is_showcase else (), faults)
    if not is_showcase:
        yield tour
        return
    activity = DemoActivity(fleet, await find_signer(fleet.home, None), tour)
    task = asyncio.create_task(activity.run())
    try:
        yield tour
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


class ShutdownSignal:
    """Turns SIGINT, SIGTERM and SIGHUP into one event, so that the fleet can be stopped cleanly."""

    def __init__(self) -> None:
        self.event = asyncio.Event()
        self.number = 0
        install_handlers(self._on_signal)

    @property
    def status(self) -> int:
        """Returns the exit status for an interrupted run."""
        return 128 + (self.number or signal.SIGINT)

    def ignore_signals(self) -> None:
        """Ignores further signals, which would interrupt the fleet's shutdown."""
        loop = asyncio.get_running_loop()
        for number in EXIT_SIGNALS:
            loop.add_signal_handler(number, lambda: None)

    async def run_until_signal(self, work: Awaitable[Any], timeout_s: float | None = None) -> bool:
        """Runs `work`, and returns True if it finishes. Cancels it and returns False on a signal or after `timeout_s`."""
        task = asyncio.ensure_future(work)
        signal_task = asyncio.create_task(self.event.wait())
        try:
            await asyncio.wait({task, signal_task}, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task
                return False
            task.result()
            return True
        finally:
            signal_task.cancel()

    def _on_signal(self, number: int) -> None:
        self.number = self.number or number
        self.event.set()


async def _run_headless(fleet: Fleet, shutdown: ShutdownSignal, as_json: bool, for_s: float | None) -> int:
    if as_json:
        print_json_line(fleet.to_json())
    else:
        print_text(f"qd nodes --home {fleet.home.root}")
        print_notice("Ctrl+C stops the fleet")
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(for_s):
            await shutdown.event.wait()
    return OK


async def _run_self_test(fleet: Fleet, shutdown: ShutdownSignal, as_json: bool) -> int:
    findings: list[Finding] = []

    async def collect_findings() -> None:
        findings.extend(await run_scenarios(fleet, print_notice))

    if not await shutdown.run_until_signal(collect_findings()):
        return shutdown.status
    if as_json:
        print_json(
            [
                {"what": each.title, "verdict": each.verdict, "text": each.text, "took_ms": each.took_ms}
                for each in findings
            ]
        )
    else:
        rows = [[each.title, each.verdict, elapsed(each.took_ms), each.text] for each in findings]
        colours = [VERDICT_COLOURS[each.verdict] for each in findings]
        print_text(table(["PROMISE", "VERDICT", "TOOK>", "SEEN"], rows, colours))
    return FAILED if any(finding.verdict == "fail" for finding in findings) else OK


async def _run_console(fleet: Fleet, shutdown: ShutdownSignal, for_s: float | None, tour: Tour) -> int:
    """Runs the console on the fleet's console node, or on a new one."""
    # Nodes that the console starts belong to the demo, too.
    os.environ |= {"QD_BIND": "127.0.0.1", "QD_NO_MDNS": "1", "QD_MACHINE": SIMULATED}
    scope = Scope(fleet.home, options={"attach": None, "read_only": False})
    node = next((each for each in fleet.nodes if each.kind == "console" and each.entry), None)
    own_node = None if node else ConsoleNode(fleet.home, fleet.console_mesh)

    async def connect() -> Client:
        """Returns a client of the console node, or of another node if the console node has exited."""
        if own_node is not None:
            return await own_node.connect()
        assert node is not None and node.entry is not None
        if node.is_running():
            return await attach_entry(fleet.home, node.entry)
        logger.debug("the demo's console node has exited; attaching to another node")
        return await attach(fleet.home)

    async def shell_command(client: Client, row: ListedNode, argv: Sequence[str]) -> list[str]:
        slot = slot_in_home(fleet.home, row.mesh, row.kind, row.id)
        return shell_argv(fleet.home.node_dir(row.mesh, slot.node if slot else row.name), argv)

    def customize(options: ConsoleOptions) -> ConsoleOptions:
        spawner = Spawner(fleet.home, ends_with_caller=True)
        return replace(options, guide=tour, spawner=spawner, shell_command=shell_command)

    try:
        await shutdown.run_until_signal(run_app(scope, connect, "", customize), for_s)
    finally:
        if own_node is not None:
            await own_node.stop()
    return OK
