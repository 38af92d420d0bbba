"""Finds and offers to stop workstation nodes, which `qd deploy` up to 0.3.0 started on the operator's machine."""

from __future__ import annotations

import logging
from typing import NamedTuple

from agent.core.lists.chains import CHAINS
from agent.process.home import Home, RunEntry
from agent.views.chains import ChainRow
from discovery.error_log import log_and_ignore
from discovery.errors import QuarterdeckError
from discovery.wording import some_names
from tui.client.connect import attach_entry
from tui.client.nearby_agents import hosts_of
from tui.client.workstations import Workstations
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes

logger = logging.getLogger(__name__)


class NeedlessNode(NamedTuple):
    """A running node on the operator's machine that no command needs."""

    entry: RunEntry
    only_copies: list[str]
    """Stored files and chains that no other node has."""

    @property
    def advice(self) -> str:
        name = self.entry.name
        text = "runs on this machine, but `qd` needs no node here"
        if self.only_copies:
            move = f"`qd maintenance enter {name}` moves its only copy of {some_names(self.only_copies)} to hosts"
            return f"{text}; {move}, and `qd kill {name}` then stops it"
        return f"{text}; `qd kill {name}` stops it"


async def needless_nodes(home: Home, mesh: str | None) -> list[NeedlessNode]:
    """Returns the agents on the operator's own machine that are running but no longer needed.

    An agent is unneeded if it runs no daemon, and `home` stores the address of a host of its mesh, to which commands
    can connect instead. Each result also names the user-defined replicated logs (chains) that only this agent stores.
    """
    nodes = []
    for entry in home.running():
        if mesh not in (None, entry.mesh) or entry.kind == "console":
            continue
        if not hosts_of(home, entry.mesh):
            continue
        with log_and_ignore(logger, "inspecting a local node", QuarterdeckError):
            async with await attach_entry(home, entry) as client:
                own = next((row for row in await client.nodes(entry.mesh) if row.id == entry.id), None)
                if own is not None and Workstations(home).has(own) and not own.daemons.running:
                    chains = (ChainRow(row, 0.0) for row in (await client.fetch(CHAINS)).rows)
                    only_copies = [
                        chain.name
                        for chain in chains
                        if not chain.is_system and [*chain.holders] == [entry.name]
                    ]
                    nodes.append(NeedlessNode(entry, only_copies))
    return nodes


async def offer_to_stop(scope: Scope, mesh: str, is_interactive: bool) -> None:
    """Prints how to stop each unneeded local node. If interactive, offers to stop the nodes that hold no unique data."""
    from tui.ops.op_result import SUCCESS_RESULTS
    from tui.ops.sender import OpSender

    for node in await needless_nodes(scope.home, mesh):
        name = node.entry.name
        print_notice(f"{name}: {node.advice}")
        if not is_interactive or node.only_copies or not ask_yes(f"stop {name} now?"):
            continue
        async with await attach_entry(scope.home, node.entry) as client:
            result = await OpSender(client, await scope.signer()).act("kill", client.id)
        if result["result"] in SUCCESS_RESULTS:
            print_notice(f"{name}: stopping")
        else:
            print_notice(f"{name}: still running: {result['reason']}")
