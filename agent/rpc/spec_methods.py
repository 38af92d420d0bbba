"""Methods that read the history of specs: which ones were applied to this mesh, what each changed, and its text."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import lru_cache, partial

from agent.chain.admin.admin_rules import SPECS_MIN
from agent.chain.admin.admin_state import Spec
from agent.context.node_context import NodeContext
from agent.core.api.specs import SpecContent, SpecTextRequest
from agent.core.lists.listing import Listing, Query
from agent.core.lists.specs import ListedSpec
from agent.process.event_log import wall_ms
from agent.programs.node_chains import NodeChains
from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from discovery.errors import LocalError, Refused
from discovery.links import Link

COMPARE_S = 2.0
"""Time for comparing specs before an answer. What is missing then is in the next answer."""


class SpecMethods:
    """Methods `specs` and `spec_text`."""

    def __init__(self, context: NodeContext, chains: NodeChains) -> None:
        self._context = context
        self._chains = chains
        self._changes: dict[tuple[str, str], str] = {}
        """Summary of the changes between two specs, by their hashes."""

    async def specs(self, query: Query) -> Listing:
        """Returns the specs that were applied to this mesh, newest first, and this node's time as `wall_ms`."""
        state = self._chains.admin.state()
        changes = await self._compare(state.specs)
        in_force = self._chains.spec_record and self._chains.spec_record.op_id
        found = Listing.of(
            ListedSpec(
                id=spec.op_id,
                at_ms=spec.at_ms,
                by=spec.by,
                in_force=spec.op_id == in_force,
                changes=changes.get(spec.op_id),
                undone=spec.undone,
                mesh=self._context.mesh,
                sha256=spec.sha256,
                fingerprint=spec.fingerprint or None,
                windows=tuple(entry.name for entry in self._chains.spec.patch if spec.op_id == in_force),
            )
            for spec in reversed(state.specs)
        )
        found.more["wall_ms"] = wall_ms()
        return found

    async def spec_text(self, link: Link, request: SpecTextRequest) -> SpecContent:
        """Returns the bytes of the spec `id` as they were applied. Refused `unknown`, or `not_held` while its
        record is missing here."""
        op_id = request["id"]
        spec = next((each for each in self._chains.admin.state().specs if each.op_id == op_id), None)
        if spec is None:
            raise Refused("unknown", f"{op_id}: no such spec in mesh {self._context.mesh}")
        content = self._chains.admin.spec_bytes(spec)
        if content is None:
            raise Refused(
                "not_held", f"{op_id}: {self._context.name} has no copy of this spec; ask another node"
            )
        return {"content": content}

    async def _compare(self, specs: Sequence[Spec]) -> dict[str, str]:
        """Returns what each spec changed, by id, for as many as can be compared in time, newest first."""
        found: dict[str, str] = {}
        listed = {spec.sha256 for spec in specs}
        self._changes = {key: text for key, text in self._changes.items() if key[1] in listed}
        read = lru_cache(maxsize=2)(
            partial(stored_spec, self._chains)
        )  # each spec is compared with both its neighbours
        until = time.monotonic() + COMPARE_S
        for at in range(len(specs) - 1, -1, -1):
            if at == 0 and len(specs) >= SPECS_MIN:
                break  # the one before may be too old to be listed
            spec = specs[at]
            before = next((each for each in reversed(specs[:at]) if not each.undone), None)
            key = (before.sha256 if before else "", spec.sha256)
            if key not in self._changes and time.monotonic() < until:
                old, new = read(before), read(spec)
                if old is not None and new is not None:
                    from agent.spec.diff import changes_text

                    self._changes[key] = "the same text again" if key[0] == key[1] else changes_text(old, new)
                await asyncio.sleep(0)
            if key in self._changes:
                found[spec.op_id] = self._changes[key]
        return found


def stored_spec(chains: NodeChains, spec: Spec | None) -> FleetSpec | None:
    """Returns the content of a spec, an empty one for None; None if this version can't read it, or has no copy."""
    if spec is None:
        return FleetSpec()
    content = chains.admin.spec_bytes(spec)
    try:
        return None if content is None else read_spec(content.decode("utf-8", "replace"), in_force=True)
    except LocalError:
        return None
