"""Daemon classes (`entry_point`) run as programs of their own, under a supervisor."""

import asyncio
import contextlib
import os
import re
from pathlib import Path
from typing import Any

import pytest

from agent.daemons.daemon_controls import BackpressureOn, DrainStart
from agent.programs.reconciler.actions import DispatchError
from agent.spec.spec_file import DaemonSpec, Resources
from tests.agent.programs.supervisor.supervisor_fixture import install_class, supervised
from tests.waiting import async_wait_until

pytestmark = pytest.mark.real_time

SPEC = DaemonSpec(name="d", entry_point="inner")
CLASS = """
import asyncio, os, sys
from agent.daemons.sdk import MeshDaemon, Shutdown, degraded

class Inner(MeshDaemon):
    name = "inner"
    def __init__(self):
        self.ended = asyncio.get_running_loop().create_future()
        self.level = 0
        self.runs = b""
    async def process(self):
        print("runs", len(self.runs))
        await self.ended
    def restore(self, state):
        self.runs = state
    def snapshot(self):
        return self.runs + b"x"
    def health(self):
        return degraded("slow") if self.level else degraded("")
    def on_control(self, control):
        print(control)
        self.level = getattr(control, "level", 0)
        if isinstance(control, Shutdown):
            self.ended.set_result(None)
"""


def test_class_gets_controls_and_keeps_its_snapshot_in_a_process_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_class(tmp_path / "site", CLASS, monkeypatch)

    async def play() -> None:
        async with supervised(tmp_path / "place", SPEC) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_event("started")
            assert harness.signals()[:2] == ["starting", "started"] and harness.pid() != os.getpid()
            await harness.wait_for_line("runs 0")
            harness.supervisor.send_control(DrainStart(5))
            harness.supervisor.send_control(BackpressureOn(0.5))
            await async_wait_until(
                lambda: (e := harness.last_event("health")) and e.reason == "slow", "its health", step_s=0.005
            )
            await harness.supervisor.stop("d", 9_000)
            assert (await harness.wait_for_event("exited_cleanly")).reason == ""
            assert harness.lines()[-2:] == ["BackpressureOn(level=0.5)", "Shutdown(grace_period_ms=9000)"]
            await harness.supervisor.start("d")
            await harness.wait_for_line("runs 1")
            assert harness.failures == []

    asyncio.run(play())


@pytest.mark.parametrize(
    ("ending", "signal", "reason"),
    [
        ("return", "exited_cleanly", ""),
        ("sys.exit()", "exited_cleanly", ""),
        ("sys.exit('config missing')", "crashed", "exit status 1: config missing"),
        ("raise RuntimeError('bro\\x1bken')", "crashed", "exit status 1: RuntimeError: bro\\x1bken"),
        ("os._exit(3)", "crashed", "exit status 3"),
        ("asyncio.get_running_loop().stop()", "crashed", "exit status 1"),
    ],
)
def test_class_that_ends_its_process_leaves_the_agent_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str, signal: str, reason: str
) -> None:
    code = CLASS.replace("await self.ended", f"await asyncio.sleep(0.1)\n        {ending}")
    install_class(tmp_path / "site", code.replace('print("runs", len(self.runs))', "pass"), monkeypatch)

    async def play() -> None:
        async with supervised(tmp_path / "place", SPEC) as harness:
            await harness.supervisor.start("d")
            assert (await harness.wait_for_event(signal)).reason.startswith(reason)
            assert harness.supervisor.names() == []
            assert (tmp_path / "place" / "d" / "snapshot").exists() == (signal == "exited_cleanly")

    asyncio.run(play())


def test_class_that_blocks_is_killed_by_its_watchdog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    code = CLASS.replace("await self.ended", "import time; await asyncio.sleep(0.1); time.sleep(60)")
    install_class(tmp_path / "site", code, monkeypatch)

    async def play() -> None:
        async with supervised(
            tmp_path / "place", DaemonSpec(name="d", entry_point="inner", watchdog_s=0.5)
        ) as harness:
            await harness.supervisor.start("d")
            assert (await harness.wait_for_event("crashed")).reason == "watchdog: no message for 0.5 s"

    asyncio.run(play())


def test_class_starts_only_where_its_requirements_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = f"{CLASS}    def requirements(self):\n        return {{'cpu': 2, 'memory': '512M'}}\n"
    install_class(tmp_path / "site", code, monkeypatch)

    async def play() -> None:
        async with supervised(tmp_path / "place", SPEC) as harness:
            harness.admits = False
            await harness.supervisor.start("d")
            assert harness.signals() == [] and harness.supervisor.names() == []
            harness.admits = True
            await harness.supervisor.start("d")
            await harness.wait_for_event("started")
            assert harness.admit_calls == [("d", Resources(cpu=2, memory=512 << 20))] * 2
            await harness.supervisor.stop("d", 9_000)
            await harness.wait_for_event("exited_cleanly")
            harness.supervisor.set_specs(
                {"d": DaemonSpec(name="d", entry_point="inner", resources=Resources(cpu=1))}
            )
            await harness.supervisor.start("d")
            assert len(harness.admit_calls) == 2, (
                "the spec's resources count, and the engine has checked them"
            )

    asyncio.run(play())


