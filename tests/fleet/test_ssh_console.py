"""Tests of the console over plain ssh, without any program of ours on the operator's machine: it shows the fleet,
signs with the operator's key and allows nothing else."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.fleet.harness import BIN, Agent, Fleet
from tests.fleet.terminal import Terminal
from tests.needs import needs
from tests.waiting import wait_until

pytestmark = needs("ssh")


def ssh_command(agent: Agent, *args: str) -> list[str]:
    """Returns the ssh command of somebody who has only the operator's key file."""
    options = {
        "IdentityFile": agent.fleet.home / "config" / "operator_ed25519",
        "IdentitiesOnly": "yes",
        "StrictHostKeyChecking": "no",
        "UserKnownHostsFile": "/dev/null",
        "BatchMode": "yes",
        "LogLevel": "ERROR",
    }
    flags = [part for name, value in options.items() for part in ("-o", f"{name}={value}")]
    port = agent.fleet.addr(agent).rpartition(":")[2]
    return ["ssh", "-F", "none", "-p", port, *flags, *args, "operator@127.0.0.1"]


def run_over_ssh(
    agent: Agent, *words: str, typed: str = "", args: tuple[str, ...] = ()
) -> tuple[int, str, str]:
    command = [*ssh_command(agent, *args), *words]
    done = subprocess.run(command, input=typed, capture_output=True, text=True, timeout=60, env=agent.env)
    return done.returncode, done.stdout, done.stderr


def console_processes(agent: Agent) -> list[psutil.Process]:
    """Returns the agent's processes that serve ssh consoles."""
    found = []
    for process in psutil.Process(agent.pid).children():
        with contextlib.suppress(psutil.Error):
            found += [process] if "tui.cli.ssh_session" in process.cmdline() else []
    return found


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """Returns one agent that all tests in this file share. Each test leaves it unchanged."""
    with Fleet(tmp_path_factory.mktemp("visited") / "home") as fleet:
        fleet.init()
        (agent,) = fleet.boot("gw", kind="gateway")
        yield agent


@pytest.fixture
def ssh_agent(gateway: Agent, socket_folder: Path) -> Iterator[str]:
    """Starts an ssh-agent with the operator's key and returns its socket."""
    path = socket_folder / "agent"
    process = subprocess.Popen(["ssh-agent", "-D", "-a", str(path)], stdout=subprocess.DEVNULL)
    try:
        wait_until(path.exists, "the ssh-agent listens")
        key = str(gateway.fleet.home / "config" / "operator_ed25519")
        env = {**os.environ, "SSH_AUTH_SOCK": str(path)}
        subprocess.run(["ssh-add", "-q", key], env=env, check=True, capture_output=True)
        yield str(path)
    finally:
        process.kill()
        process.wait()


def test_ssh_command_is_answered_and_no_other_program_runs(gateway: Agent, tmp_path: Path) -> None:
    status, out, _ = run_over_ssh(gateway, "nodes")
    assert status == 0 and "gw" in out and "NODE" in out
    mark = tmp_path / "mark"
    status, out, errors = run_over_ssh(gateway, f"nodes; touch {mark}")
    assert (status, out) == (2, "") and "not available over ssh" in errors
    for words in ("jobs pause 01K5", "orders withdraw 01K5", "secrets remove db"):
        status, _, errors = run_over_ssh(gateway, words)
        assert status == 4 and "connect again with `ssh -A`" in errors
    refused = {
        "jobs cancel 01K5": "qd: jobs: ",
        f"touch {mark}": "touch: not available over ssh",
        f"audit --export {tmp_path}/audit": "no files are read or written",
        f"nodes --home {gateway.fleet.home}": "only this agent can be queried",
        "drain gw": "connect again with `ssh -A`",
    }
    status, out, errors = run_over_ssh(gateway, typed="\n".join(["fleet", *refused, "quit"]))
    assert status == 0 and "mesh alpha: 1 node, 1 alive" in out and "gw: alive" in out
    assert all(why in errors for why in refused.values())
    assert not mark.exists() and not (tmp_path / "audit").exists()
    wait_until(lambda: not console_processes(gateway), "nothing is left of them")


