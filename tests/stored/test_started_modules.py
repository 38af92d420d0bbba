"""Tests of the 16 modules that a running agent of 0.4.0 or later starts by name, and of the SDK.

After an upgrade has replaced its files, such an agent starts today's modules. The command lines and requests here are
the released ones, written out, so that they don't follow a change of today's code. The released code decodes the answers.
"""

from __future__ import annotations

import functools
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet, closed_port
from tests.stored.releases import ROOT, argv, code_of, environment, is_since
from tests.waiting import DEFAULT_WAIT_S, wait_until

Decode = Callable[[str, str], Any]

DECODER = """
import pkgutil, sys, msgspec
value = msgspec.json.decode(sys.stdin.read(), type=pkgutil.resolve_name(sys.argv[1]))
print(msgspec.json.encode(value).decode())
"""
AGENT_FLAGS = ("--mesh", "alpha", "--kind", "compute", "--name", "n1", "--bind", "127.0.0.1", "--port", "0")
DAEMON = """
import asyncio, sys
from agent.daemons.sdk import MeshDaemon, Shutdown, daemon_main, degraded

class Counter(MeshDaemon):
    def __init__(self):
        self.count, self.ended = 0, asyncio.Event()

    def requirements(self):
        return {"cpu": 0.5}

    def restore(self, snapshot):
        self.count = int(snapshot)

    def snapshot(self):
        return b"%d" % self.count

    def health(self):
        return degraded("tired")

    def on_control(self, control):
        if isinstance(control, Shutdown):
            self.ended.set()

    async def process(self):
        self.count += 1
        await self.ended.wait()

if __name__ == "__main__":
    sys.exit(daemon_main(Counter()))
"""
PATCH_WITH_STAND_IN = """
import os, runpy, sys

def refuse_programs(event, _):
    if event in ("subprocess.Popen", "os.exec", "os.fork", "os.posix_spawn", "os.system"):
        raise SystemExit("this test must start no program")

sys.addaudithook(refuse_programs)

from agent.core.lists.patches import Package
from agent.patches import patch_main
from agent.patches.manager import FetchResult, ManagerFailed
from agent.patches.package_state import Plan

class StandIn:
    def has_sources(self):
        return True

    def lists(self):
        return {"tea shop": 1}

    def tried_ms(self):
        return None

    def refresh(self):
        print("fetched lists")
        return FetchResult(None, True)

    def plan(self, security):
        return Plan(packages=[Package("tea", "1", "2", security)])

    def upgrade(self, plan, security, *, download_only):
        if "DISK_IS_FULL" in os.environ:
            raise ManagerFailed("no space left")
        print("downloaded" if download_only else "installed")

patch_main.find_manager = lambda node: StandIn()
os.geteuid = lambda: 0
runpy.run_module("agent.host.patches.patch_main", run_name="__main__")
"""
"""Runs the module as `python -m` does, with a stand-in for the package manager. The process can start no program, so it
can't change this machine even if the stand-in is no longer used."""


@pytest.fixture
def env(tmp_path: Path) -> dict[str, str]:
    """Returns the environment for today's code. Its PATH is empty, so that no package manager and no smartctl is found."""
    (tmp_path / "bin").mkdir()
    return Fleet(tmp_path).env | environment(ROOT, tmp_path) | {"PATH": str(tmp_path / "bin")}


