"""Lets `qd` verify one host with the help of other hosts.

An operator's machine doesn't learn of a colleague's lock-out, so it still trusts the stolen host's key. `qd` therefore
asks its host for a proof of the mesh key, and asks other hosts whether that proof is valid.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence

from agent.core.api.admission import PROVE_MESH_KEY, VOUCH, MeshKeyProof, VouchRequest, VouchResponse
from discovery.errors import Refused
from discovery.identity import id_text
from discovery.links import Handler, Link
from discovery.links.key_proof import is_valid_proof, make_proof
from discovery.rpc import Empty

logger = logging.getLogger(__name__)


class Vouching:
    """Proves this node's mesh key to a client, and checks the proofs that clients got from other nodes."""

    def __init__(self, mesh_keys: Callable[[], Sequence[bytes]], admits: Callable[[int], bool]) -> None:
        self._mesh_keys = mesh_keys
        self._admits = admits

    def methods(self) -> dict[str, Handler]:
        return {**PROVE_MESH_KEY.serve(self._serve_proof), **VOUCH.serve(self._serve_vouch)}

    async def _serve_proof(self, link: Link, request: Empty) -> MeshKeyProof:
        # The caller can't choose the session, so it can't obtain a proof for a connection that it intercepts.
        if link.session_id is None:
            raise Refused("login", "only an SSH connection can get a proof of the mesh key")
        return MeshKeyProof(make_proof(self._mesh_keys(), "server", link.session_id))

    async def _serve_vouch(self, link: Link, request: VouchRequest) -> VouchResponse:
        node = int.from_bytes(request.node, "big")
        has_proof = is_valid_proof(request.proof, self._mesh_keys(), "server", request.session_id)
        is_member = self._admits(node) and has_proof
        logger.debug("node %s: vouching for it: %s", id_text(node), is_member)
        return VouchResponse(is_member)
