"""Tests of `qd ssh`: the route to a node's host, and which arguments belong to the remote command."""

import asyncio
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from agent.protocol.lists.nodes import ListedNode
from agent.system.home import Home
from discovery.errors import LocalError, Refused, Unreachable
from discovery.rpc import Method
from tests.fleet.sshd import SETTINGS_OF_AN_OPERATOR, Sshd, ssh_with_settings
from tests.free_port import free_port
from tests.needs import needs
from tests.waiting import wait_until
from tui.cli.commands.operate.ssh import ssh
from tui.client.shells.host_shell import HostKeyFile, SshRoute, find_route

pytestmark = pytest.mark.real_time

NODE = "0807060504030201"
OTHER_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGuRfcFJ/Vsu4TuamtPGXTcE6ER6dh9thnmwM4nB/PTh"


class FakeAgent:
    """A fake agent that returns this host key and port of a node's sshd, or raises this error."""

    id, name, entry = "1" * 16, "a", "an agent of this home"

    def __init__(self, reported: Any) -> None:
        self._told = reported

    async def ask(self, method: Method[Any, Any], params: dict[str, Any]) -> dict[str, Any]:
        assert (method.name, params) == ("sshd", {"target": NODE})
        if isinstance(self._told, Exception):
            raise self._told
        key, port = self._told
        return {"key": key, "port": port}


@pytest.fixture(scope="module")
def sshd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    with Sshd(tmp_path_factory.mktemp("sshd") / "own") as running:
        yield running


