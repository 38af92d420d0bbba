"""Tests of the offer of `qd deploy` to let the user's ssh key open the console: when it asks, grants or prints."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import click
import pytest

from agent.system.home import Home
from tui.deploy.mesh.console_keys import ConsoleKeys
from tui.deploy.ssh.login_key import LoginKey

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOt6vdWAKPsx1WP6/VWzyIdRWwAdEj+jUMfkYdWCi06U"
PLACE = "-p 7420 operator@web-1"


class Membership:
    """A mesh with these operators. `refusal` is its answer to a grant."""

    mesh = "lab"

    def __init__(self, *operators: str, refusal: str = "") -> None:
        self._operators = set(operators)
        self._refusal = refusal
        self.granted: list[tuple[str, str]] = []

    async def operators(self) -> set[str]:
        return self._operators

    async def grant(self, key: str, role: str) -> str:
        self.granted.append((key, role))
        return self._refusal


def offer(
    membership: Membership, folder: Path, *logins: LoginKey | None, asks: bool = False, new: bool = True
) -> None:
    """Goes through the offer for hosts where ssh used these keys."""

    async def login_key(key: LoginKey | None) -> LoginKey | None:
        return key

    async def run() -> None:
        scope: Any = SimpleNamespace(home=Home.open(folder), options={"ssh_option": ()})
        mesh: Any = membership
        keys = ConsoleKeys(scope, mesh)
        sshs: list[Any] = [SimpleNamespace(login_key=lambda key=key: login_key(key)) for key in logins]
        await keys.find(sshs)
        if asks:
            keys.ask()
        await keys.grant(PLACE, new)

    asyncio.run(run())


@pytest.fixture
def answers(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Returns the user's answers. Each question takes one."""
    found: list[bool] = []
    monkeypatch.setattr(click, "confirm", lambda *_, **__: found.pop())
    return found


def test_key_is_granted_operate_only_after_a_yes(
    answers: list[bool], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    mesh, key = Membership(), LoginKey(f"{KEY} ops1 at home", None)
    answers.append(False)
    offer(mesh, tmp_path, key, key, asks=True)
    assert (mesh.granted, capsys.readouterr().err) == ([], "")
    answers.append(True)
    offer(mesh, tmp_path, key, key, asks=True)
    assert mesh.granted == [(f"{KEY} ops1 at home", "operate")]
    assert f"open the console with `ssh {PLACE}`" in capsys.readouterr().err


def test_without_a_terminal_one_line_has_the_command(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    mesh, key = Membership(), LoginKey(f"{KEY} ops1 at home", None)
    offer(mesh, tmp_path, key, None)
    offer(mesh, tmp_path, None)
    known, unknown = capsys.readouterr().err.splitlines()
    assert f"qd operators grant '{KEY} ops1 at home' --role operate" in known
    assert "qd operators grant FILE.pub --role operate" in unknown
    offer(mesh, tmp_path, None, new=False)
    assert (mesh.granted, capsys.readouterr().err) == ([], "")


def test_key_with_a_role_is_never_mentioned(
    answers: list[bool], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    key = LoginKey(KEY, None)
    for asks in (False, True):
        offer(Membership(key.fingerprint), tmp_path, key, asks=asks)
    assert capsys.readouterr().err == ""


def test_refused_grant_is_reported_with_its_reason_and_the_command(
    answers: list[bool], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    answers.append(True)
    offer(Membership(refusal="it takes an admin"), tmp_path, LoginKey(KEY, None), asks=True)
    printed = capsys.readouterr().err
    assert "it takes an admin" in printed and "qd operators grant" in printed


@pytest.mark.parametrize(("meshes", "flag"), [(["lab"], ""), (["lab", "other"], " --mesh lab")])
def test_command_names_file_home_and_an_ambiguous_mesh(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    meshes: list[str],
    flag: str,
) -> None:
    monkeypatch.setattr(Home, "meshes", lambda _: meshes)
    offer(Membership(), tmp_path, LoginKey(KEY, Path("id.pub")), new=False)
    assert capsys.readouterr().err.endswith(f"grant id.pub --role operate --home {tmp_path}{flag}\n")


@pytest.mark.parametrize(("option", "flag"), [("IdentityFile=id", "-i id "), ("Port=22", "")])
def test_key_is_granted_with_a_comment_unless_listed_meanwhile(
    answers: list[bool], capsys: pytest.CaptureFixture[str], option: str, flag: str
) -> None:
    key = LoginKey(KEY, Path("id"))
    mesh = AsyncMock()
    mesh.operators.side_effect = [set(), set(), {key.fingerprint}]
    mesh.grant.return_value = ""
    scope: Any = SimpleNamespace(options={"ssh_option": [option]})
    keys = ConsoleKeys(scope, mesh)
    asyncio.run(keys.find([AsyncMock(login_key=AsyncMock(return_value=key))]))
    answers.append(True)
    keys.ask()
    for _ in range(2):
        asyncio.run(keys.grant(PLACE, True))
    mesh.grant.assert_awaited_once_with(key.commented, "operate")
    assert f"`ssh {flag}{PLACE}`" in capsys.readouterr().err
