"""A node on the operator's own machine, which `qd deploy` started up to 0.3.0: marks it, and offers to end it."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

from agent.core.lists.chains import CHAINS
from agent.process.home import Home, RunEntry
from agent.views.chains import ChainRow
from discovery.errors import QuarterdeckError
from discovery.wording import some_names
from tui.client.connect import attach_entry
from tui.client.nearby_agents import hosts_of
from tui.client.workstations import Workstations
from tui.ops.scope import Scope, print_notice
from tui.prompts import ask_yes


class NeedlessNode(NamedTuple):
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
    """Returns the workstations of this home that run no daemon, if commands can find a host without them."""
    found = []
    for entry in home.running():
        if mesh not in (None, entry.mesh) or entry.kind == "console":
            continue
        if not hosts_of(home, entry.mesh):
            continue
        with contextlib.suppress(QuarterdeckError):
            async with await attach_entry(home, entry) as client:
                own = next((row for row in await client.nodes(entry.mesh) if row.id == entry.id), None)
                if own is not None and Workstations(home).has(own) and not own.daemons.running:
                    chains = (ChainRow(row, 0.0) for row in (await client.fetch(CHAINS)).rows)
                    only = [c.name for c in chains if not c.is_system and [*c.holders] == [entry.name]]
                    found.append(NeedlessNode(entry, only))
    return found


async def offer_to_end(scope: Scope, mesh: str, asks: bool) -> None:
    """Ends the needless nodes of a mesh if the operator agrees. Where nobody is asked, prints the command for that."""
    from tui.ops.op_result import TAKEN
    from tui.ops.sender import OpSender

    for node in await needless_nodes(scope.home, mesh):
        name = node.entry.name
        print_notice(f"{name}: {node.advice}")
        if not asks or node.only_copies or not ask_yes(f"stop {name} now?"):
            continue
        async with await attach_entry(scope.home, node.entry) as client:
            result = await OpSender(client, await scope.signer()).act("kill", client.id)
        print_notice(
            f"{name}: stopping" if result["result"] in TAKEN else f"{name}: still running: {result['reason']}"
        )
