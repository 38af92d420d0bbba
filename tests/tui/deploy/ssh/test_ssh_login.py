"""Tests of the login of `qd deploy` at a real sshd: the settings of ~/.ssh/config apply, the right host is reached, and
the key that ssh used is known."""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest

from tests.fleet.sshd import SETTINGS_OF_AN_OPERATOR, Sshd, ssh_with_settings
from tests.free_port import free_port
from tests.needs import need, needs
from tests.waiting import wait_until
from tui.client.ssh.ssh_failure import ssh_failure
from tui.deploy.ssh.host_scripts import NOTHING, PROBE
from tui.deploy.ssh.login_key import find_login_key, without_debug
from tui.deploy.ssh.ssh_login import ConnectionLost, HostError, login

pytestmark = [needs("ssh", "ssh-agent", "sshd"), pytest.mark.real_time]


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Sshd, Sshd]]:
    """Returns two servers. Each accepts a key of its own."""
    need("sshd", "ssh-keygen")
    folder = tmp_path_factory.mktemp("sshd")
    with Sshd(folder / "target") as target, Sshd(folder / "jump") as jump:
        yield target, jump


@pytest.fixture
def config(servers: tuple[Sshd, Sshd], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Returns the file that ssh reads as ~/.ssh/config. It has the hosts `target` and `jump`."""
    file = tmp_path / "config"
    monkeypatch.setenv("PATH", f"{ssh_with_settings(tmp_path)}:{os.environ['PATH']}")
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    known = f"StrictHostKeyChecking no\nUserKnownHostsFile {tmp_path / 'known'}\nIdentitiesOnly yes\n"
    target, jump = servers
    file.write_text(
        f"{known}Host target jump\nHostName 127.0.0.1\nHost jump\nPort {jump.port}\nIdentityFile {jump.key}\n"
        f"Host target\nPort {target.port}\n"
    )
    return file


def logged_in(*options: str) -> tuple[str, str | None]:
    """Logs in at `target`. Returns the port of the sshd that was reached, and the line of the key that was used."""

    async def once() -> tuple[str, str | None]:
        async with login("target", options, lambda line: None) as ssh:
            key = await ssh.login_key()
            command = [*ssh._session_argv, "target", "echo $SSH_CONNECTION"]
            done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
            return done.stdout.split()[3], key and key.line

    return asyncio.run(once())


def copied(key: Path, folder: Path, comment: str) -> Path:
    """Returns a copy of a private key without its public file."""
    copy = folder / "copy"
    copy.write_bytes(key.read_bytes())
    copy.chmod(0o600)
    words = ["ssh-keygen", "-q", "-c", "-C", comment, "-P", "", "-f", copy]
    subprocess.run(words, check=True, capture_output=True)
    copy.with_name("copy.pub").unlink()
    return copy


def test_key_is_found_among_many_and_behind_a_jump_host(servers: tuple[Sshd, Sshd], config: Path) -> None:
    target, jump = servers
    own = target.key.with_name("key.pub").read_text().strip()
    with config.open("a") as file:
        file.write(f"IdentityFile {jump.key}\nIdentityFile {target.key}\n")
    assert logged_in() == (str(target.port), own)
    with config.open("a") as file:
        file.write("ProxyJump jump\n")
    assert logged_in() == (str(target.port), own)


def test_key_without_public_file_is_found(servers: tuple[Sshd, Sshd], config: Path, tmp_path: Path) -> None:
    target, _ = servers
    own = target.key.with_name("key.pub").read_text().split()[1]
    copy = copied(target.key, tmp_path, "ops1")
    _, line = logged_in(f"IdentityFile={copy}")
    assert line is not None and line.split()[1] == own


def test_key_of_the_ssh_agent_that_the_config_names_is_found(
    servers: tuple[Sshd, Sshd], config: Path, tmp_path: Path, socket_folder: Path
) -> None:
    target, _ = servers
    path = socket_folder / "agent"
    agent = subprocess.Popen(["ssh-agent", "-D", "-a", path], stdout=subprocess.DEVNULL)
    try:
        wait_until(path.exists, "the ssh-agent listens")
        copy = copied(target.key, tmp_path, "ops1 at home")
        env = {**os.environ, "SSH_AUTH_SOCK": str(path)}
        subprocess.run(["ssh-add", "-q", copy], env=env, check=True, capture_output=True)
        copy.unlink()
        _, line = logged_in("IdentitiesOnly=no", f"IdentityAgent={path}")
        assert line is not None and line.endswith(" ops1 at home")
    finally:
        agent.terminate()
        agent.wait(60)


def processes_of(folder: Path) -> list[str]:
    """Returns the command lines that name the folder."""
    lines = (" ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"]))
    return [line for line in lines if str(folder) in line]


def test_settings_of_the_config_neither_redirect_nor_hang_a_login_nor_outlive_it(
    servers: tuple[Sshd, Sshd], config: Path, socket_folder: Path
) -> None:
    target, _ = servers
    shared = ["ssh", "-N", "-f", "-M", "-S", str(socket_folder / "shared"), "jump"]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    subprocess.run(shared, check=True, **quiet)
    try:
        before = len(target.log.read_text())
        with config.open("a") as file:
            file.write(f"IdentityFile {target.key}\n")
            file.write(SETTINGS_OF_AN_OPERATOR.format(folder=socket_folder, port=target.port))
        port, line = logged_in()
        assert port == str(target.port) and line is not None
        assert target.log.read_text()[before:].count("Accepted publickey") == 1
        wait_until(lambda: "Disconnected from user" in target.log.read_text()[before:], "the login has ended")
    finally:
        subprocess.run(["ssh", "-O", "exit", "-S", str(socket_folder / "shared"), "jump"], **quiet)


def test_jump_host_with_a_lasting_connection_leaves_no_process(
    servers: tuple[Sshd, Sshd], config: Path, socket_folder: Path
) -> None:
    target, _ = servers
    settings = SETTINGS_OF_AN_OPERATOR.format(folder=socket_folder, port=target.port)
    config.write_text(config.read_text().replace("Host jump\n", f"Host jump\n{settings}"))
    with config.open("a") as file:
        file.write(f"IdentityFile {target.key}\nProxyJump jump\n")
    assert logged_in()[0] == str(target.port)
    wait_until(lambda: not processes_of(socket_folder), "the connection to the jump host has ended", 5)


def test_killed_deploy_leaves_neither_login_nor_folder(
    servers: tuple[Sshd, Sshd], config: Path, tmp_path: Path
) -> None:
    target, _ = servers
    program = (
        "import asyncio, sys\nfrom tui.deploy.ssh.ssh_login import login\n"
        "async def main():\n"
        "    async with login('target', sys.argv[1:], print) as ssh:\n"
        "        print(ssh._socket, flush=True)\n        await asyncio.sleep(60)\nasyncio.run(main())\n"
    )
    words = [sys.executable, "-c", program, f"IdentityFile={target.key}"]
    command = subprocess.Popen(words, stdout=subprocess.PIPE, text=True)
    assert command.stdout is not None
    socket = Path(command.stdout.readline().strip())
    assert socket.exists() and processes_of(socket.parent)
    command.kill()
    command.wait()
    wait_until(lambda: not processes_of(socket.parent) and not socket.parent.exists(), "nothing is left", 5)


def test_folder_goes_although_other_threads_of_a_killed_deploy_end_late(socket_folder: Path) -> None:
    """The kernel signals the end of the thread that has started a process, and changes its parent after the last thread."""
    folder = socket_folder / "login"
    folder.mkdir()

    def start() -> subprocess.Popen:
        keeper = subprocess.Popen(
            [sys.executable, "-m", "tui.deploy.ssh.ssh_process", folder, "sleep", "600"]
        )
        wait_until(psutil.Process(keeper.pid).children, "its command runs")
        return keeper

    with ThreadPoolExecutor() as thread:
        started = thread.submit(start)
    started.result().wait(60)
    assert not folder.exists()


def test_refused_login_is_reported_without_debug_lines(servers: tuple[Sshd, Sshd], config: Path) -> None:
    _, jump = servers
    with pytest.raises(HostError, match="Permission denied") as caught:
        logged_in(f"IdentityFile={jump.key}")
    assert caught.value.login and "debug" not in str(caught.value)
    with socket.socket() as silent:  # bound, but not listening
        silent.bind(("127.0.0.1", 0))
        with pytest.raises(HostError, match="Connection refused") as caught:
            logged_in(f"Port={silent.getsockname()[1]}")
    assert caught.value.unreachable


@pytest.mark.parametrize(
    ("changed", "settings"),
    [("target", "HostKeyAlias Web-5\nHashKnownHosts yes\n"), ("jump", "")],
)
def test_changed_host_key_stops_the_login_and_the_printed_line_removes_the_old_one(
    servers: tuple[Sshd, Sshd], config: Path, tmp_path: Path, changed: str, settings: str
) -> None:
    target, jump = servers
    server, other = (target, jump) if changed == "target" else (jump, target)
    known = tmp_path / "known hosts"
    config.write_text(
        f'UserKnownHostsFile "{known}"\n{config.read_text()}IdentityFile {target.key}\nProxyJump jump\n{settings}'
    )
    logged_in()
    known.write_text(known.read_text().replace(server.host_key, other.host_key))
    logins = server.log.read_text().count("Accepted")
    with pytest.raises(HostError, match="has changed") as caught:
        logged_in()
    assert server.log.read_text().count("Accepted") == logins, "also with StrictHostKeyChecking no"
    subprocess.run(str(caught.value).split("`")[1], shell=True, check=True, capture_output=True)
    assert logged_in()[0] == str(target.port)


def test_busy_jump_host_is_tried_again_and_then_named(
    servers: tuple[Sshd, Sshd], config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target, _ = servers
    monkeypatch.setattr("tui.deploy.ssh.ssh_login.RETRY_PAUSES_S", (0.0,))
    with Sshd(tmp_path / "busy", settings="MaxStartups 1") as busy, ThreadPoolExecutor() as pool:
        config.write_text(
            f"{config.read_text()}Host busy\nHostName 127.0.0.1\nPort {busy.port}\nIdentityFile {busy.key}\n"
        )
        options = (f"IdentityFile={target.key}", "ProxyJump=busy")
        with socket.create_connection(("127.0.0.1", busy.port)) as other:
            other.recv(100)
            with pytest.raises(
                HostError, match=r"^jump host busy: the host closes new connections; .*MaxStartups"
            ):
                logged_in(*options)
            monkeypatch.setattr("tui.deploy.ssh.ssh_login.RETRY_PAUSES_S", (0.1,) * 300)
            failed = Mock(wraps=ssh_failure)
            monkeypatch.setattr("tui.deploy.ssh.ssh_login.ssh_failure", failed)
            later = pool.submit(logged_in, *options)
            wait_until(lambda: failed.called, "the first try was dropped")
        assert later.result()[0] == str(target.port)


def test_failure_on_the_way_is_put_down_to_the_right_one(servers: tuple[Sshd, Sshd], config: Path) -> None:
    with socket.socket() as silent:  # bound, but not listening
        silent.bind(("127.0.0.1", 0))
        port = silent.getsockname()[1]
        for options, text in (
            (("ProxyJump=jump", f"Port={port}"), "jump host jump: .*open failed.*the host behind it is on"),
            ((f"ProxyJump=127.0.0.1:{port}",), f"jump host .*:{port}: .*Connection refused"),
            (
                ("ProxyCommand=sh -c 'echo no token >&2'",),
                r"its ProxyCommand .*\(no token\).*ProxyCommand=none",
            ),
        ):
            with pytest.raises(HostError, match=text) as caught:
                logged_in(*options)
            assert caught.value.unreachable


def test_login_that_offers_too_many_keys_says_how_to_choose_one(
    servers: tuple[Sshd, Sshd], config: Path, tmp_path: Path
) -> None:
    target, jump = servers
    wrong = (jump.key, jump.key.with_name("host"), target.key.with_name("host"), target.key)
    with Sshd(tmp_path / "strict", settings="MaxAuthTries 2") as strict, pytest.raises(HostError) as caught:
        logged_in(f"Port={strict.port}", *(f"IdentityFile={key}" for key in wrong))
    assert (
        "Too many authentication failures; specify the right key" in str(caught.value) and caught.value.login
    )


@pytest.mark.parametrize(
    "log",
    [
        "",
        'debug1: Server accepts key: /k ED25519 SHA256:x\nAuthenticated to h ([::1]:22) using "hostbased".\n',
        'debug1: Server accepts key: /k ED25519-CERT SHA256:x\nAuthenticated to h ([::1]:22) using "publickey".\n',
        'Authenticated to h ([::1]:22) using "none".\ndebug1: Server accepts key: /k ED25519 SHA256:x\n',
    ],
)
def test_login_with_a_certificate_or_without_a_key_names_no_key(log: str) -> None:
    assert asyncio.run(find_login_key(log, None)) is None
    assert without_debug(log) == ""


def look(folder: Path, forced: str) -> Any:
    """Returns what `qd deploy` learns of a host whose sshd runs `forced` in the place of the given command."""

    async def once() -> Any:
        known = ("StrictHostKeyChecking=no", f"UserKnownHostsFile={folder / 'known'}", "IdentitiesOnly=yes")
        async with login(
            "127.0.0.1", (f"Port={sshd.port}", f"IdentityFile={sshd.key}", *known), print
        ) as ssh:
            return await ssh.script(PROBE)

    with Sshd(folder, settings=f"ForceCommand {forced}") as sshd:
        return asyncio.run(once())


def test_start_file_that_prints_without_a_line_end_is_no_hindrance(tmp_path: Path) -> None:
    found = look(tmp_path / "sshd", """printf 'Welcome to quarterdeck {'; eval "$SSH_ORIGINAL_COMMAND\"""")
    assert found["hostname"] == socket.gethostname()


