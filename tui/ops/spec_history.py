"""Reads which specs were applied to a mesh, and the text of each."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from agent.core.lists.listing import Query
from agent.core.lists.specs import SPECS, ListedSpec
from discovery.errors import Refused, RemoteError
from tui.ops.find_by_id import find_id

if TYPE_CHECKING:
    from tui.client.client import Client

PREVIOUS = "previous"
"""Word that may stand for an id. No id contains it: ids have no I, O or U."""


@dataclass(frozen=True)
class SpecHistory:
    """The specs of a mesh, newest first, and how to read them."""

    client: Client
    mesh: str
    specs: tuple[ListedSpec, ...]
    wall_ms: int
    """The time of the agent that answered."""

    def find(self, text: str) -> ListedSpec:
        """Returns the spec with this id, or with this beginning or end of it. `previous` is the last spec that differs
        from the one in force. Refused `unknown` or `ambiguous`."""
        if text.lower() == PREVIOUS:
            in_force = next((spec for spec in self.specs if spec.in_force), None)
            if in_force is None or (previous := self.before(in_force, other_text=True)) is None:
                raise Refused(
                    "unknown", f"previous: mesh {self.mesh} has no earlier spec; `qd specs` lists all"
                )
            return previous
        specs = {spec.id: spec for spec in self.specs}
        return specs[find_id(text, specs, f"spec in mesh {self.mesh}", "qd specs")]

    def before(self, spec: ListedSpec, other_text: bool = False) -> ListedSpec | None:
        """Returns the spec that was in force before this one; with `other_text` the last one that differs from it. None if
        none is listed."""
        older = self.specs[self.specs.index(spec) + 1 :]
        return next((each for each in older if not other_text or each.sha256 != spec.sha256), None)

    async def text(self, spec: ListedSpec | None) -> str:
        """Returns the text as it was applied, with its comments; empty for None."""
        return "" if spec is None else await self.client.spec_text(spec.id, self.mesh)


async def read_history(client: Client, mesh: str) -> SpecHistory:
    """Returns the specs that were applied to `mesh`, as the node of `client` has them."""
    found = await client.fetch(SPECS, Query(mesh=mesh))
    specs, wall_ms = tuple(SPECS.parse(found.rows)), found.more.get("wall_ms")
    if len(specs) < len(found.rows) or not isinstance(wall_ms, int):
        raise RemoteError(
            f"specs: {client.name} sent an invalid response; is it running a different version?"
        )
    return SpecHistory(client, mesh, specs, wall_ms)
