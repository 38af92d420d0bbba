"""Tests of requests to several meshes."""

import asyncio

import pytest

from agent.protocol.lists.listing import PENDING, Listing
from agent.views.registry import LIST_VIEWS
from discovery.errors import Refused, Unreachable
from tui.client.meshes.mesh_requests import merge_streams, request_from_meshes


def test_results_are_shown_while_another_mesh_hangs():
    shown = []
    released = asyncio.Event()

    async def request(mesh):
        if mesh == "slow":
            await released.wait()
        return mesh.upper()

    def show(partial):
        shown.append((partial.results, partial.pending))
        released.set()

    responses = asyncio.run(request_from_meshes(["slow", "fast"], request, show))
    assert shown == [({"fast": "FAST"}, ["slow"])]
    assert responses.results == {"slow": "SLOW", "fast": "FAST"}


def test_failed_meshes_are_named_and_only_a_failure_of_all_raises():
    errors = {"dark": Unreachable("off"), "strict": Refused("role", "needs operate")}

    async def request(mesh):
        if mesh in errors:
            raise errors[mesh]

    missing = asyncio.run(request_from_meshes(["lab", *errors], request)).missing()
    assert missing.lines() == ["no response from mesh dark", "mesh strict refused: needs operate (role)"]
    with pytest.raises(Unreachable, match="off"):
        asyncio.run(request_from_meshes(errors, request))


def test_partial_listing_keeps_the_rows_of_pending_meshes():
    lab, shop = ({"mesh": mesh, "name": "phone"} for mesh in ("lab", "shop"))
    partial = Listing([lab], more={PENDING: ["shop"]})
    model = LIST_VIEWS["contacts"].model()
    model.fold(partial, 0.0)
    assert model.missing_text() == "waiting for mesh shop"
    model.fold(Listing([lab, shop]), 1.0)
    model.fold(partial, 500.0)
    assert {row.mesh for row in model.rows.values()} == {"lab", "shop"}
    assert model.missing_text() == ""


def test_silent_stream_delays_no_other_and_is_closed_after_an_error():
    seen = []

    async def silent():
        try:
            yield await asyncio.Event().wait()
        finally:
            seen.append("closed")

    async def failing():
        yield "item"
        raise Unreachable("lost")

    async def read():
        async for item in merge_streams([silent(), failing()]):
            seen.append(item)

    with pytest.raises(Unreachable):
        asyncio.run(read())
    assert seen == ["item", "closed"]
