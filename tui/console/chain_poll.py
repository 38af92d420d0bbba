"""Asks the meshes in view for their chains and stored files."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from agent.core.unanswered import Unanswered
from agent.core.views.chains import mesh_source
from tui.client.mesh_clients import ask_meshes

if TYPE_CHECKING:
    from tui.console.app import QuarterdeckApp


async def ask_chains(app: QuarterdeckApp, client: Any, mesh: str | None) -> dict[str, Any]:
    """Returns the answer of one node of `mesh`, or of every mesh in view. Names meshes that don't answer."""
    return joined(*await ask_meshes(app, client, mesh, lambda there, name: there.chains(name)))


def joined(answers: Mapping[str, Any], quiet: Iterable[str]) -> dict[str, Any]:
    """Returns the answers of several meshes as one. The `quiet` meshes count as silent."""
    return {
        "rows": [row for answer in answers.values() for row in answer["rows"]],
        **Unanswered.read({"silent": list(map(mesh_source, quiet))}, *answers.values()).fields(),
        "answered_by": next(iter(answers.values()))["answered_by"] if len(answers) == 1 else "",
    }
