"""A plugin that removes work which pytest, xdist and Hypothesis would repeat for each of 15,000 short tests."""

import logging
import re
from pathlib import Path

import pytest
from _pytest.logging import catching_logs
from hypothesis import settings
from hypothesis.internal.conjecture import providers

TESTS = Path(__file__).parent
ALL_SOAK = re.compile(r"^pytestmark = .*\bsoak\b", re.MULTILINE)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skips the files whose tests `-m` would all deselect. Loading a file of tests takes as long as running most."""
    marks = config.getoption("markexpr")
    if not marks.startswith("not soak") or not collection_path.match("test_*.py"):
        return None
    text = collection_path.read_text()
    is_all_slow = collection_path.parent == TESTS / "fleet" and "main_path" not in text
    if ALL_SOAK.search(text) or (is_all_slow and marks == "not soak and not slow"):
        return True
    return None


def pytest_sessionstart(session: pytest.Session) -> None:
    patches = pytest.MonkeyPatch()
    _capture_only_the_root_logger(patches)
    if settings().derandomize:
        _keep_constants_out_of_examples(patches)
    config = session.config
    needs_all_reports = config.getoption("durations") is not None or config.getoption("xmlpath")
    if config.getoption("verbose") < 0 and not needs_all_reports:
        for plugin in config.pluginmanager.get_plugins():
            if type(plugin).__name__ == "WorkerInteractor":
                _send_only_results(plugin)


def _capture_only_the_root_logger(patches: pytest.MonkeyPatch) -> None:
    """Stops pytest from searching a thousand loggers, six times per test, for those that don't propagate."""
    enter = catching_logs.__enter__
    manager = logging.getLogger().manager

    def enter_root(self: catching_logs) -> logging.Handler:
        with logging._lock:
            loggers, manager.loggerDict = manager.loggerDict, {}
            try:
                return enter(self)
            finally:
                manager.loggerDict = loggers

    patches.setattr(catching_logs, "__enter__", enter_root)


def _keep_constants_out_of_examples(patches: pytest.MonkeyPatch) -> None:
    """Stops Hypothesis from parsing our source for constants. Any new number anywhere would also change the fixed examples
    of every test. The profile `soak` uses them."""
    none = providers.Constants()
    patches.setattr(providers, "_get_local_constants", lambda: none)
    patches.setattr(providers, "_get_imported_constants", lambda modules: none)


def _send_only_results(worker: object) -> None:
    """Has an xdist worker omit four of its six messages per test, which a quiet run never shows."""
    send = worker.sendevent

    def send_if_shown(name: str, **fields: object) -> None:
        report = fields.get("data") if name == "testreport" else None
        is_passed_fixture = report and report["when"] != "call" and report["outcome"] == "passed"
        if name not in ("logstart", "logfinish") and not is_passed_fixture:
            send(name, **fields)

    worker.sendevent = send_if_shown
