"""Asks the meshes that the console has in view, each through a client of its own."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec

from agent.core.lists.list_spec import ListSpec
from agent.core.lists.listing import Listing, Query

if TYPE_CHECKING:
    from tui.client.client import Client
    from tui.console.app import QuarterdeckApp
T = TypeVar("T")
MESHES = 8
"""Meshes that are asked at the same time."""


async def client_for(app: QuarterdeckApp, client: Client, mesh: str) -> Any:
    """Returns a client of a node of `mesh`: the attached `client` if it belongs there, else a new one."""
    reach = app.options.elsewhere
    if mesh == client.mesh or reach is None:
        return client
    nodes = [row.data for row in app.fleet.rows.values() if row.mesh == mesh and row.present]
    return await reach.client(mesh, nodes)


async def ask_meshes(
    app: QuarterdeckApp, client: Client, wanted: str | None, ask: Callable[[Any, str], Awaitable[T]]
) -> tuple[dict[str, T], list[str]]:
    """Returns the answers of `ask(client, mesh)` by mesh, for the wanted mesh or for all in view, and the names of
    meshes that didn't answer. Raises when none answers."""
    others = sorted(set(app.fleet.meshes()) - {client.mesh}) if app.options.elsewhere is not None else []
    meshes, slots = [wanted] if wanted else [client.mesh, *others], asyncio.Semaphore(MESHES)

    async def one(mesh: str) -> T:
        async with slots:
            return await ask(await client_for(app, client, mesh), mesh)

    found = await asyncio.gather(*map(one, meshes), return_exceptions=True)
    merged = {
        m: answer for m, answer in zip(meshes, found, strict=True) if not isinstance(answer, BaseException)
    }
    if not merged:
        raise next(why for why in found if isinstance(why, BaseException))
    return merged, [mesh for mesh in meshes if mesh not in merged]


async def ask_list(app: QuarterdeckApp, client: Client, spec: ListSpec[Any], query: Query) -> Listing:
    """Returns a list for the mesh of the query, or for all in view. Where other meshes get less of it or nothing, each is
    asked itself; one that doesn't answer counts as silent."""
    from agent.views.chains import mesh_source

    if spec.other_meshes is None or (spec.asks != "nodes" and app.options.elsewhere is not None):
        answers, quiet = await ask_meshes(
            app,
            client,
            query.mesh,
            lambda there, mesh: there.fetch(spec, msgspec.structs.replace(query, mesh=mesh)),
        )
        return Listing.join(*answers.values(), {"silent": list(map(mesh_source, quiet))})
    found: Listing = await client.fetch(spec, query)
    return found
