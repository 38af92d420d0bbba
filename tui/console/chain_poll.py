"""Asks the meshes in view for their chains and stored files."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agent.core.views.chains import mesh_source
from tui.client.mesh_clients import ask_meshes

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp


async def ask_chains(app: QuarterdeckApp, client: Any, mesh: str | None) -> dict[str, Any]:
    """Returns the answer of one node of `mesh`, or of every mesh in view. Names meshes that don't answer."""

    async def of(there: Any, mesh: str) -> dict[str, Any]:
        found: dict[str, Any] = await there.chains(mesh)
        return found

    told, quiet = await ask_meshes(app, client, mesh, of)
    return {
        "rows": [row for answer in told.values() for row in answer["rows"]],
        "silent": [
            *map(mesh_source, quiet),
            *(name for answer in told.values() for name in answer["silent"]),
        ],
        "answered_by": next(iter(told.values()))["answered_by"] if len(told) == 1 else "",
    }
