"""Offers to set up what an agent needs in order to see a host's failing drives and containers."""

import asyncio
from collections.abc import Callable, Sequence
from typing import NamedTuple

from agent.host.hardware.drive_reports import VIRTUAL
from discovery.wording import some_names
from tui.deploy.plan.planned_host import PlannedHost
from tui.deploy.ssh.host_scripts import ENABLE_PODMAN_SOCKET, INSTALL_SMARTMONTOOLS, Facts
from tui.deploy.ssh.ssh_login import HostError
from tui.ops.scope import print_notice
from tui.prompts import ask_yes


class Tool(NamedTuple):
    action: str
    monitors: str
    is_missing: Callable[[Facts], bool]
    script: str


def _lacks_smartctl(facts: Facts) -> bool:
    return any(not VIRTUAL.search(drive) for drive in facts.get("drives_without_smartctl", ()))


def _lacks_podman_socket(facts: Facts) -> bool:
    return facts.get("lacks_podman_socket", False)


TOOLS = (
    Tool("install smartmontools", "failing drives", _lacks_smartctl, INSTALL_SMARTMONTOOLS),
    Tool("enable podman.socket", "failing containers", _lacks_podman_socket, ENABLE_PODMAN_SOCKET),
)


def offer_tools(plans: Sequence[PlannedHost], *, is_interactive: bool) -> list[tuple[Tool, PlannedHost]]:
    """Offers to set up each monitoring tool that hosts lack, and returns the accepted ones. A script only gets a notice."""
    # Only a root agent can use these tools.
    root_plans = [plan for plan in plans if not plan.host.place.user and not plan.is_read_only]
    accepted = []
    for tool in TOOLS:
        lacking = [plan for plan in root_plans if tool.is_missing(plan.host.facts)]
        if not lacking:
            continue
        offer = f"{tool.action} on {some_names([plan.host.name for plan in lacking])}"
        if not is_interactive:
            print_notice(f"to be notified of {tool.monitors}, {offer}; `qd deploy` offers that at a terminal")
        elif ask_yes(f"{offer}, to be notified of {tool.monitors}?", default=True):
            accepted += [(tool, plan) for plan in lacking]
    return accepted


async def set_up_tools(accepted: Sequence[tuple[Tool, PlannedHost]]) -> None:
    """Sets up the accepted tools. A failure is reported, but doesn't stop the host's deployment."""

    async def set_up(tool: Tool, plan: PlannedHost) -> None:
        host = plan.host
        try:
            await host.ssh.script(tool.script, sudo=not host.facts["root"])
        except HostError as error:
            host.task.report(f"can't {tool.action}, so {tool.monitors} go unnoticed: {error}")

    await asyncio.gather(*(set_up(*each) for each in accepted))
