"""The method `mask_secrets`, for answers that go into an incident file. Only a host knows the values to look for."""

from __future__ import annotations

from typing import Any

from agent.mesh.access.guard import Guard
from agent.secrets.secret_store import SecretStore
from discovery.links import Link


async def mask_secrets(guard: Guard, store: SecretStore, link: Link, params: Any) -> dict[str, int]:
    """Masks the mesh's secrets and contacts in all further answers on this link. Returns `{"lacking"}`, the number of
    values that this node doesn't hold."""
    from agent.process.system.passwords import masker  # late: an idle agent doesn't need it

    values = store.texts()
    guard.mask(link, masker(values))
    return {"lacking": len(store.secrets) + len(store.contacts) - len(values)}
