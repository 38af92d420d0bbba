"""`make test` plays the first seed of each simulation. The other seeds are soak tests, unless they are marked as slow."""

from pathlib import Path

import pytest

HERE = Path(__file__).parent


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        call = getattr(item, "callspec", None)
        if item.path.parent != HERE or call is None:
            continue
        # With several parameters, the mark may be another parameter's, and would bring all seeds into `make test-all`.
        is_slow_seed = len(call.params) == 1 and any(mark.name == "slow" for mark in call.marks)
        if call.params.get("seed", 0) > 0 and not is_slow_seed:
            item.add_marker(pytest.mark.soak)
