"""Reads which specs were applied to a mesh, and the text of each."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from discovery.errors import Refused, RemoteError
from tui.ops.find_by_id import find_id

if TYPE_CHECKING:
    from tui.client.client import Client

PREVIOUS = "previous"
"""Word that may stand for an id. No id contains it: ids have no I, O or U."""


@dataclass(frozen=True)
class AppliedSpec:
    """One spec that was applied. `changes` says in one line what it changed; None if that isn't known."""

    id: str
    at_ms: int
    by: str
    in_force: bool
    sha256: str
    changes: str | None
    undone: bool = False
    """True if it was applied with --confirm, and nobody confirmed it."""


@dataclass(frozen=True)
class SpecHistory:
    """The specs of a mesh, newest first, and how to read them."""

    client: Client
    mesh: str
    specs: tuple[AppliedSpec, ...]
    wall_ms: int
    """The time of the agent that answered."""

    def find(self, text: str) -> AppliedSpec:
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

    def before(self, spec: AppliedSpec, other_text: bool = False) -> AppliedSpec | None:
        """Returns the spec that was in force before this one; with `other_text` the last one that differs from it. None if
        none is listed."""
        older = self.specs[self.specs.index(spec) + 1 :]
        return next((each for each in older if not other_text or each.sha256 != spec.sha256), None)

    async def text(self, spec: AppliedSpec | None) -> str:
        """Returns the text as it was applied, with its comments; empty for None."""
        return "" if spec is None else await self.client.spec_text(spec.id, self.mesh)


async def read_history(client: Client, mesh: str) -> SpecHistory:
    """Returns the specs that were applied to `mesh`, as the node of `client` has them."""
    answer = await client.specs(mesh)
    try:
        specs = tuple(_applied(row) for row in answer["specs"])
        return SpecHistory(client, mesh, specs, int(answer["wall_ms"]))
    except (KeyError, TypeError, ValueError) as why:
        raise RemoteError(
            f"specs: {client.name} sent an invalid answer; does it run another version?"
        ) from why


def _applied(row: Any) -> AppliedSpec:
    changes = row["changes"]
    return AppliedSpec(
        id=str(row["id"]),
        at_ms=int(row["at_ms"]),
        by=str(row["by"]),
        in_force=row["in_force"] is True,
        sha256=str(row["sha256"]),
        changes=None if changes is None else str(changes),
        undone=row.get("undone") is True,
    )
