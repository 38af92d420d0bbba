"""Settings and fixtures for all tests."""

import contextlib
import fcntl
import gc
import importlib
import os
import random
import signal
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from tests import lazy_imports, needs, overhead, virtual_clock
from tests.run_once import RunOnce
from tests.scheduling import MixedScheduling, sort_longest_first

virtual_clock.install()  # before any test imports the product
lazy_imports.follow_in_patches()

# These imports run `ldconfig`, and a test on the virtual clock may not start a process.
importlib.import_module("discovery.links.asyncssh_import")
importlib.import_module("ifaddr")

REAL_TIME_FOLDERS = ("tests/fleet/", "tests/hosts/", "tests/stored/")

# A console under test needs fewer frames than sixty a second.
os.environ.setdefault("TEXTUAL_FPS", "20")

# No deadline: the time of one example depends only on how busy the machine is. The examples are the same in every run, so
# that a run fails only for what changed. The profile `soak` looks for new ones, 16 times as many.
ANY_SPEED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("quarterdeck", ANY_SPEED, max_examples=25, derandomize=True)
settings.register_profile("soak", ANY_SPEED, max_examples=400, derandomize=False)
settings.load_profile("quarterdeck")

# Same settings as an agent: loaded modules stay in memory, and few other objects outlive a test. So collect rarely.
gc.set_threshold(50_000, 50, 100)

# Agents under test must not see the systemd and containers of this machine. Tests of services set their own addresses.
os.environ |= {
    "DBUS_SYSTEM_BUS_ADDRESS": "unix:path=/nonexistent",
    "DOCKER_HOST": "unix:///nonexistent",
    "XDG_RUNTIME_DIR": "/proc/nonexistent",  # a browser that root starts would create any other folder
}

# A command under test leaves no background process, unless the test asks for one.
os.environ["QD_PERSIST"] = "0"

# `make coverage` measures the workers and the forks of tests/fleet/preloaded.py. Other children start without coverage.py,
# because tests assert their imports, memory and environment.
if "PYTEST_XDIST_WORKER" in os.environ and "COVERAGE_PROCESS_CONFIG" in os.environ:
    os.environ["PRELOADED_COVERAGE_CONFIG"] = os.environ.pop("COVERAGE_PROCESS_CONFIG")

# The path of a Unix socket may have 107 bytes, and pytest's folders for a test take up to 80 of them.
# `ssh -G` prints paths without quotes, so they must not contain a space.
if len(tempfile.gettempdir()) > 25 or " " in tempfile.gettempdir():
    tempfile.tempdir = os.environ["TMPDIR"] = "/tmp"

# A program that a shell starts in the background ignores Ctrl+C, and so do its children. Some tests interrupt theirs.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# The same goes for SIGHUP under `nohup`. Children don't inherit a handler that does nothing.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--once", type=Path, metavar="FILE", help="leave out the tests in FILE, and add those that run"
    )


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(overhead)
    if path := config.getoption("once"):
        config.pluginmanager.register(RunOnce(path, is_worker=hasattr(config, "workerinput")))


@pytest.fixture(autouse=True)
def clock(request: pytest.FixtureRequest) -> Iterator[virtual_clock.VirtualClock | None]:
    """Runs the test on the virtual clock, unless the test has the mark `real_time`."""
    if request.node.get_closest_marker("real_time"):
        yield None
        return
    with virtual_clock.virtual_clock() as started, virtual_clock.no_background_processes(started):
        yield started


@pytest.fixture
def rng(request: pytest.FixtureRequest) -> random.Random:
    """Returns a random generator whose seed is chosen like that of Hypothesis: the same in every run, a new one with the
    profile `soak`, or the one that `--hypothesis-seed` names."""
    seed = request.config.getoption("--hypothesis-seed")
    if seed is None:
        seed = 0 if settings().derandomize else random.SystemRandom().randrange(2**32)
    print(f"repeat with --hypothesis-seed={seed}")
    return random.Random(int(seed))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Lets one worker at a time load a file of tests. The first one rewrites its assertions and stores the compiled
    file, and the others read that. In a new clone each worker would otherwise do the same work, for 15 seconds."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        with contextlib.suppress(OSError):  # NFS locks only files that are open for writing
            fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Adds the marks that follow from a test's folder, fixtures and other marks."""
    if "rng" in getattr(item, "fixturenames", ()):
        item.add_marker("seeded")
    if item.nodeid.startswith(REAL_TIME_FOLDERS) or item.get_closest_marker("fleet"):
        item.add_marker("real_time")
    if item.get_closest_marker("real_time") and not item.get_closest_marker("main_path"):
        item.add_marker("slow")
    if item.get_closest_marker("slow_variants") and any(item.callspec.indices.values()):
        item.add_marker("slow")


@pytest.fixture
def socket_folder() -> Iterator[Path]:
    """Returns a folder for Unix sockets. Their paths may have 107 bytes at most, and `tmp_path` may be longer than
    that."""
    with tempfile.TemporaryDirectory(prefix="qd-", dir="/tmp") as folder:
        yield Path(folder)


@pytest.hookimpl(trylast=True)  # after `-m` has deselected tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    sort_longest_first(items)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> MixedScheduling | None:
    return MixedScheduling(config, log) if config.getoption("dist") == "loadfile" else None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skips a test if something that its `needs` marks name is missing."""
    for mark in item.iter_markers("needs"):
        needs.need(*mark.args, **mark.kwargs)


def pytest_runtest_logfinish() -> None:
    """Forgets the secrets that a test has loaded, which would otherwise be masked in the texts of later tests."""
    from agent.text import masking  # after `virtual_clock.install`

    masking._spellings_by_secret.clear()
    masking._spellings = masking._Spellings()
    masking._traces = ()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Prints one line that says how to run the skipped tests."""
    skipped = terminalreporter.stats.get("skipped", [])
    if line := needs.summary(
        report.longrepr[2] for report in skipped if isinstance(report.longrepr, tuple | list)
    ):
        terminalreporter.write_line(line)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keeps the garbage collector away from modules and collected tests, which live until the end of the run."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_sessionfinish() -> None:
    """Skips the garbage collections at the exit, which take seconds in each process."""
    gc.freeze()
