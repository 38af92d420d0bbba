"""Daemons in Python that run by `daemon_main`."""

import asyncio
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from agent.daemons.class_main import EntryPointMissing, load_class
from agent.daemons.daemon_controls import BackpressureOn, DrainStart
from agent.spec.spec_file import DaemonSpec
from tests.agent.programs.supervisor.supervisor_fixture import environment_of, spec, supervised
from tests.waiting import async_wait_until

pytestmark = pytest.mark.real_time

ROOT = Path(__file__).parents[3]
PROGRAM = """
import asyncio, sys
from agent.daemons.sdk import MeshDaemon, Shutdown, daemon_main, degraded, HEALTHY

class Counter(MeshDaemon):
    name = "counter"
    def __init__(self):
        self.lives = 0
        self.full = 0.25
        self.ended = asyncio.Event()
    async def process(self):
        print("life", self.lives, flush=True)
        await self.ended.wait()
        if self.full == 1.0:
            raise RuntimeError("overflow")
        print("done", flush=True)
    def snapshot(self):
        return str(self.lives + 1).encode()
    def restore(self, state):
        self.lives = int(state)
    def health(self):
        return degraded("half full") if self.full >= 0.5 else HEALTHY
    def saturation(self):
        return self.full
    def on_control(self, control):
        print(control, flush=True)
        if isinstance(control, Shutdown):
            self.ended.set()
        elif type(control).__name__ == "BackpressureOn":
            self.full = control.level
            if self.full == 1.0:
                self.ended.set()

sys.exit(daemon_main(Counter()))
"""


def counter(**fields: Any) -> DaemonSpec:
    return spec(sys.executable, "-c", PROGRAM, env={"PYTHONPATH": str(ROOT)}, readiness="sd_notify", **fields)


def test_sdk_when_imported_loads_no_agent_and_no_console() -> None:
    names = [
        "asyncssh",
        "psutil",
        "cryptography",
        "textual",
        "zeroconf",
        "sqlite3",
        "agent.node.node",
        "agent.programs.loop",
    ]
    code = f"import sys, agent.daemons.sdk; print([n for n in {names} if n in sys.modules])"
    found = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert found.stdout.strip() == "[]"


def test_sdk_program_gets_controls_and_keeps_its_snapshot(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path, counter(watchdog_s=5.0)) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_event("started")
            await harness.wait_for_line("life 0")
            await async_wait_until(
                lambda: (e := harness.last_event("saturation")) and e.saturation == 0.25,
                "its saturation",
                step_s=0.005,
            )
            pid = harness.pid()
            send_datagrams(pid, b'{"control":"admin","op":"kill"}', b"\xff", b'{"control":"shutdown"}')
            harness.supervisor.send_control(DrainStart(1234))
            harness.supervisor.send_control(BackpressureOn(0.75), "d")
            await harness.wait_for_line("BackpressureOn(level=0.75)")
            assert "DrainStart(grace_period_ms=1234)" in harness.lines()
            assert (await harness.wait_for_event("health")).reason == "half full"
            await harness.supervisor.stop("d", 7_000)
            assert (await harness.wait_for_event("exited_cleanly")).reason == ""
            assert harness.lines()[-2:] == ["Shutdown(grace_period_ms=7000)", "done"]
            assert (tmp_path / "d" / "snapshot").read_bytes() == b"1"
            assert harness.failures == []
            await harness.supervisor.start("d")
            await harness.wait_for_line("life 1")
            harness.supervisor.send_control(BackpressureOn(1.0))
            assert (await harness.wait_for_event("crashed")).reason == "exit status 1: RuntimeError: overflow"

    asyncio.run(play())


def test_sdk_program_that_calls_sys_exit_ends_there_with_that_status(tmp_path: Path) -> None:
    code = PROGRAM.replace("await self.ended.wait()", "sys.exit(3)").replace(
        "sys.exit(daemon_main(", "print(daemon_main("
    )

    async def play() -> None:
        program = spec(sys.executable, "-c", code, env={"PYTHONPATH": str(ROOT)})
        async with supervised(tmp_path, program) as harness:
            await harness.supervisor.start("d")
            assert (await harness.wait_for_event("crashed")).reason == "exit status 3: life 0"

    asyncio.run(play())


def test_sdk_program_with_shortened_grace_period_is_cancelled_in_time(tmp_path: Path) -> None:
    stubborn = PROGRAM.replace("self.ended.set()", "pass")

    async def play() -> None:
        env = {"PYTHONPATH": str(ROOT)}
        async with supervised(
            tmp_path, spec(sys.executable, "-c", stubborn, env=env, readiness="sd_notify")
        ) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("life 0")
            await harness.supervisor.stop("d", None)
            await harness.wait_for_line("Shutdown(grace_period_ms=30000)")
            await harness.supervisor.stop("d", 2_000)
            await harness.wait_for_event("exited_cleanly")
            assert (tmp_path / "d" / "snapshot").read_bytes() == b"1"

    asyncio.run(play())


