"""Tests of the first contact with a host: where its agent belongs, and how orders reach it."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from tests.tui.deploy.test_deploy import FACTS, RECORD
from tui.deploy.bundle.python_archive import HostPython, PythonArchive
from tui.deploy.hosts.connected_host import probe_host
from tui.deploy.hosts.inspected_host import InspectedHost
from tui.deploy.hosts.service_choice import Request
from tui.deploy.ssh.host_scripts import NOTHING, unpack_script
from tui.deploy.ssh.host_task import HostTask
from tui.deploy.ssh.ssh_login import ConnectionLost, HostError, PasswordRefused
from tui.deploy.ssh.sudo import Sudo

USER_CODE = "/home/ops1/.local/share/quarterdeck"


def met(facts: dict[str, Any], may_sudo: str = "yes", **request: Any) -> Any:
    ssh = AsyncMock(sudo=Sudo(), has_proxy=False)
    ssh.script.return_value = {"done": may_sudo}
    with patch("tui.deploy.hosts.connected_host.read_facts", return_value=FACTS | facts):
        return asyncio.run(probe_host(HostTask("ops1@web"), ssh, Request(**request)))


@pytest.mark.parametrize(
    ("facts", "code", "units", "sudo"),
    [
        ({"root": True, "home_of": "db"}, "/opt/quarterdeck", "/etc/systemd/system", False),
        ({"sudo": True}, "/opt/quarterdeck", "/etc/systemd/system", True),
        ({"sudo_asks": True}, USER_CODE, "/home/ops1/.config/systemd/user", False),
        ({"systemd": False, "manager": False}, USER_CODE, "", False),
    ],
)
def test_order_names_the_place_of_the_agent(facts: dict[str, Any], code: str, units: str, sudo: bool) -> None:
    host = met(facts | {"python": {"path": "/my python"}, "brought": {"path": "/other"}})
    asyncio.run(host.order("put", b"data", version="1"))
    is_user = code == USER_CODE
    home = f"{code}/home" if is_user else "/var/lib/quarterdeck"
    place = {
        "code": code,
        "home": home,
        "user": is_user,
        "folder": "/home/ops1",
        "units": units,
        "ssh_port": 22,
    }
    host.ssh.order.assert_awaited_once_with(
        {"do": "put", "version": "1", **place}, b"data", python="'/my python'", sudo=sudo
    )


@pytest.mark.parametrize(
    ("facts", "message"),
    [
        ({"root": True, "systemd": False}, "has no systemd"),
        ({"root": True, "systemd": False, "container": True}, "runs in a container.*newer image"),
        ({"home_of": "db"}, "this home folder belongs to db"),
        ({"sudo_asks": True, "installed": {"system": True, "user": False}}, "--sudo-password-file"),
    ],
)
def test_host_is_refused(facts: dict[str, Any], message: str) -> None:
    with pytest.raises(HostError, match=message):
        met(facts)


def test_user_outside_sudoers_gets_a_user_service() -> None:
    assert met({"sudo_asks": True}, "no", has_password=True).place.user
    assert not met({"sudo_asks": True, "admin": True}, "no", has_password=True).place.user


def test_password_is_needed_until_sudo_accepts_one() -> None:
    host = met({"sudo_asks": True, "sudo_needs_tty": True}, has_password=True)
    host.ssh.script.side_effect = [PasswordRefused("no"), {}]
    assert not asyncio.run(host.unlock(b"wrong")) and host.needs_password
    assert asyncio.run(host.unlock(b"right")) and not host.needs_password
    assert host.ssh.sudo == Sudo(needs_terminal=True, password=b"right")
    host.ssh.script.assert_awaited_with(NOTHING, sudo=True)


@pytest.mark.parametrize(
    ("has_proxy", "removes", "error", "retries"),
    [
        (True, False, ConnectionLost(), 4),
        (False, False, ConnectionLost(), 0),
        (True, True, ConnectionLost(), 0),
        (True, False, HostError("failed"), 0),
    ],
)
def test_only_a_deploy_through_a_proxy_reconnects(
    has_proxy: bool, removes: bool, error: HostError, retries: int
) -> None:
    host = met({}, removes=removes)
    host.ssh.has_proxy = has_proxy
    host.ssh.order.side_effect = error
    with pytest.raises(type(error)):
        asyncio.run(host.order("stand"))
    assert (host.ssh.reopen.await_count, host.ssh.order.await_count) == (retries, retries + 1)


@pytest.mark.parametrize("has_gzip", [False, True])
def test_host_without_python_is_inspected_again_once_it_has_one(has_gzip: bool) -> None:
    facts = {"sudo": True, "python": None, "gzip": has_gzip, "deployed": {"system": RECORD, "user": None}}
    host: Any = asyncio.run(InspectedHost.inspect(met(facts)))
    assert (host.mesh, host.number, host.installed["meshes"]) == ("lab", "1", ["lab"])
    assert host.installed["there"] and not host.installed["blank"]
    with pytest.raises(HostError, match="--python bundled web"):
        asyncio.run(host.order("stand"))
    archive = PythonArchive("3.15.2", "x86_64", "glibc", "a", Path("python.tar.gz"))
    python = HostPython("3.15.2", "/opt/quarterdeck/python/3.15.2-a/bin/python3", True, archive)
    asyncio.run(host.upload_python(python))
    script = unpack_script("/opt/quarterdeck", "3.15.2-a", has_gzip)
    host.ssh.script.assert_awaited_with(script, archive.path, unzip=not has_gzip, sudo=True)
    assert host.runner == python.path and host.installed is host.ssh.order.return_value
    host.facts["pythons"] = {"system": [python.name], "user": []}
    host.ssh.script.reset_mock()
    asyncio.run(host.upload_python(python))
    host.ssh.script.assert_not_awaited()