@pytest.fixture(autouse=True)
def patient_probe(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, the sshd can take longer than the usual second to present its key."""
    monkeypatch.setattr("tui.client.shells.host_shell.DIRECT_TIMEOUT_S", 30.0)


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return Home.open(tmp_path / "home")


def route_to_host(home: Home, reported: Any, **row: object) -> SshRoute:
    client: Any = FakeAgent(reported)
    return asyncio.run(
        find_route(
            client, ListedNode.decode({"id": NODE, "name": "web", "addr": "127.0.0.1:7420", **row}), home
        )
    )


def test_host_with_its_own_sshd_at_its_address_is_reached_directly(home: Home, sshd: Sshd) -> None:
    found = route_to_host(home, (sshd.host_key, sshd.port))
    assert found.route == "direct" and {"HostName=127.0.0.1", f"Port={sshd.port}"} <= set(found.options)
    assert HostKeyFile(home, NODE).path.read_text() == f"{NODE} {sshd.host_key} {sshd.port}\n"


def test_read_only_host_is_reached_only_directly(home: Home, sshd: Sshd) -> None:
    assert route_to_host(home, (sshd.host_key, sshd.port), restriction="read_only").route == "direct"
    with pytest.raises(Refused, match="web is read-only"):
        route_to_host(home, (OTHER_KEY, sshd.port), restriction="read_only")


def test_sshd_is_asked_for_its_key_once_a_minute(home: Home, sshd: Sshd) -> None:
    reported = (sshd.host_key, sshd.port)
    before = sshd.log.read_text().count("[preauth]")
    for _ in range(5):
        assert route_to_host(home, reported).route == "direct"
    wait_until(
        lambda: sshd.log.read_text().count("[preauth]") == before + 1, "one connection without a login"
    )
    assert route_to_host(home, (OTHER_KEY, sshd.port)).route == "mesh", "a new key is checked at once"


def test_host_with_foreign_sshd_at_its_address_is_reached_through_the_mesh(home: Home, sshd: Sshd) -> None:
    for reported in ((OTHER_KEY, sshd.port), (OTHER_KEY, free_port())):
        found = route_to_host(home, reported)
        assert found.route == "mesh" and "StrictHostKeyChecking=yes" in found.options
        assert f"connect --via {FakeAgent.id} --home {home.root} {NODE}" in found.options[0]


def test_host_with_silent_agent_is_checked_against_its_stored_key(home: Home, sshd: Sshd) -> None:
    silent = Unreachable("web: no way to it")
    with pytest.raises(Unreachable):
        route_to_host(home, silent)
    HostKeyFile(home, NODE).store(sshd.host_key, sshd.port)
    assert route_to_host(home, silent).route == "direct"
    HostKeyFile(home, NODE).store(OTHER_KEY, sshd.port)
    with pytest.raises(Unreachable):
        route_to_host(home, silent)


def test_host_without_reported_key_is_checked_against_known_hosts(
    home: Home, sshd: Sshd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tui.client.shells.host_shell.SSH_PORT", sshd.port)
    monkeypatch.setattr("tui.client.shells.host_shell._has_terminal", lambda: False)
    known = tmp_path / "known_hosts"
    program = tmp_path / "ssh"
    program.write_text(f"#!/bin/sh\necho userknownhostsfile {tmp_path}/none {known}\necho hostname web.lan\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    silent = Unreachable("web: no way to it")
    known.write_text(f"web.lan {OTHER_KEY}\n")
    with pytest.raises(LocalError, match=f"has changed to SHA256:.*`ssh-keygen -R web.lan -f {known}`"):
        route_to_host(home, silent)
    for text in ("", f"other {sshd.host_key}\n"):
        known.write_text(text)
        found = route_to_host(home, silent)
        with pytest.raises(
            LocalError, match=r"your known_hosts has none.*log in there once with your own ssh"
        ):
            found.command()
        assert "ssh" in found.command(options=["StrictHostKeyChecking=accept-new"])
    known.write_text(f"web.lan {sshd.host_key}\n")
    assert "HostKeyAlias=web.lan" in route_to_host(home, silent).command()
    assert not HostKeyFile(home, NODE).path.exists(), "only the node's own word is kept"
    HostKeyFile(home, NODE).store(OTHER_KEY, 1)
    HostKeyFile(home, NODE).path.write_text(f"{NODE} {sshd.host_key}\n{NODE} ssh-rsa AAAA\n")
    assert f"HostKeyAlias={NODE}" in route_to_host(home, silent).options, (
        "ssh wrote it when the operator took the key"
    )


def test_sshd_that_listens_on_one_address_only_is_reached_there(home: Home, sshd: Sshd) -> None:
    silent = Refused("no_sshd", "web: no sshd at 127.0.0.1:22 of its host")
    with pytest.raises(Refused, match="no sshd at"):
        route_to_host(home, silent)
    HostKeyFile(home, NODE).store(sshd.host_key, sshd.port)
    assert route_to_host(home, silent).route == "direct"


def test_operator_without_rights_gets_no_route(home: Home, sshd: Sshd) -> None:
    HostKeyFile(home, NODE).store(sshd.host_key, sshd.port)
    with pytest.raises(Refused) as refused:
        route_to_host(home, Refused("role", "this needs role operate"))
    assert refused.value.code == "role"


def test_ssh_console_gets_no_shell_on_hosts(home: Home, sshd: Sshd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tui.client.attach.ssh_session_client", object())
    with pytest.raises(Refused) as error:
        route_to_host(home, (sshd.key, sshd.port))
    assert error.value.code == "visitor"


@pytest.mark.parametrize(
    ("args", "options", "words"),
    [
        ("web", {}, ()),
        ("web ls -la", {}, ("ls", "-la")),
        ("--via a web ls --via b", {"via": "a"}, ("ls", "--via", "b")),
        ("web --via a --ssh-option X=1 ls", {"via": "a", "ssh_option": ("X=1",)}, ("ls",)),
        ("web --via a -- -x", {"via": "a"}, ("-x",)),
        ("-- web --via a", {}, ("--via", "a")),
    ],
)
def test_options_stand_before_the_command_and_not_in_it(args: str, options: Any, words: Any) -> None:
    context = click.Context(ssh, info_name="ssh")
    ssh.parse_args(context, args.split())
    given = {key: value for key, value in context.params.items() if value}
    assert given == {"node": "web", **({"words": words} if words else {}), **options}


def test_an_option_without_its_value_is_a_usage_error() -> None:
    for args in (["--via"], ["web", "--via"]):
        with pytest.raises(click.UsageError, match="requires an argument"):
            ssh.parse_args(click.Context(ssh, info_name="ssh"), args)


def test_settings_of_ssh_neither_redirect_nor_hang_a_command(
    home: Home, sshd: Sshd, tmp_path: Path, socket_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", f"{ssh_with_settings(tmp_path)}:{os.environ['PATH']}")
    route = route_to_host(home, (sshd.host_key, sshd.port))
    with Sshd(tmp_path / "other") as other:
        settings = SETTINGS_OF_AN_OPERATOR.format(folder=socket_folder, port=other.port)
        own = f"IdentityFile {sshd.key}\nIdentityFile {other.key}\nIdentitiesOnly yes\n"
        (tmp_path / "config").write_text(own)
        known = ["-o", "StrictHostKeyChecking=no", "-o", f"UserKnownHostsFile={tmp_path / 'known'}"]
        shared = ["ssh", "-N", "-f", "-M", "-S", f"{socket_folder}/shared", *known, "-p", str(other.port)]
        subprocess.run([*shared, "127.0.0.1"], check=True, stderr=subprocess.DEVNULL)
        try:
            (tmp_path / "config").write_text(
                f"{own}{settings}HostName 127.0.0.9\nPort 1\nProxyJump nowhere\nProxyUseFdpass yes\n"
                "HostKeyAlgorithms rsa-sha2-512\nAddressFamily inet6\nCanonicalizeHostname always\n"
            )
            for words, typed in (
                (["read x; echo $x $SSH_CONNECTION"], "in\n"),
                ([], "echo in $SSH_CONNECTION\n"),
            ):
                done = subprocess.run(
                    route.command(argv=words), input=typed, capture_output=True, text=True, timeout=60
                )
                assert done.stdout.split()[::4] == ["in", str(sshd.port)], done.stderr
        finally:
            subprocess.run(["ssh", "-S", f"{socket_folder}/shared", "-O", "exit", "x"], capture_output=True)


@needs("ssh")
def test_operators_own_options_come_first_but_share_no_connection() -> None:
    typed = ["Port=2222", "ControlMaster=auto", "ControlPath=/s", "LocalForward=1 localhost:2"]
    command = SshRoute("web", "direct", ("Port=22",)).command("ops1", typed, ["uptime"])
    given = [word for word in command if "=" in word]
    assert given[:3] == ["ControlMaster=no", "ControlPath=none", "Port=2222"] and given[-1] == "Port=22"
    assert "ClearAllForwardings=yes" not in given and command[-3:] == ["--", "ops1@web", "uptime"]
