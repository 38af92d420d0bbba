"""Tests the console's client and the CLI with two meshes that don't share keys, as after `qd deploy`."""

import contextlib
import json

from agent.system.home import Home
from tui.client.client import Client
from tui.client.local.console_source import ConsoleSource
from tui.demo.demo_fleet import Fleet, FleetNode
from tui.demo.fleet_plan import parse_plan
from tui.demo.scenario_steps import ScenarioFailed, require_qd, run_qd, wait_until
from tui.demo.sites import running_sites
from tui.exit_codes import FAILED

PLAN = "lab=gateway:1 shop=gateway:1"
DAEMON = "till"
LOG_LINE = "the till is open"
SPEC = f'[[daemon]]\nname = "{DAEMON}"\ncommand = ["sh", "-c", "echo {LOG_LINE}; exec sleep 3600"]\n'
TIMEOUT_S = 30.0


async def check_separate_homes() -> str:
    """Checks that an operator can read a log in a second mesh, and that `qd status` reports an outage of that mesh.

    Returns a summary for the user, or raises ScenarioFailed.
    """
    async with running_sites(parse_plan(PLAN)) as sites:
        home = sites.operator
        shop = sites.fleets["shop"]
        host = shop.nodes[0]
        spec = home.config / "spec.toml"
        spec.write_text(f'{SPEC}on = "node={host.name}"\n')
        await require_qd(home, "apply", str(spec), "--mesh", host.mesh, "--json")

        console = ConsoleSource(home, None, [], list(sites.fleets))
        try:
            async with await console.connect() as client:
                await _read_log_in_console(client, host)
                await _read_log_with_cli(home, host)
        finally:
            await console.stop()

        shop.kill(host)
        # A restart clears the first mesh's directory. The outage must be reported even without an entry there.
        await _restart(sites.fleets["lab"])
        await _expect_outage(home, host.mesh)
    return f"both read {host.name}/{DAEMON}; without that host, qd status exits {FAILED} and names its mesh"


async def _read_log_in_console(client: Client, host: FleetNode) -> None:
    async def has_log_line() -> bool:
        if all(row.id != host.id for row in await client.nodes()):
            return False
        async with contextlib.aclosing(client.daemon_log(host.id, DAEMON, limit=10)) as log:
            return LOG_LINE in [item.get("line") async for item in log]

    await wait_until(has_log_line, TIMEOUT_S, f"the console to read {host.name}/{DAEMON}")


async def _read_log_with_cli(home: Home, host: FleetNode) -> None:
    result = await run_qd(home, "logs", f"{host.name}/{DAEMON}")
    if LOG_LINE not in result.stdout:
        raise ScenarioFailed(f"qd logs beside the console: exit {result.status}: {result.stderr}")


async def _restart(fleet: Fleet) -> None:
    node = fleet.nodes[0]

    async def has_exited() -> bool:
        return not node.is_running()

    async def has_restarted() -> bool:
        return bool(fleet.home.running())

    fleet.kill(node)
    await wait_until(has_exited, TIMEOUT_S, f"{node.name} to exit")
    fleet.restart(node)
    await wait_until(has_restarted, TIMEOUT_S, f"{node.name} to start again")


async def _expect_outage(home: Home, mesh: str) -> None:
    result = await run_qd(home, "status", "--json")
    if result.status != FAILED or not result.stdout:
        raise ScenarioFailed(f"mesh {mesh} is down, but qd status reports no problem: exit {result.status}")
    subjects = [problem["subject"] for problem in json.loads(result.stdout)["trouble"]]
    if not any(subject.startswith(f"mesh {mesh}") for subject in subjects):
        raise ScenarioFailed(f"mesh {mesh} is down, but qd status names only {', '.join(subjects)}")
