"""A pytest plugin, `-p tests.alone`, that finds tests that depend on what an earlier test did to a shared fixture.

Selects the tests that use such a fixture, and tears all fixtures down after each one. Global variables are not reset.
"""

import pytest
from _pytest import runner


def uses_shared_fixture(item: pytest.Function) -> bool:
    """Returns True if the test uses one of our fixtures that outlives a test."""
    fixtures = [definitions[-1] for definitions in item._fixtureinfo.name2fixturedefs.values()]
    return any(
        fixture.scope != "function" and fixture.func.__module__.startswith("tests.") for fixture in fixtures
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if not uses_shared_fixture(item)])
    items[:] = [item for item in items if uses_shared_fixture(item)]


def pytest_runtest_protocol(item: pytest.Item) -> bool:
    """Runs each test as if it were the last one, after which pytest keeps no fixture."""
    return runner.pytest_runtest_protocol(item, nextitem=None)
