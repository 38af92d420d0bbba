"""Activity in the demo's fleet while somebody watches: services, one of which crashes and one is overloaded, an
artifact on three nodes, ops in the audit, and a host that goes down and comes back.

Everything happens by ordinary signed ops.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from collections.abc import Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any

from discovery.errors import QuarterdeckError

if TYPE_CHECKING:
    from tui.demo.demo_fleet import Fleet, FleetNode
    from tui.keys.signers import Signer

SERVICES: dict[str, dict[str, str]] = {
    "alpha": {
        "web": 'on = "kind=compute"\nall = true',
        "orders": 'on = "kind=broker"\ncount = 1',
        "mailer": 'on = "kind=broker"\ncount = 1',
    },
    "beta": {"ledger": 'on = "kind=gateway"\ncount = 1'},
}
"""Mesh → service → where it runs."""
FILE, COPIES = "prices.csv", 3
LIMIT_S = 15.0
GOES_AFTER_S = 5.0
AWAY_S = 25.0
"""Well below the minute for which a dead node stays in view."""


def spec_text(mesh: str) -> str:
    """Returns the spec of one mesh of the demo."""
    program = [sys.executable, "-I", "-S", str(Path(__file__).with_name("sample_service.py"))]
    return "\n".join(
        f'[[daemon]]\nname = "{name}"\ncommand = {json.dumps([*program, name])}\ngrace_s = 1\n{where}\n'
        for name, where in SERVICES[mesh].items()
    )


class DemoActivity:
    """Plays the activity on a booted fleet of the default plan. Reports a part that fails and goes on with the
    others."""

    def __init__(self, fleet: Fleet, signer: Signer) -> None:
        self._fleet = fleet
        self._signer = signer

    async def run(self) -> None:
        """Plays everything once."""
        for mesh in SERVICES:
            await self._report_errors(self._serve(mesh))
        await self._report_errors(self._keep())
        await self._report_errors(self._act("cordon", self._last("alpha")))
        await asyncio.sleep(GOES_AFTER_S)
        host = self._last("beta")
        if host.running():
            self._fleet.lose(host)
            await self._report_errors(self._act("uncordon", self._last("alpha")))
            await asyncio.sleep(AWAY_S)
            self._fleet.bring_back(host)

    async def _report_errors(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            async with asyncio.timeout(LIMIT_S):
                await work
        except (QuarterdeckError, TimeoutError, OSError) as why:
            self._fleet.tell(f"demo: {why}")

    def _last(self, mesh: str) -> FleetNode:
        return [node for node in self._fleet.nodes if node.mesh == mesh][-1]

    def _first(self, mesh: str) -> FleetNode:
        """Returns the first running node of a mesh, whose client handles what concerns the whole mesh."""
        return next(
            (n for n in self._fleet.nodes if n.mesh == mesh and n.running() and n.client), self._last(mesh)
        )

    async def _serve(self, mesh: str) -> None:
        from tui.ops.apply_spec import find_target, read_current, send_spec

        client = self._first(mesh).client
        if client is None:
            return
        goal = await find_target(client, await client.nodes(mesh), mesh)
        now = await read_current(goal, LIMIT_S)
        if now.text != (text := spec_text(mesh)):  # a home that was kept has it from last time
            await send_spec(goal, now, text, self._signer, LIMIT_S)

    async def _keep(self) -> None:
        from agent.engine.copies.upload import UploadSource
        from tui.ops.put_artifact import put_artifact

        client = self._first("alpha").client
        if client is None:
            return
        with tempfile.TemporaryDirectory(prefix="demo-", dir=self._fleet.home.state) as place:
            path = Path(place) / FILE
            path.write_text("article,price\n" + "".join(f"{n},{n * 7 % 90}.50\n" for n in range(1, 2000)))
            offer = UploadSource(path)
            try:
                offer.compute_hash()
                await put_artifact(client, self._signer, offer, FILE, COPIES)
            finally:
                offer.close()

    async def _act(self, verb: str, target: FleetNode) -> None:
        from tui.ops.sender import OpSender

        client = self._first(target.mesh).client
        if client is not None:
            await OpSender(client, self._signer).act(verb, target.id, timeout_s=LIMIT_S)
