"""Reads which specs were applied to a mesh, and the text of each."""

from __future__ import annotations  # noqa: TID251

import msgspec

from agent.protocol.lists.listing import Query
from agent.protocol.lists.specs import SPECS, ListedSpec
from discovery.errors import Refused, RemoteError
from tui.ops.find_by_id import find_id
lazy from tui.client.client import Client

PREVIOUS = "previous"
"""Keyword that selects the previous spec. It can't collide with an id, because ids have no I, O or U."""


class SpecHistory(msgspec.Struct, frozen=True):
    """The specs that were applied to a mesh, newest first, with a client for fetching their text."""

    client: Client
    mesh: str
    specs: tuple[ListedSpec, ...]
    wall_ms: int
    """The agent's wall-clock time when it listed the specs."""

    def find(self, text: str) -> ListedSpec:
        """Returns the spec whose id equals, starts with or ends with `text`. Raises Refused `unknown` or `ambiguous`.

        `previous` selects the most recent earlier spec whose text differs from the active one.
        """
        if text.lower() == PREVIOUS:
            active = next((spec for spec in self.specs if spec.in_force), None)
            previous = None if active is None else self.before(active, other_text=True)
            if previous is None:
                raise Refused(
                    "unknown", f"previous: mesh {self.mesh} has no earlier spec; `qd specs` lists all"
                )
            return previous
        specs = {spec.id: spec for spec in self.specs}
        return specs[find_id(text, specs, f"spec in mesh {self.mesh}", "qd specs")]

    def before(self, spec: ListedSpec, other_text: bool = False) -> ListedSpec | None:
        """Returns the spec that preceded `spec`, or None. With `other_text`, specs with identical text are skipped."""
        older = self.specs[self.specs.index(spec) + 1 :]
        return next((each for each in older if not other_text or each.sha256 != spec.sha256), None)

    async def text(self, spec: ListedSpec | None) -> str:
        """Fetches a spec's original text, including comments. Returns an empty string if `spec` is None."""
        return "" if spec is None else await self.client.spec_text(spec.id, self.mesh)


async def read_history(client: Client, mesh: str) -> SpecHistory:
    """Fetches the list of specs that were applied to `mesh`."""
    listing = await client.fetch(SPECS, Query(mesh=mesh))
    specs = tuple(SPECS.parse(listing.wire_form().rows))
    wall_ms = listing.more.get("wall_ms")
    if len(specs) < len(listing.rows) or not isinstance(wall_ms, int):
        raise RemoteError(
            f"specs: {client.name} sent an invalid response; is it running a different version?"
        )
    return SpecHistory(client, mesh, specs, wall_ms)
