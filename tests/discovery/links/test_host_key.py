"""Tests of the host key that any SSH server shows, also one that accepts only the newest algorithms."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock

import asyncssh
import pytest

from discovery.errors import Unreachable
from discovery.links.host_key import host_key_at
from tests.discovery.links.loopback_links import SERVER, bound, listening
from tests.fleet.sshd import Sshd


@pytest.mark.real_time
@pytest.mark.parametrize("algorithms", ["curve25519-sha256", "sntrup761x25519-sha512@openssh.com"])
def test_key_of_a_hardened_sshd_is_read(algorithms: str, tmp_path: Path) -> None:
    with Sshd(tmp_path / "sshd", settings=f"KexAlgorithms {algorithms}") as sshd:
        assert asyncio.run(host_key_at(("127.0.0.1", sshd.port), 5.0)) == sshd.host_key


def test_key_is_read_without_a_login() -> None:
    async def run() -> None:
        async with listening() as (_, addr):
            assert await host_key_at(addr, 60) == SERVER.pub_openssh()

    asyncio.run(run())


def test_key_of_a_closed_or_silent_port_is_unreachable() -> None:
    with bound() as sock:
        with pytest.raises(Unreachable):
            asyncio.run(host_key_at(sock.getsockname(), 5))
        sock.listen()
        with pytest.raises(Unreachable, match="no response within 5 s"):
            asyncio.run(host_key_at(sock.getsockname(), 5))


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (asyncssh.KeyExchangeFailed(""), "no supported algorithm"),
        (asyncssh.ConnectionLost(""), "no SSH server"),
    ],
)
def test_key_after_a_failed_exchange_is_the_preferred_one_of_ssh_keyscan(
    error: Exception, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = AsyncMock()
    start.return_value.communicate.return_value = (
        b"h ssh-rsa R\nh ssh-ed25519 E\nh ecdsa-sha2-nistp256 C\n",
        None,
    )
    monkeypatch.setattr(asyncssh, "get_server_host_key", AsyncMock(side_effect=error))
    monkeypatch.setattr(asyncio, "create_subprocess_exec", start)
    assert asyncio.run(host_key_at(("192.0.2.1", 2222), 5)) == "ssh-ed25519 E"
    assert start.call_args.args == ("ssh-keyscan", "-T", "5", "-p", "2222", "--", "192.0.2.1")
    start.side_effect = FileNotFoundError
    with pytest.raises(Unreachable, match=reason):
        asyncio.run(host_key_at(("192.0.2.1", 2222), 5))
