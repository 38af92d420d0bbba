"""Tests of the demo fleet with real processes: its ready line, its proof (`--check`), and that it leaves nothing
behind, however it ends."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from agent.system.home import Home
from agent.system.install.build_id import fingerprint
from discovery.errors import LocalError
from tests.fleet.terminal import Terminal
from tests.needs import needs
from tests.tui.demo.fake_system_tools import FakeSystemTools
from tests.waiting import wait_until
from tui.demo.demo_fleet import Fleet, StaleFleet
from tui.demo.fleet_plan import DEFAULT_FLEET, parse_plan

ROOT = Path(__file__).resolve().parents[2]
SMALL = "alpha=gateway:1,broker:1 beta=console:1"
ONE, TWO = "alpha=broker:1", "alpha=gateway:1,broker:1"
PROOF = "alpha=gateway:2,broker:2 beta=gateway:1"
"""Smallest fleet on which `--check` runs every check."""

pytestmark = pytest.mark.fleet


class Demo:
    """Runs `demo_fleet.py --headless --json`."""

    def __init__(self, tmp_path: Path, *flags: str, fleet: str = SMALL, **env: str) -> None:
        self.folder = tmp_path / "tmp"
        self.folder.mkdir(exist_ok=True)
        kept = {k: v for k, v in os.environ.items() if not k.startswith("QD_")}
        self.process = subprocess.Popen(
            [sys.executable, str(ROOT / "demo_fleet.py"), "--headless", "--json", "--fleet", fleet, *flags],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={
                **kept,
                "TMPDIR": str(self.folder),
                "QD_CPU_BUDGET": "100",
                "QD_MEM_BUDGET": "100",
                "QD_IGNORE_DISKS": "*",
                **env,
            },
            cwd=tmp_path,
        )
        self.ready: dict[str, Any] = {}

    def __enter__(self) -> Demo:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            self.process.terminate()
            try:
                self.process.wait(60)
            except subprocess.TimeoutExpired:
                self.process.kill()
        self.process.communicate(timeout=60)

    def until_ready(self) -> dict[str, Any]:
        assert self.process.stdout is not None and self.process.stderr is not None
        line = self.process.stdout.readline()
        assert line, self.process.stderr.read()
        self.ready = json.loads(line)
        return self.ready

    @property
    def nodes(self) -> list[dict[str, Any]]:
        return [node for mesh in self.ready["meshes"].values() for node in mesh["nodes"]]

    def is_clean(self) -> bool:
        """Returns true if no process and no folder of the fleet is left."""
        return not any(_runs(node["pid"]) for node in self.nodes) and not list(self.folder.iterdir())


def _runs(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


@pytest.mark.main_path
def test_ready_line_holds_every_node_in_order_fresh_and_named_by_default(tmp_path: Path) -> None:
    with Demo(tmp_path) as demo:
        ready = demo.until_ready()
        assert set(ready) >= {"home", "meshes", "build", "fresh", "ready_ms"}
        assert list(ready["meshes"]) == ["alpha", "beta"]
        assert [n["kind"] for n in demo.nodes] == ["gateway", "broker", "console"]
        for mesh, of in ready["meshes"].items():
            for node in of["nodes"]:
                assert set(node) >= {"name", "id", "kind", "pid", "addr", "build", "fresh"}
                assert node["name"] == f"{mesh}.{node['kind']}.{node['id'][:6]}"
                assert node["build"] == ready["build"] == fingerprint() and node["fresh"] is True
                assert _runs(node["pid"])
        assert ready["fresh"] is True and ready["ready_ms"] > 0
        demo.process.send_signal(signal.SIGINT)
        assert demo.process.wait(60) == 0
        assert demo.is_clean()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_nothing_is_left_however_the_demo_is_ended(tmp_path: Path, number: signal.Signals) -> None:
    with Demo(tmp_path, fleet=ONE) as demo:
        demo.until_ready()
        demo.process.send_signal(number)
        demo.process.wait(60)
        wait_until(demo.is_clean, "processes and folder to be gone")


def test_option_for_ends_the_demo_even_with_a_stopped_node(tmp_path: Path) -> None:
    with Demo(tmp_path, "--for", "1", fleet=ONE) as demo:
        demo.until_ready()
        os.kill(demo.nodes[0]["pid"], signal.SIGSTOP)
        assert demo.process.wait(60) == 0
        assert demo.is_clean()


def test_node_that_is_killed_is_reaped_and_ends_nothing_else(tmp_path: Path) -> None:
    with Demo(tmp_path, fleet=TWO) as demo:
        demo.until_ready()
        victim, *others = demo.nodes
        os.kill(victim["pid"], signal.SIGKILL)
        wait_until(lambda: not psutil.pid_exists(victim["pid"]), "the killed node to be reaped")
        assert all(_runs(node["pid"]) for node in others) and demo.process.poll() is None


def test_given_home_is_kept_and_gives_the_same_nodes_again(tmp_path: Path) -> None:
    ids = []
    for _ in range(2):
        with Demo(tmp_path, "--for", "0", "--home", str(tmp_path / "kept"), fleet=TWO) as demo:
            demo.until_ready()
            assert demo.process.wait(60) == 0
            ids.append([node["id"] for node in demo.nodes])
    assert ids[0] == ids[1] and (tmp_path / "kept" / "config").is_dir()


def test_signal_while_booting_leaves_nothing(tmp_path: Path) -> None:
    with Demo(tmp_path, fleet=TWO) as demo:
        wait_until(lambda: list(demo.folder.iterdir()), "its home to be made")
        demo.process.send_signal(signal.SIGTERM)
        assert demo.process.wait(60) == 128 + signal.SIGTERM
        assert not list(demo.folder.iterdir())


def test_stale_node_ends_the_boot_with_status_six_and_its_name(tmp_path: Path, monkeypatch: Any) -> None:
    import agent.system.install.build_id

    async def booted() -> None:
        fleet = Fleet.in_home(parse_plan("alpha=broker:1"), str(tmp_path / "home"), lambda line: None)
        try:
            await fleet.boot()
        finally:
            await fleet.stop()

    monkeypatch.setattr(agent.system.install.build_id, "fingerprint", lambda: "f" * 12)
    with pytest.raises(StaleFleet, match=r"alpha\.broker\.[0-9a-f]{6} runs .* disk holds f{12}"):
        asyncio.run(booted())


@pytest.mark.parametrize(
    "plan",
    [
        "",
        "alpha",
        "alpha=",
        "alpha=broker",
        "alpha=broker:0",
        "alpha=broker:x",
        "Al=broker:1",
        "a=b:1 a=b:1",
        "a=b:999",
    ],
)
def test_plan_that_makes_no_fleet_is_an_error(plan: str) -> None:
    with pytest.raises(LocalError):
        parse_plan(plan)


def test_default_plan_is_unbalanced_and_has_a_console() -> None:
    plan = dict(parse_plan(DEFAULT_FLEET))
    assert plan["gamma"] == [("console", 1)] and sum(n for k in plan.values() for _, n in k) == 10


def test_showcase_shows_its_incident_spares_the_machine_and_ends_with_its_terminal(tmp_path: Path) -> None:
    fakes = FakeSystemTools(tmp_path / "bin")
    folder = tmp_path / "tmp"
    folder.mkdir()
    env = {name: value for name, value in os.environ.items() if not name.startswith("QD_")}
    env |= {"TMPDIR": str(folder), "PATH": f"{fakes.folder}:{env['PATH']}"}

    def qd(*argv: str) -> str:
        home = str(next(folder.glob("qd-demo-*")))
        command = [sys.executable, "-m", "tui.cli", *argv]
        done = subprocess.run(
            command, env=env | {"QD_HOME": home}, capture_output=True, text=True, timeout=120
        )
        return done.stdout + done.stderr

    with Terminal([sys.executable, str(ROOT / "demo_fleet.py")], env) as screen:
        screen.shows("web-1", "edge-2", "10/10 agents started fresh", "sample data", "Demo ")
        screen.shows("Notification received by contact phone", "payments", "checkout")
        assert "services running" in qd("run", "db-1", "--", "uptime")
        assert "not available in the demo" in qd("run", "db-1", "--", str(fakes.folder / "reboot"))
        assert "sample package curl" in qd("patch", "backup", "--settle", "0")
        processes = psutil.Process(screen.pid).children(recursive=True)
    wait_until(lambda: not any(_runs(each.pid) for each in processes), "the demo's processes to be gone")
    wait_until(lambda: not list(folder.iterdir()), "the home to be gone")
    assert fakes.calls() == []


def test_fault_keys_break_and_heal_agents_and_a_killed_demo_leaves_none_frozen(tmp_path: Path) -> None:
    env = {name: value for name, value in os.environ.items() if not name.startswith("QD_")}
    # A home that is kept has no janitor, which would end a frozen agent anyway.
    argv = [sys.executable, str(ROOT / "demo_fleet.py"), "--fleet", SMALL, "--home", str(tmp_path)]
    with Terminal(argv, env) as screen:
        screen.shows("alpha.gateway")
        screen.keys("2", "/", "kind:gateway", "Enter")
        for key, symptom in (("x", "✕ dead"), ("#", "? unseen"), ("f", "✕ dead")):
            screen.shows("● alive")
            screen.keys(key)
            screen.shows(symptom, "+ heals")
            screen.keys("+")
            screen.shows_not(symptom)
        screen.shows("● alive")
        screen.keys("f")
        screen.shows("✕ dead", "lease: broker")
        screen.keys("t")
        screen.shows("kill and restart it")
        screen.keys("Enter")
        screen.shows("● alive")
        screen.keys("Escape", "/", "!kind:console", "Enter", "*", "f")
        screen.shows("frozen, alpha.")
        pane = psutil.Process(screen.pid)
        started = [pane, *pane.children(recursive=True)]
        agents = [entry.pid for entry in Home.open(tmp_path).running()]
        next(each for each in started if each.cmdline() == argv).kill()
        wait_until(lambda: not any(map(_runs, agents)), "the frozen agents to be gone")


def test_demo_without_terminal_and_headless_is_usage(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, str(ROOT / "demo_fleet.py")],
        capture_output=True,
        text=True,
        stdin=subprocess.DEVNULL,
    )
    assert done.returncode == 2 and "--headless" in done.stderr and done.stderr.count("\n") == 1


@needs("ssh-keygen")  # it verifies the audit
@pytest.mark.timeout(400)
@pytest.mark.parametrize("fleet", [PROOF, pytest.param(DEFAULT_FLEET, marks=pytest.mark.soak)])
def test_check_passes_on_every_promise(tmp_path: Path, fleet: str) -> None:
    kept = {k: v for k, v in os.environ.items() if not k.startswith("QD_")}
    done = subprocess.run(
        [sys.executable, str(ROOT / "demo_fleet.py"), "--check", "--json", "--fleet", fleet],
        capture_output=True,
        text=True,
        stdin=subprocess.DEVNULL,
        timeout=390,
        env={**kept, "TMPDIR": str(tmp_path)},
    )
    assert done.returncode == 0, done.stdout + done.stderr
    findings = json.loads(done.stdout)
    assert [f["what"] for f in findings if f["verdict"] != "pass"] == []
    played = " ".join(f["what"] for f in findings)
    for promise in (
        "same meshes",
        "lease",
        "another mesh",
        "unknown operator",
        "trail",
        "SIGSTOP",
        "signal 9",
        "separate homes",
    ):
        assert promise in played
    assert not list(tmp_path.iterdir())