def test_login_that_runs_another_program_gets_neither_code_nor_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tui.deploy.ssh.ssh_login.START_TIMEOUT_S", 2.0)
    received = tmp_path / "received"
    received.touch()  # on a busy machine, the timeout can expire before `tee` has started
    with pytest.raises(HostError, match="check for a forced command"):
        look(tmp_path / "reads", f"tee {received}")
    assert received.read_bytes() == b""


def test_login_whose_program_exits_quotes_its_last_line(tmp_path: Path) -> None:
    with pytest.raises(HostError, match=r"^Files only; the login runs a different program"):
        look(tmp_path / "ends", "echo Files only. >&2; exit 1")
    with pytest.raises(HostError, match="not available; this user has no login shell"):
        look(tmp_path / "closed", "echo This account is currently not available.; exit 1")


def test_host_without_a_direct_way_is_reached_by_the_detour_and_again_after_that_has_ended(
    servers: tuple[Sshd, Sshd], config: Path
) -> None:
    target, _ = servers
    options = (f"IdentityFile={target.key}", f"Port={free_port()}")
    detour = (f"ProxyCommand=ssh -W 127.0.0.1:{target.port} jump",)

    async def main() -> None:
        async with login("target", options, lambda line: None, detour=detour) as ssh:
            assert ssh.has_proxy
            await ssh.close()
            with pytest.raises(ConnectionLost):
                await ssh.script(NOTHING)
            await ssh.reopen()
            assert "done" in await ssh.script(NOTHING)
        with pytest.raises(HostError, match="Connection refused"):
            async with login("target", options, lambda line: None, detour=("ProxyCommand=false",)):
                pass

    asyncio.run(main())