@pytest.fixture(scope="module", params=["0.4.0", "0.5.0", "0.6.0"])
def version(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def decode(version: str, tmp_path_factory: pytest.TempPathFactory) -> Decode:
    """Returns a function that decodes JSON as a type of that version, and returns the fields that it has seen. Without
    the released code a test is skipped only there, after it has started its module."""
    folder = tmp_path_factory.mktemp("code")
    code = functools.cache(lambda: code_of(version, folder))

    def decode_as(kind: str, text: str) -> Any:
        if version == "0.4.0":
            kind = kind.replace("agent.patches.", "agent.host.patches.")
        if is_since(version, "0.6.0"):
            kind = kind.replace("agent.alerts.send_attempt", "agent.alerts.records.send_attempt")
        return json.loads(
            run([sys.executable, "-P", "-c", DECODER, kind], environment(code(), folder), text).stdout
        )

    return decode_as


def run(
    words: list[str], env: dict[str, str], given: str = "", status: int = 0
) -> subprocess.CompletedProcess[str]:
    """Runs a program in a session of its own, as an agent does, and checks its exit status."""
    done = subprocess.run(
        words,
        env=env,
        cwd="/",
        input=given,
        capture_output=True,
        text=True,
        start_new_session=True,
        timeout=DEFAULT_WAIT_S,
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done


def last_line(text: str) -> str:
    return text.splitlines()[-1]


def read(env: dict[str, str], function: str, request: object, *priority: str, status: int = 0) -> str:
    """Returns the line that a `Reader` of 0.4.0 takes as the function's answer or error."""
    words = argv("agent.process.reader_main", function, "300.0", *priority)
    return last_line(run(words, env, json.dumps(request), status).stdout)


def test_agent_cli_passes_the_self_check_before_an_update(env: dict[str, str], tmp_path: Path) -> None:
    Fleet(tmp_path).init()
    run(argv("agent.cli", *AGENT_FLAGS, "--no-mdns", "--self-check"), env)


def test_reader_main_tells_an_error_in_its_last_line(env: dict[str, str]) -> None:
    assert read(env, "agent.missing:read", "", status=1).startswith("ModuleNotFoundError: ")


def test_folder_sizes_lists_the_largest_entries(env: dict[str, str], tmp_path: Path, decode: Decode) -> None:
    (folder := tmp_path / "data").mkdir()
    (folder / "large").write_bytes(os.urandom(100_000))
    (folder / "small").write_bytes(b"x")
    request = {"path": str(folder), "most": 1, "limit_s": 60.0}
    answer = read(env, "agent.host.disks.folder_sizes:read_sizes", request, "idle")
    sizes = decode("agent.host.disks.walk_request:Sizes", answer)
    assert ([entry["path"] for entry in sizes["entries"]], sizes["rest"]) == ([str(folder / "large")], 1)


@pytest.mark.parametrize("drives", ["none", "used", "all"])
def test_read_host_finds_a_broken_array_and_keeps_the_known_drives(
    env: dict[str, str], tmp_path: Path, decode: Decode, drives: str, version: str
) -> None:
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/mdstat").write_text("md0 : active raid1 sda1[0]\n      1024 blocks [2/1] [U_]\n")
    known = [{"name": "sda", "at_ms": 1, "serial": "S1", "passed": True}]
    request = {"drives": drives, "known": known, "busy": ["sda"], "ignored": ["md1"], "root": str(tmp_path)}
    priority = []
    if is_since(version, "0.5.0"):
        request["past"] = {"counts": {}, "arrays": {}, "logged": {}, "in_use": ["sdb"]}
        request["errors"] = [["sdc", "I/O error", 1, 7]]
        request["drive_types"] = ["/dev/sdb=sat"]
        priority = [""]
    answer = read(env, "agent.host.hardware.read_host:read_host", request, *priority)
    found = decode("agent.host.hardware.readings:Hardware", answer)
    assert [(each["kind"], each["name"], each["state"]) for each in found["devices"]] == [
        ("raid", "md0", "failing")
    ]
    assert found["known"] == known


def test_reading_returns_and_stores_the_state_of_the_packages(
    env: dict[str, str], tmp_path: Path, decode: Decode
) -> None:
    answer = read(env, "agent.host.patches.reading:read_state", str(tmp_path), "idle")
    state = decode("agent.patches.package_state:PackageState", answer)
    assert "neither apt nor dnf" in state["reason"] and state["reboot_needed"] is not None
    assert json.loads((tmp_path / "patches.json").read_text()) == json.loads(answer)


def test_reboot_need_returns_its_reason_or_an_empty_text(env: dict[str, str], tmp_path: Path) -> None:
    function = "agent.host.patches.reboot_need:find_reboot_reason"
    assert json.loads(read(env, function, str(tmp_path), "idle")) == ""
    (tmp_path / "run").mkdir()
    (tmp_path / "run/reboot-required").touch()
    assert "reboot-required" in json.loads(read(env, function, str(tmp_path), "idle"))


def test_replaced_code_returns_the_stale_units(env: dict[str, str], decode: Decode, version: str) -> None:
    answer = read(env, "agent.patches.replaced_code:read_stale_units", ["*"], "")
    assert json.loads(answer).keys() >= {"pids", "restartable", "error"}
    if is_since(version, "0.5.0"):
        assert decode("agent.patches.package_state:StaleUnits", answer)["restartable"] == []


def test_restart_forecast_returns_a_list(env: dict[str, str]) -> None:
    """Agents start it since 0.6.0."""
    request = {"manager": "apt", "packages": [], "never": ["*"]}
    answer = read(env, "agent.patches.restart_forecast:forecast_restarts", request, "")
    assert isinstance(json.loads(answer), list)


def test_server_names_returns_the_sites_of_a_web_server(env: dict[str, str], tmp_path: Path) -> None:
    """Agents start it since 0.6.0."""
    config = tmp_path / "nginx.conf"
    config.write_text("http { server { listen 8080; server_name shop.example; } }\n")
    with subprocess.Popen(["sh", "-s", "--", "-c", str(config)], stdin=subprocess.PIPE) as server:
        answer = read(env, "agent.checks.server_names:read_sites", {"kind": "nginx", "pid": server.pid}, "")
    [site] = json.loads(answer)["sites"]
    assert (site["name"], site["port"], site["uses_tls"]) == ("shop.example", 8080, False)


def patch(env: dict[str, str], folder: Path, step: str, *options: str, status: int = 0) -> list[str]:
    """Runs a step of patch_main, and returns what the stand-in for the package manager has done."""
    words = [
        sys.executable,
        "-P",
        "-c",
        PATCH_WITH_STAND_IN,
        step,
        "--node=n1",
        f"--state={folder}",
        *options,
    ]
    return run(words, env, status=status).stdout.splitlines()


def test_patch_main_refreshes_the_lists(env: dict[str, str], tmp_path: Path, decode: Decode) -> None:
    assert patch(env, tmp_path, "refresh") == ["fetched lists"]
    refresh = decode("agent.patches.package_state:Refresh", (tmp_path / "refresh.json").read_text())
    assert refresh["fetched_ms"] and refresh["error"] is None


@pytest.mark.parametrize(
    ("step", "options", "done"),
    [("prepare", [], ["fetched lists", "downloaded"]), ("upgrade", ["--security"], ["installed"])],
)
def test_patch_main_does_its_step_and_stores_the_plan(
    env: dict[str, str], tmp_path: Path, decode: Decode, step: str, options: list[str], done: list[str]
) -> None:
    assert patch(env, tmp_path, step, f"--plan={tmp_path}/plan.json", *options) == done
    plan = decode("agent.patches.package_state:Plan", (tmp_path / "plan.json").read_text())
    assert plan["packages"] == [{"name": "tea", "from": "1", "to": "2", "security": bool(options)}]


@pytest.mark.parametrize("step", ["prepare", "upgrade", "clean"])
def test_patch_main_takes_the_steps_and_options_of_0_5_0(
    env: dict[str, str], tmp_path: Path, decode: Decode, step: str
) -> None:
    patch(env, tmp_path, step, f"--plan={tmp_path}/plan.json", "--keep=6.1.0-9-amd64", "--security")
    plan = decode("agent.patches.package_state:Plan", (tmp_path / "plan.json").read_text())
    assert plan["error"] is None


def test_patch_main_that_fails_stores_its_reason(env: dict[str, str], tmp_path: Path, decode: Decode) -> None:
    patch(env | {"DISK_IS_FULL": "1"}, tmp_path, "upgrade", f"--plan={tmp_path}/plan.json", status=1)
    plan = decode("agent.patches.package_state:Plan", (tmp_path / "plan.json").read_text())
    assert plan["error"] == "no space left"


def send(env: dict[str, str], url: str, action: str, status: int = 0, **fields: object) -> str:
    """Runs apprising, and returns its standard error."""
    request = {
        "url": url,
        "title": "web",
        "body": "is down",
        "type": "failure",
        "id": "a1",
        "action": action,
        "as_json": True,
        **fields,
    }
    return run(argv("agent.alerts.apprising"), env, json.dumps(request), status).stderr


@pytest.mark.parametrize("action", ["send", "check", "connect", "ping"])
def test_apprising_does_each_action(env: dict[str, str], action: str) -> None:
    with AlertReceiver() as receiver:
        address = receiver.url.partition("://")[2]
        send(env, f"{'http' if action == 'ping' else 'json'}://{address}", action)
        assert ("is down" in str(receiver.received)) == (action == "send")


def test_apprising_takes_the_delivered_targets_of_0_5_0(env: dict[str, str]) -> None:
    with AlertReceiver() as receiver:
        address = receiver.url.partition("://")[2]
        send(env, f"json://{address}", "send", done=["digest of another target"])
        assert "is down" in str(receiver.received)


def test_apprising_tells_a_failure_in_its_last_line(env: dict[str, str], decode: Decode) -> None:
    errors = send(env, f"json://127.0.0.1:{closed_port()}", "send", status=1)
    failure = decode("agent.alerts.send_attempt:SendFailure", last_line(errors))
    assert failure["unreached"] and failure["never_connected"]


def install_daemon(folder: Path) -> None:
    """Writes a package with the module and the entry point `counter`."""
    (folder / "counter.py").write_text(DAEMON)
    (info := folder / "counter-1.dist-info").mkdir()
    (info / "entry_points.txt").write_text("[quarterdeck.daemons]\ncounter = counter:Counter\n")


@pytest.fixture
def daemon_env(env: dict[str, str], tmp_path: Path) -> dict[str, str]:
    """Returns an environment in which the daemon `counter` is installed."""
    install_daemon(tmp_path)
    return env | {"PYTHONPATH": f"{ROOT}{os.pathsep}{tmp_path}"}


def test_class_main_prints_the_requirements_in_its_last_line(daemon_env: dict[str, str]) -> None:
    done = run(argv("agent.daemons.class_main", "counter", "--requirements"), daemon_env)
    assert json.loads(last_line(done.stdout)) == {"cpu": 0.5}


@pytest.mark.parametrize(
    "words",
    [("agent.daemons.class_main", "counter"), ("counter",)],
    ids=["class_main", "daemon_main"],
)
def test_daemon_of_the_sdk_reports_obeys_and_keeps_its_snapshot(
    daemon_env: dict[str, str], tmp_path: Path, words: tuple[str, ...]
) -> None:
    (snapshot := tmp_path / "snapshot").write_text("41")
    notify, control = f"{tmp_path}/n", f"{tmp_path}/c"
    variables = {
        "NOTIFY_SOCKET": f"@{notify}",
        "QD_CONTROL_SOCKET": f"@{control}",
        "QD_SNAPSHOT": str(snapshot),
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind(f"\0{notify}")
        supervisor.settimeout(DEFAULT_WAIT_S)
        with subprocess.Popen(argv(*words), env=daemon_env | variables, cwd="/") as daemon:
            try:
                assert b"READY=1" in supervisor.recv(4096).splitlines()
                assert b"X_QD_HEALTH=degraded:tired" in supervisor.recv(4096).splitlines()
                supervisor.sendto(b'{"control":"shutdown","grace_period_ms":30000}', f"\0{control}")
                assert daemon.wait(DEFAULT_WAIT_S) == 0
            finally:
                daemon.kill()
    assert snapshot.read_text() == "42"


def test_command_monitor_runs_a_command_and_stores_its_output_and_its_end(
    env: dict[str, str], tmp_path: Path
) -> None:
    """0.4.0 starts it by the path of its file, without `site`, so it can import nothing but Python's own modules."""
    words = [sys.executable, "-I", "-S", str(ROOT / "agent/exec/command_monitor.py"), str(tmp_path), "0"]
    request = "\0".join(["3", "/bin/sh", "-c", "echo hi; exit 3", ""])
    assert run(words, env, request).stdout == "ready\nstarted\n"
    wait_until((tmp_path / "end").exists, "the command has ended")
    status, timed_out, at_ms = (tmp_path / "end").read_text().split()
    assert (status, timed_out, at_ms.isdigit()) == ("3", "0", True)
    assert (tmp_path / "output.0").read_bytes() == b"\0" + (3).to_bytes(4, "big") + b"hi\n"
    assert (tmp_path / "monitor").read_text().isdigit() and (tmp_path / "reader").exists()


def test_tui_cli_is_qd_and_takes_the_flags_of_the_proxy_command(env: dict[str, str], tmp_path: Path) -> None:
    """No agent runs in this home, so the status says that none was reached, and not that a flag is wrong."""
    Fleet(tmp_path).init()
    flags = (
        "--via",
        "n1",
        "--home",
        str(tmp_path),
        "--operator-key",
        str(tmp_path / "config/operator_ed25519"),
    )
    assert "agent" in run(argv("tui.cli", "connect", *flags, "n2"), env, status=3).stderr


def test_ssh_session_reads_its_command_and_asks_for_a_link(tmp_path: Path) -> None:
    """tests/fleet/test_upgrade.py has the whole login, at a real agent of 0.4.0."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    ours.settimeout(DEFAULT_WAIT_S)
    ours.send(json.dumps({"words": "nodes", "private": [str(tmp_path / "config")]}).encode())
    words = argv("tui.cli.ssh_session", str(theirs.fileno()))
    env = {
        "LANG": "C.UTF-8",
        "HOME": "/nonexistent",
        "PATH": os.defpath,
        "TERM": "dumb",
        "PYTHONPATH": str(ROOT),
    }
    with (
        subprocess.Popen(
            words,
            env=env,
            cwd="/",
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        ) as session,
        ours,
    ):
        theirs.close()
        assert ours.recv(16) == b"link", session.communicate()
        ours.send(b"busy")
        assert "(busy)" in session.communicate(timeout=DEFAULT_WAIT_S)[1]
    assert session.returncode == 3
