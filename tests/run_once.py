"""The option `--once FILE`, with which several runs of pytest share the tests. CI uses it to run each test once, although
its first run skips the tests that need root or an optional program."""

from pathlib import Path

import pytest


class RunOnce:
    def __init__(self, path: Path, *, is_worker: bool) -> None:
        self._path = path
        self._is_worker = is_worker
        self._done = set(path.read_text().splitlines()) if path.exists() else set()

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self._done])
        items[:] = [item for item in items if item.nodeid not in self._done]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed or (report.passed and report.when == "call"):
            self._done.add(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        if not self._is_worker:
            self._path.write_text("".join(f"{name}\n" for name in sorted(self._done)))
