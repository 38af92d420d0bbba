"""Tests that a mesh with only compute nodes has a publisher too."""

import pytest

from tests.fleet.harness import Fleet
from tests.waiting import wait_until

pytestmark = pytest.mark.fleet


def test_meshes_without_gateways_see_each_other(fleet: Fleet) -> None:
    fleet.init("beta")
    agents = {mesh: fleet.agent(f"of-{mesh}", mesh=mesh).start() for mesh in ("alpha", "beta")}
    for agent in agents.values():
        agent.wait("node.ready", 60.0)

    def publisher(seen_from: str, mesh: str) -> str | None:
        row = fleet.meshes(agents[seen_from]).get(mesh)
        return None if row is None or row["expired"] else row["publisher"]["name"]

    for here, there in (("alpha", "beta"), ("beta", "alpha")):
        wait_until(lambda: publisher(here, there) == f"of-{there}", f"{here} sees {there}", 30.0)  # noqa: B023
