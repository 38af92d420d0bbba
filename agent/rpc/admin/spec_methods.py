"""Serves the history of applied specs: their list, a summary of each spec's changes, and their text."""

import asyncio
import logging
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial

from agent.chain.admin.admin_rules import SPECS_MAX
from agent.chain.admin.admin_state import Spec
from agent.context.node_context import NodeContext
from agent.operations.node_chains import NodeChains
from agent.protocol.api.specs import SpecContent, SpecTextRequest
from agent.protocol.lists.listing import Listing, Query
from agent.protocol.lists.specs import ListedSpec
from agent.protocol.ops.message import role_suffices
from agent.protocol.rights import OPERATE, quote_role
from agent.spec.parser import read_spec
from agent.spec.spec_file import FleetSpec
from agent.system.runtime.event_log import wall_ms
from agent.text.masking import mask_spec_urls
from discovery.errors import LocalError, Refused
from discovery.links import Link
lazy from agent.spec.diff import changes_text

logger = logging.getLogger(__name__)

COMPARE_BUDGET_S = 2.0
"""Time budget per request for comparing specs. Later requests compute the remaining summaries."""


@dataclass
class SpecMethods:
    """Serves the list of applied specs (`specs`) and the text of one spec (`spec_text`)."""

    context: NodeContext
    chains: NodeChains
    _summaries: dict[tuple[str, str], str] = field(default_factory=dict)
    """Summary of the changes between two specs, by their hashes."""

    async def specs(self, query: Query) -> Listing:
        """Returns the specs that were applied to this mesh, newest first, and this node's time as `wall_ms`."""
        state = self.chains.admin.state()
        changes = await self._summarize_changes(state.specs)
        active_id = self.chains.spec_record and self.chains.spec_record.op_id
        listing = Listing.of(
            ListedSpec(
                id=spec.op_id,
                at_ms=spec.at_ms,
                by=spec.by,
                in_force=spec.op_id == active_id,
                changes=changes.get(spec.op_id),
                undone=spec.undone,
                mesh=self.context.mesh,
                sha256=spec.sha256,
                fingerprint=spec.fingerprint or None,
                windows=tuple(entry.name for entry in self.chains.spec.patch if spec.op_id == active_id),
            )
            for spec in reversed(state.specs)
        )
        listing.more["wall_ms"] = wall_ms()
        return listing

    async def spec_text(self, link: Link, request: SpecTextRequest) -> SpecContent:
        """Returns the exact bytes of the applied spec `id`.

        Raises Refused `unknown` if there is no such spec, and `not_held` if this node has no copy of its text.
        """
        op_id = request["id"]
        spec = next((each for each in self.chains.admin.state().specs if each.op_id == op_id), None)
        if spec is None:
            raise Refused("unknown", f"{op_id}: no such spec in mesh {self.context.mesh}")
        content = self.chains.admin.spec_bytes(spec)
        if content is None:
            raise Refused(
                "not_held", f"{op_id}: {self.context.name} has no copy of this spec; ask another node"
            )
        return {"content": spec_for(link, content)}

    async def _summarize_changes(self, specs: Sequence[Spec]) -> dict[str, str]:
        """Returns a summary of each spec's changes by op id.

        Compares the newest specs first, until the time budget is used.
        """
        summaries: dict[str, str] = {}
        listed = {spec.sha256 for spec in specs}
        self._summaries = {key: text for key, text in self._summaries.items() if key[1] in listed}
        # Each spec is compared with both of its neighbours, but should be parsed only once.
        read = lru_cache(maxsize=2)(partial(stored_spec, self.chains))
        deadline = time.monotonic() + COMPARE_BUDGET_S

        for previous, spec in _with_predecessors(specs):
            key = (previous.sha256 if previous else "", spec.sha256)
            if key not in self._summaries and time.monotonic() < deadline:
                old = read(previous)
                new = read(spec)
                if old is not None and new is not None:
                    is_repeated = key[0] == key[1]
                    self._summaries[key] = "the same text again" if is_repeated else changes_text(old, new)
                await asyncio.sleep(0)
            if key in self._summaries:
                summaries[spec.op_id] = self._summaries[key]
        return summaries


def spec_for(link: Link, content: bytes) -> bytes:
    """Returns a spec file for the caller. For the role `observe`, credentials in its URLs are masked."""
    if role_suffices(quote_role(link.login), OPERATE):
        return content
    return mask_spec_urls(content.decode("utf-8", "replace")).encode()


def _with_predecessors(specs: Sequence[Spec]) -> Iterator[tuple[Spec | None, Spec]]:
    """Yields (previous, spec), newest first, where `previous` is the last earlier spec that wasn't rolled back."""
    for index in reversed(range(len(specs))):
        if index == 0 and len(specs) >= SPECS_MAX:
            return  # the oldest spec's predecessor may have been dropped from the history
        previous = next((spec for spec in reversed(specs[:index]) if not spec.undone), None)
        yield previous, specs[index]


def stored_spec(chains: NodeChains, spec: Spec | None) -> FleetSpec | None:
    """Parses an applied spec. Returns None if this node has no copy or can't parse it, and an empty spec for `spec=None`."""
    if spec is None:
        return FleetSpec()
    content = chains.admin.spec_bytes(spec)
    if content is None:
        return None
    try:
        return read_spec(content.decode("utf-8", "replace"), already_applied=True)
    except LocalError:
        logger.debug("spec %s can't be parsed by this version", spec.op_id)
        return None