def test_plain_console_on_the_host_prints_the_same_lines(gateway: Agent) -> None:
    home = str(gateway.fleet.home)
    done = subprocess.run(
        [str(BIN / "qd"), "--plain", "--home", home],
        input="fleet state:alive\nnode gw\nfleet state\nlogs gw\ndaemons --all\n",
        capture_output=True,
        text=True,
        timeout=60,
        env=gateway.env,
    )
    assert done.returncode == 0 and "mesh alpha: 1 node, 1 alive\nnothing is wrong\n" in done.stdout
    assert "no log specified" not in done.stderr and "alive" in done.stdout.rpartition("gateway of alpha")[2]
    assert "gw: alive" in done.stdout and "gateway of alpha" in done.stdout


def test_console_opens_follows_the_terminal_and_ends_with_the_connection(gateway: Agent) -> None:
    with Terminal(ssh_command(gateway, "-t"), gateway.env, columns=100, rows=30) as terminal:
        terminal.shows("READ-ONLY", "gw", "alive", timeout_s=40)
        (guest,) = console_processes(gateway)
        assert not any(str(gateway.fleet.home) in value for value in guest.environ().values())
        assert not any(file.path.startswith(str(gateway.fleet.home)) for file in guest.open_files())
        terminal.keys("X")
        terminal.shows("read-only")
        terminal.resize(70, 20)
        terminal.shows("READ-ONLY", "q quit")
        terminal.keys("q")
        terminal.shows("LEFT 0")
    with Terminal(ssh_command(gateway, "-t"), gateway.env) as terminal:
        terminal.shows("READ-ONLY", timeout_s=40)
    wait_until(lambda: not console_processes(gateway), "the console ends with its terminal")


def test_forwarded_ssh_agent_signs_ops(
    gateway: Agent, ssh_agent: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(gateway.env, "SSH_AUTH_SOCK", ssh_agent)
    status, out, errors = run_over_ssh(gateway, "cordon gw", args=("-A",))
    assert status == 0 and "done" in out, errors
    status, _, errors = run_over_ssh(gateway, "jobs pause 01K5", args=("-A",))
    assert status == 2 and "01K5: no such job" in errors
    with Terminal(ssh_command(gateway, "-t", "-A"), gateway.env) as terminal:
        terminal.shows("gw", "cordoned", timeout_s=40)
        terminal.keys(":", "uncordon", "Enter")
        terminal.shows("Uncordon", "Enter")
        terminal.keys("Enter")
        done = [("cordon", "done", True), ("uncordon", "done", True)]

        def audit() -> list[tuple[str, str, bool]]:
            return [(op["op"], op["result"], op["verified"]) for op in gateway.fleet.qd_json("audit")]

        wait_until(lambda: audit() == done, "both ops on record, signed by a key of the mesh")


def test_session_ends_with_a_sentence_when_its_agent_stops(gateway: Agent) -> None:
    with subprocess.Popen(
        [*ssh_command(gateway), "events --follow"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=gateway.env,
    ) as following:
        assert following.stdout and following.stderr and following.stdout.readline()
        gateway.signal(signal.SIGTERM)
        assert b"the agent of gw is stopping; reconnect when it is back" in following.stderr.read()
    gateway.wait_exit()
    gateway.start().wait("node.ready")


@pytest.mark.soak
def test_ssh_console_ends_when_its_key_is_revoked(gateway: Agent, tmp_path: Path) -> None:
    fleet = gateway.fleet
    key = tmp_path / "key"
    subprocess.run(
        ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "viewer", "-f", str(key)], check=True
    )
    line = key.with_suffix(".pub").read_text().strip()
    assert fleet.qd("operators", "grant", line, "--role", "observe", "--yes").returncode == 0
    command = [
        word.replace(str(fleet.home / "config" / "operator_ed25519"), str(key))
        for word in ssh_command(gateway)
    ]
    visitor = subprocess.Popen(
        [*command, "events --follow"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        env=gateway.env,
        text=True,
    )
    try:
        wait_until(lambda: console_processes(gateway), "the visitor is served")
        assert fleet.qd("operators", "revoke", "viewer", "--yes").returncode == 0
        _, errors = visitor.communicate(timeout=60)
        assert visitor.returncode == 1 and "revoked" in errors
    finally:
        visitor.kill()
        visitor.wait()
    wait_until(lambda: not console_processes(gateway), "nobody serves him")
