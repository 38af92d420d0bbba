"""Fixtures for the tests with real agents."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from agent.programs.supervisor.orphans import end_orphans
from tests.fleet.harness import Fleet
from tests.fleet.machines import Site, open_site


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    """Returns a home with mesh alpha. Every process that a test starts there is ended after the test, also the daemons of
    agents that were killed."""
    with Fleet(tmp_path / "home") as fleet:
        fleet.init()
        yield fleet
        for agent in fleet.agents.values():  # pytest shows this if the test has failed
            for failure in agent.of("node.failure")[-2:]:
                print(f"{agent.name}: {failure['reason']}")
    end_orphans(fleet.home / "state")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """Returns an operator's machine with mesh alpha, to which a test adds machines with homes of their own."""
    with open_site(tmp_path) as site:
        yield site
