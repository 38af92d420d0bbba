"""Tests of the modules that a running agent of the latest release needs after its files were replaced, and of the SDK.

Until its update, such an agent starts today's modules by name. The command lines and requests here are the released ones,
written out, so that they don't follow a change of today's code. The released code decodes the answers.
"""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.fleet.alert_receiver import AlertReceiver
from tests.fleet.harness import Fleet, closed_port
from tests.stored.releases import LATEST_RELEASE, ROOT, argv, code_of, environment
from tests.waiting import DEFAULT_WAIT_S, wait_until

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


@pytest.fixture
def env(tmp_path: Path) -> dict[str, str]:
    """Returns the environment for today's code. Its PATH is empty, so that no program of this machine is found."""
    (tmp_path / "bin").mkdir()
    return Fleet(tmp_path).env | environment(ROOT, tmp_path) | {"PATH": str(tmp_path / "bin")}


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


def test_agent_cli_passes_the_self_check_before_an_update(env: dict[str, str], tmp_path: Path) -> None:
    Fleet(tmp_path).init()
    run(argv("agent.cli", *AGENT_FLAGS, "--no-mdns", "--self-check"), env)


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


def test_apprising_takes_the_delivered_targets(env: dict[str, str]) -> None:
    with AlertReceiver() as receiver:
        address = receiver.url.partition("://")[2]
        send(env, f"json://{address}", "send", done=["digest of another target"])
        assert "is down" in str(receiver.received)


def test_apprising_tells_a_failure_in_its_last_line(env: dict[str, str], tmp_path: Path) -> None:
    errors = send(env, f"json://127.0.0.1:{closed_port()}", "send", status=1)
    decoder = [sys.executable, "-P", "-c", DECODER, "agent.alerts.records.send_attempt:SendFailure"]
    released = environment(code_of(LATEST_RELEASE, tmp_path / "code"), tmp_path)
    failure = json.loads(run(decoder, released, last_line(errors)).stdout)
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
    """An agent starts it by the path of its file, without `site`, so it can import nothing but Python's own modules."""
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
