"""The view Chains: chains and artifacts with their holders, those with too few copies first. Enter shows the
holders."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agent.core.views import chains
from agent.core.views.locator import Locator
from agent.core.views.spans import Line
from agent.core.views.table import CellContext
from tui.console.chain_poll import ask_chains
from tui.console.screens.base_view import ConsoleView
from tui.console.screens.fleet_answers import FleetAnswersView

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp


class ChainsView(FleetAnswersView):
    """The table of chains and artifacts."""

    view = "chains"
    noun = ("chain or file", "chains and files")
    beats = 2
    lead = staticmethod(chains.chain_lead)
    facts = staticmethod(chains.chain_facts)

    @staticmethod
    def detail(item: chains.ChainRow, context: CellContext) -> str:
        return item.detail(context.now)

    async def ask(self, client: Any) -> dict[str, Any]:
        return await ask_chains(self.app, client, self._mesh())

    def summary(self) -> Line:
        return self.app.chains.summary()

    def opens(self) -> Locator | None:
        chain: chains.ChainRow | None = self.table.current
        return chain.holders_locator() if chain is not None else None

    def row(self) -> None:
        """Returns None: a chain has several nodes."""

    def nothing(self) -> list[Line]:
        mesh = self._mesh() or self.app.fleet.mesh
        return [
            [(f"   {mesh or 'this mesh'} stores no chains or files", "text")],
            [("   qd put FILE", "name"), (" stores a file,  ", "soft"), ("[[chain]]", "name"),
             (" in a spec for ", "soft"), ("qd apply", "name"), (" creates a chain", "soft")],
        ]  # fmt: skip


def make(app: QuarterdeckApp) -> ConsoleView:
    """Makes the view."""
    return ChainsView(app)