def test_class_stopped_while_it_is_loaded_does_not_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_class(tmp_path / "site", CLASS, monkeypatch)

    async def play() -> None:
        async with supervised(tmp_path / "place", SPEC) as harness:
            starting = asyncio.create_task(harness.supervisor.start("d"))
            await asyncio.sleep(0)
            await harness.supervisor.stop("d", 1_000)
            await starting
            assert harness.signals() == ["exited_cleanly"] and harness.supervisor.names() == []

    asyncio.run(play())


@pytest.mark.parametrize(
    ("returned", "error"),
    [
        ({"mem": 1}, "requirements: unknown key `mem`; did you mean `memory`?"),
        ({"memory": "lots"}, "requirements: `memory`: 'lots' is not a size; write it as 512K, 64M"),
        ({"cpu": -1}, "requirements: `cpu`: expected a number >= 0.001"),
        (["cpu"], "requirements: not a dictionary; return {"),
    ],
)
def test_class_with_wrong_requirements_is_reported_as_crash_with_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, returned: Any, error: str
) -> None:
    code = f"{CLASS}    def requirements(self):\n        return {returned!r}\n"
    install_class(tmp_path / "site", code, monkeypatch)

    async def play() -> None:
        async with supervised(tmp_path / "place", SPEC) as harness:
            with pytest.raises(DispatchError, match=re.escape(f"entry point inner: {error}")):
                await harness.supervisor.start("d")
            assert harness.signals() == ["crashed"] and harness.admit_calls == []

    asyncio.run(play())


@pytest.mark.parametrize("resources", [None, Resources(cpu=1)])
@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("import moon", "ModuleNotFoundError: No module named 'moon'"),
        ("import sys; sys.exit('usage: inner CONFIG')", "SystemExit: usage: inner CONFIG"),
        (
            "class Inner:\n    def __init__(self):\n        raise ValueError('no\\nport')",
            "ValueError: no port",
        ),
        ("class Other: pass", "AttributeError: module 'inner' has no attribute 'Inner'"),
    ],
)
def test_class_that_cannot_be_loaded_is_reported_as_crash_with_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, error: str, resources: Resources | None
) -> None:
    install_class(tmp_path / "site", code, monkeypatch)

    async def play() -> None:
        async with supervised(
            tmp_path / "place", DaemonSpec(name="d", entry_point="inner", resources=resources)
        ) as harness:
            with contextlib.suppress(DispatchError):
                await harness.supervisor.start("d")
            assert (await harness.wait_for_event("crashed")).reason.endswith(f"entry point inner: {error}")

    asyncio.run(play())


def test_class_whose_files_have_changed_is_reported_and_runs_them_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code = CLASS.replace("import asyncio,", "from inner_words import WORDS\nimport asyncio,")
    site = install_class(tmp_path / "site", code.replace('degraded("")', "degraded(WORDS)"), monkeypatch)
    (site / "inner_words.py").write_text("WORDS = 'old'")

    async def play() -> None:
        async with supervised(tmp_path / "place", SPEC) as harness:
            await harness.supervisor.start("d")
            assert (await harness.wait_for_event("health")).reason == "old"
            assert harness.supervisor.outdated_classes() == []
            (site / "inner_words.py").write_text("WORDS = 'new'")
            await async_wait_until(
                lambda: harness.supervisor.outdated_classes() == ["d"], "the change is seen", step_s=0.005
            )
            await harness.supervisor.stop("d", 5_000)
            await harness.wait_for_event("exited_cleanly")
            harness.events.clear()
            await harness.supervisor.start("d")
            assert (await harness.wait_for_event("health")).reason == "new"
            assert harness.supervisor.outdated_classes() == []

    asyncio.run(play())


def test_class_has_tls_and_all_hashes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    process = """
        import hashlib
        hashlib.scrypt(b"", salt=b"", n=2, r=1, p=1)
        server = await asyncio.start_server(lambda reader, writer: writer.write(b"no TLS here" * 9), "127.0.0.1", 0)
        try:
            await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=True)
        except OSError as error:
            print(type(error).__name__)
        await self.ended"""
    install_class(tmp_path / "site", CLASS.replace("await self.ended", process.strip()), monkeypatch)

    async def play() -> None:
        async with supervised(tmp_path / "place", SPEC) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("SSLError")
            assert harness.lines() == ["runs 0", "SSLError"]

    asyncio.run(play())


SIGNAL_WHILE_LOOP_CLOSES = """
import asyncio, signal
from agent.daemons.sdk import MeshDaemon

class Inner(MeshDaemon):
    name = "inner"
    async def process(self):
        loop = asyncio.get_running_loop()
        close = loop._close_self_pipe
        loop._close_self_pipe = lambda: (close(), signal.raise_signal(signal.SIGTERM), print("closed"))
"""


def test_stop_signal_that_comes_while_the_class_ends_leaves_no_traceback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_class(tmp_path / "site", SIGNAL_WHILE_LOOP_CLOSES, monkeypatch)

    async def play() -> None:
        async with supervised(tmp_path / "place", SPEC) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("closed")
            assert not any("Error" in line for line in harness.lines()), harness.lines()

    asyncio.run(play())
