"""Serves `mask_secrets`, which a client calls before it saves responses to an incident file.

The masking runs in the agent, because only hosts have the secret values.
"""

from __future__ import annotations

from agent.core.api.masking import MaskSecretsResponse
from agent.mesh.access.guard import Guard
from agent.secrets.secret_store import SecretStore
from discovery.links import Link
from discovery.rpc import Empty


async def mask_secrets(guard: Guard, store: SecretStore, link: Link, request: Empty) -> MaskSecretsResponse:
    """Masks the mesh's secrets and contacts in all further responses on this link.

    The response's `lacking` counts the values that this node doesn't have, and therefore can't mask.
    """
    guard.mask(link)
    stored = [*store.secrets.values(), *store.contacts.values()]
    return {"lacking": sum(not store.has(each) for each in stored)}
