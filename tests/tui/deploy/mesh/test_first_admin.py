"""Which key becomes the admin of the mesh that `qd deploy` creates."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import asyncssh
import click
import pytest

from agent.mesh.admission.bootstrap import create_mesh
from agent.mesh.admission.genesis_file import first_operators
from agent.protocol.settings.config import read_file
from agent.system.home import Home, write_private
from agent.system.home.own_keys import key_fingerprint
from discovery.errors import LocalError
from tui.deploy.mesh import first_admin
from tui.deploy.ssh.login_key import LoginKey
from tui.keys import key_files, signers
from tui.ops.scope import Scope


class Desk:
    """An operator's machine with one ssh key, whose user answers every question with its default."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.home = Home.open(folder / "qd")
        self.private = asyncssh.generate_private_key("ecdsa-sha2-nistp256", comment="ann")
        self.path = folder / ".ssh/work"
        self.login = LoginKey(self.private.export_public_key().decode().strip(), None)
        self.in_agent: list[Any] = []
        self.passphrase = "secret"
        patch.setenv("HOME", str(folder))
        patch.setattr(click, "confirm", lambda *_, default, **__: default)
        patch.setattr(key_files, "_ask_passphrase", lambda *_: self.passphrase)
        for module in (first_admin, signers):
            patch.setattr(module, "agent_keys", self._agent_keys)

    async def _agent_keys(self) -> list[Any]:
        return self.in_agent

    def save(self, passphrase: str | None) -> None:
        write_private(self.path, self.private.export_private_key("pkcs8-pem", passphrase))
        write_private(self.path.with_suffix(".pub"), self.login.line.encode())
        self.login = LoginKey(self.login.line, self.path.with_suffix(".pub"))

    def found(self, mesh: str = "lab", *, may_ask: bool = True) -> list[str]:
        """Creates a mesh with the settings of config.toml, and returns its first operators."""

        async def login_key() -> LoginKey:
            return self.login

        setting = read_file(self.home.config / "config.toml").get("operator_key")
        scope = Scope(self.home, None, mesh, setting and Path(setting).expanduser(), False, {})
        logins: Any = [SimpleNamespace(login_key=login_key)]
        asyncio.run(first_admin.found_mesh(scope, mesh, logins, may_ask=may_ask))
        return list(first_operators(self.home, mesh))


@pytest.fixture
def desk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Desk:
    return Desk(tmp_path, monkeypatch)


@pytest.mark.parametrize("protection", ["passphrase", "agent"])
def test_protected_key_is_the_only_admin_of_every_new_mesh(
    desk: Desk, protection: str, capsys: pytest.CaptureFixture[str]
) -> None:
    if protection == "passphrase":
        desk.save("secret")
    else:
        desk.in_agent = asyncssh.load_keypairs([desk.private])

    assert desk.found() == desk.found("shop", may_ask=False) == [desk.login.fingerprint]

    assert not desk.home.operator_key_file.exists()
    notices = capsys.readouterr().err
    assert "back up this folder, and that key" in notices and "cron" in notices


@pytest.mark.parametrize("case", ["no passphrase", "plain copy", "other agent", "no terminal", "used folder"])
def test_any_other_deploy_creates_an_operator_key(desk: Desk, case: str) -> None:
    if case == "plain copy":
        write_private(desk.path, desk.private.export_private_key())
        desk.in_agent = asyncssh.load_keypairs([desk.private])
    elif case != "other agent":
        desk.save(None if case == "no passphrase" else "secret")
    if case == "used folder":
        create_mesh(desk.home, "shop")

    assert desk.found(may_ask=case != "no terminal") == [key_fingerprint(desk.home.operator_key_file)]
    assert not (desk.home.config / "config.toml").exists()


def test_wrong_passphrase_creates_no_mesh(desk: Desk) -> None:
    desk.save("secret")
    desk.passphrase = "wrong"
    with pytest.raises(LocalError, match="wrong passphrase"):
        desk.found()
    assert desk.home.meshes() == []