def send_datagrams(pid: int, *datagrams: bytes) -> None:
    """Sends datagrams that are no controls to the control socket of a daemon."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        for datagram in datagrams:
            sock.sendto(datagram, "\0" + environment_of(pid)["QD_CONTROL_SOCKET"][1:])


def test_sdk_program_after_agent_restart_still_gets_controls(tmp_path: Path) -> None:
    async def play() -> None:
        async with supervised(tmp_path, counter()) as first:
            await first.supervisor.start("d")
            await first.wait_for_event("started")
            await first.supervisor.close()
            async with supervised(tmp_path, counter()) as second:
                second.supervisor.send_control(BackpressureOn(0.6))
                assert (await second.wait_for_event("health")).reason == "half full"

    asyncio.run(play())


def test_both_import_paths_offer_the_same_objects() -> None:
    import agent.daemons.sdk
    import quarterdeck.sdk

    assert quarterdeck.sdk.__all__ == agent.daemons.sdk.__all__
    for name in quarterdeck.sdk.__all__:
        assert getattr(quarterdeck.sdk, name) is getattr(agent.daemons.sdk, name)


def test_sdk_exports_the_runtime_under_its_old_names_too() -> None:
    from agent.programs import engine_runtime
    from agent.programs.reconciler import tuning
    from quarterdeck import sdk

    assert sdk.EngineRuntime is engine_runtime.EngineRuntime
    assert sdk.EngineConfig is tuning.EngineConfig
    assert not hasattr(sdk, "Engine")


def test_ordinary_daemon_does_not_load_the_runtime() -> None:
    code = "import sys; from quarterdeck.sdk import *; print('agent.programs' in sys.modules)"
    found = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert found.stdout == "False\n"


EMBEDDING_PROGRAM = """
import asyncio
from quarterdeck.sdk import DrainStart, MeshDaemon
from quarterdeck.sdk import EngineConfig, EngineRuntime

class Dispatcher:
    async def dispatch(self, action):
        pass

class Embedded(MeshDaemon):
    name = "embedded"

async def main():
    runtime = EngineRuntime.start(EngineConfig(), Dispatcher(), this_node="local")
    runtime.register_daemon(Embedded())
    await runtime.shutdown()
    print(list(runtime.snapshot.daemons))

asyncio.run(main())
print(DrainStart in EngineRuntime.start.__globals__["DaemonControl"].__args__)
import agent, discovery
print(agent.OWNER, discovery.OWNER)
"""


def test_program_with_files_named_like_our_packages_embeds_the_runtime(tmp_path):
    for name in ("agent", "discovery"):
        (tmp_path / f"{name}.py").write_text('OWNER = "daemon"')
    (tmp_path / "main.py").write_text(EMBEDDING_PROGRAM)
    argv = [sys.executable, tmp_path / "main.py"]
    done = subprocess.run(argv, env={"PYTHONPATH": str(ROOT)}, capture_output=True, text=True)
    assert (done.stderr, done.stdout) == ("", "['embedded']\nTrue\ndaemon daemon\n")


SHORT_DAEMON = """
from quarterdeck.sdk import MeshDaemon, daemon_main

class Short(MeshDaemon):
    name = "short"

    async def process(self):
        import discovery, tui
        print(discovery.OWNER, tui.OWNER)

OWNER = "daemon"
if __name__ == "__main__":
    raise SystemExit(daemon_main(Short()))
"""


@pytest.mark.parametrize(
    ("script", "first_line"), [("agent", ""), ("discovery", ""), ("tui", "import agent")]
)
def test_daemon_with_files_named_like_our_packages_runs_and_imports_its_own(tmp_path, script, first_line):
    for name in ("agent", "discovery", "tui"):
        text = first_line + SHORT_DAEMON if name == script else 'OWNER = "daemon"'
        (tmp_path / f"{name}.py").write_text(text)
    argv = [sys.executable, tmp_path / f"{script}.py"]
    done = subprocess.run(argv, env={"PYTHONPATH": str(ROOT)}, capture_output=True, text=True)
    assert (done.returncode, done.stdout, done.stderr) == (0, "daemon daemon\n", "")


def test_entry_point_in_module_named_agent_names_the_clash(tmp_path, monkeypatch):
    (tmp_path / "mine-1.dist-info").mkdir()
    (tmp_path / "mine-1.dist-info/entry_points.txt").write_text("[quarterdeck.daemons]\nmine = agent:Mine\n")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(EntryPointMissing, match="its module agent has the name of a package"):
        load_class("mine")


BROKEN_HEALTH = """
import asyncio
from quarterdeck.sdk import MeshDaemon, daemon_main

class Broken(MeshDaemon):
    name = "broken"
    polls = 0

    async def process(self):
        await asyncio.Event().wait()

    def health(self):
        self.polls += 1
        print("poll", self.polls)
        raise KeyError("db")

daemon_main(Broken())
"""


def test_log_has_printed_lines_at_once_and_one_traceback_of_a_broken_health_method(tmp_path):
    async def play():
        program = spec(
            sys.executable, "-c", BROKEN_HEALTH, env={"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": ""}
        )
        async with supervised(tmp_path, program) as harness:
            await harness.supervisor.start("d")
            await harness.wait_for_line("poll 3")
            assert harness.lines().count("KeyError: 'db'") == 1

    asyncio.run(play())
