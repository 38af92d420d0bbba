"""Tests of the choice of the signing key: the named key, or the key in the ssh-agent that the target knows."""

import asyncio
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import asyncssh
import pytest

from agent.protocol.ops.message import decode_op, signed_ms
from agent.system.home import Home, write_private
from agent.system.runtime.event_log import wall_ms
from discovery import sshsig
from discovery.errors import LocalError, Refused
from discovery.identity import Identity
from discovery.links import key_line
from discovery.rpc import Method
from discovery.sshkey import blob_of, fingerprint
from tests.agent.chain import chain_records
from tests.agent.chain.chain_records import OPS1, OPS2, STRANGER
from tests.agent.protocol.ops.operator_keys import certificate_of
from tests.needs import need
from tests.refusals import refusal_code
from tui.exit_codes import Fail
from tui.keys.signers import allowed_roles, choose_signer, find_signer, login_keys, sign_op

NAMESPACE = "quarterdeck-op"


def make_key(place: Path, name: str, passphrase: str = "") -> str:
    """Creates a key in `place/name` and returns its fingerprint."""
    need("ssh-keygen")
    subprocess.run(
        ["ssh-keygen", "-q", "-t", "ed25519", "-N", passphrase, "-C", name, "-f", place / name], check=True
    )
    return fingerprint_of(place / f"{name}.pub")


def fingerprint_of(public: Path) -> str:
    return fingerprint(blob_of(public.read_text()))


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    """Returns a home without an operator key."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    return Home.open(tmp_path / "home")


@pytest.fixture
def agent(home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Starts an ssh-agent with the keys `github` and `op`. Their private files are deleted."""
    need("ssh-agent", "ssh-keygen")
    socket = tmp_path / "s"
    process = subprocess.Popen(["ssh-agent", "-D", "-a", str(socket)], stdout=subprocess.DEVNULL)
    monkeypatch.setenv("SSH_AUTH_SOCK", str(socket))
    try:
        until = time.monotonic() + 10
        while not socket.exists():
            assert time.monotonic() < until
            time.sleep(0.02)
        for name in ("github", "op"):
            make_key(tmp_path, name)
            subprocess.run(["ssh-add", "-q", tmp_path / name], check=True, capture_output=True)
            (tmp_path / name).unlink()
        yield tmp_path
    finally:
        process.terminate()
        process.wait(60)


def signed_by(home: Home, key: Path | None) -> str:
    """Returns the fingerprint of the key that signs."""

    async def run() -> str:
        signer = await find_signer(home, key)
        return sshsig.verify(b"an op", await signer.sign(b"an op", NAMESPACE), NAMESPACE).fingerprint

    return asyncio.run(run())


class FakeClient:
    """A fake client of an agent that knows these keys."""

    def __init__(self, roles: dict[str, dict[str, str | None]]) -> None:
        self._roles = roles

    async def ask(self, method: Method[Any, Any], params) -> Any:
        return {"known": [self._roles.get(fingerprint(blob_of(key))) for key in params["keys"]]}


@pytest.mark.real_time
def test_ssh_agent_key_known_to_the_target_signs(home: Home, agent: Path) -> None:
    op = fingerprint_of(agent / "op.pub")

    async def chosen(verb: str, roles: dict[str, dict[str, str | None]]) -> str:
        signer = await find_signer(home, None)
        return str((await choose_signer(signer, FakeClient(roles), "0" * 16, verb)).fingerprint)

    everywhere: dict[str, str | None] = {"role": "operate", "mesh": "operate"}
    assert asyncio.run(chosen("drain", {op: everywhere})) == op
    assert asyncio.run(chosen("drain", {})) == fingerprint_of(agent / "github.pub")


@pytest.mark.real_time
def test_key_known_to_the_whole_mesh_is_preferred_over_one_of_a_single_host(home: Home, agent: Path) -> None:
    github, op = fingerprint_of(agent / "github.pub"), fingerprint_of(agent / "op.pub")
    here: dict[str, str | None] = {"role": "admin", "mesh": None}

    async def chosen(verb: str, mesh: str) -> str:
        asked = FakeClient({github: here, op: {"role": mesh, "mesh": mesh}})
        return str((await choose_signer(await find_signer(home, None), asked, "0" * 16, verb)).fingerprint)

    assert asyncio.run(chosen("drain", "operate")) == op
    assert asyncio.run(chosen("drop_replicas", "operate")) == github, "the other may too little"
    assert asyncio.run(chosen("drain", "observe")) == github


@pytest.mark.real_time
@pytest.mark.parametrize("named", ["op.pub", "op"])
@pytest.mark.parametrize("mode", [0o644, 0o600])
def test_public_half_chooses_among_the_agents_keys(home: Home, agent: Path, named: str, mode: int) -> None:
    (agent / "op.pub").chmod(mode)
    assert signed_by(home, agent / named) == fingerprint_of(agent / "op.pub")


@pytest.mark.real_time
def test_certificate_file_is_what_the_agents_key_signs_with(home: Home, agent: Path) -> None:
    make_key(agent, "ca")
    need("ssh-keygen")
    subprocess.run(
        ["ssh-keygen", "-q", "-s", "ca", "-I", "ops1", "-n", "op", "op.pub"], cwd=agent, check=True
    )

    async def run() -> sshsig.SignerKey:
        signer = await find_signer(home, agent / "op-cert.pub")
        return sshsig.verify(b"an op", await signer.sign(b"an op", NAMESPACE), NAMESPACE)

    signer = asyncio.run(run())
    assert signer.certificate is not None and signer.fingerprint == fingerprint_of(agent / "op.pub")


@pytest.mark.real_time
def test_locked_key_that_the_agent_has_needs_no_passphrase(home: Home, agent: Path) -> None:
    make_key(agent, "locked", "secret")
    with pytest.raises(LocalError, match="passphrase"):
        signed_by(home, agent / "locked")
    ask = agent / "ask"
    ask.write_text("#!/bin/sh\necho secret\n")
    ask.chmod(0o700)
    env = {"SSH_ASKPASS": str(ask), "SSH_ASKPASS_REQUIRE": "force", "SSH_AUTH_SOCK": str(agent / "s")}
    subprocess.run(["ssh-add", "-q", agent / "locked"], env=env, check=True, capture_output=True)
    assert signed_by(home, agent / "locked") == fingerprint_of(agent / "locked.pub")


def test_public_key_without_its_private_half_is_told(home: Home, tmp_path: Path) -> None:
    make_key(tmp_path, "op")
    assert signed_by(home, tmp_path / "op.pub") == fingerprint_of(tmp_path / "op.pub"), "as ssh-keygen has it"
    (tmp_path / "op").unlink()
    with pytest.raises(LocalError, match="ssh-add"):
        signed_by(home, tmp_path / "op.pub")


def test_file_of_a_token_without_its_library_is_told_with_what_to_install(
    home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from asyncssh.sk_eddsa import _SKEd25519Key

    monkeypatch.setattr("asyncssh.sk.sk_available", False)
    file = tmp_path / "id_ed25519_sk"
    key = _SKEd25519Key(Identity.generate().pub, "ssh:", 1, b"handle", b"")
    file.write_bytes(key.export_private_key("openssh"))
    file.chmod(0o600)
    with pytest.raises(
        Refused, match=r"uv tool install --reinstall '\.\[fido2\]'.*or add the key to an ssh-agent"
    ):
        signed_by(home, file)


@pytest.mark.parametrize(
    ("code", "cure"),
    [
        ("revoked", "ask an admin to grant another one"),
        ("key_expired", "later expiry-time"),
        ("unknown_key", "qd operators grant KEY.pub"),
    ],
)
def test_refused_key_gets_advice(code: str, cure: str) -> None:
    from tui.exit_codes import error_line, refusal_status, text_of

    assert cure in error_line(text_of(Refused(code, "no")), 4, "cordon")
    printed = error_line("cordon n1: no", refusal_status(code), "cordon", code)
    assert (
        refusal_status(code) == 4 and printed.startswith(f"qd: cordon n1: no ({code}); ") and cure in printed
    )


def test_key_that_waits_for_a_touch_is_named(home: Home, tmp_path: Path, monkeypatch: Any) -> None:
    make_key(tmp_path, "op")
    monkeypatch.setattr("discovery.links.dialer.TOUCH_NOTICE_AFTER_S", 0.01)
    monkeypatch.setattr("discovery.links.dialer.TOUCH_TIMEOUT_S", 0.1)
    reported: list[str] = []

    async def run() -> None:
        signer: Any = await find_signer(home, tmp_path / "op")
        signer.on_touch_needed = reported.append
        signer._pair.sign_async = lambda data: asyncio.Event().wait()
        with pytest.raises(Refused, match="it was not touched"):
            await signer.sign(b"an op", NAMESPACE)

    asyncio.run(run())
    assert reported == [str(tmp_path / "op")]


FIRST, SECOND, THIRD = map(chain_records.fingerprint, (OPS1, OPS2, STRANGER))


def fake_ssh_agent(monkeypatch: pytest.MonkeyPatch, *keys: Identity) -> None:
    pairs = asyncssh.load_keypairs([asyncssh.import_private_key(key.to_openssh()) for key in keys])
    monkeypatch.setattr("tui.keys.signers.agent_keys", AsyncMock(return_value=pairs))


def test_key_is_taken_from_the_option_the_home_the_ssh_agent_or_the_default_file(home, tmp_path, monkeypatch):
    fake_ssh_agent(monkeypatch)
    assert refusal_code(find_signer, home, None) == refusal_code(login_keys, home, None) == "no_key"
    write_private(tmp_path / ".ssh" / "id_ed25519", STRANGER.to_openssh())
    assert signed_by(home, None) == THIRD
    fake_ssh_agent(monkeypatch, OPS1, OPS2)
    assert signed_by(home, None) == FIRST
    write_private(home.operators_file, OPS2.pub_openssh().encode())
    assert signed_by(home, None) == SECOND
    write_private(home.operator_key_file, STRANGER.to_openssh())
    assert asyncio.run(find_signer(home, None)).others == ()
    assert [fingerprint(key.public_data) for key in asyncio.run(login_keys(home, None))] == [
        THIRD,
        SECOND,
        FIRST,
    ]
    (tmp_path / "op.pub").write_text(OPS2.pub_openssh())
    assert signed_by(home, tmp_path / "op") == SECOND


@pytest.mark.parametrize(
    ("first_role", "verb", "chosen"),
    [
        ("admin", "drain", SECOND),
        ("admin", "run", FIRST),
        (None, "run", SECOND),
    ],
)
def test_sufficient_key_of_the_mesh_comes_before_one_of_the_host_and_then_any_known_key(
    home, monkeypatch, first_role, verb, chosen
):
    fake_ssh_agent(monkeypatch, OPS1, OPS2)
    roles = {FIRST: {"role": first_role, "mesh": None}, SECOND: {"role": "operate", "mesh": "operate"}}
    signer = asyncio.run(find_signer(home, None))
    assert asyncio.run(choose_signer(signer, FakeClient(roles), "0" * 16, verb)).fingerprint == chosen
    best = asyncio.run(allowed_roles(signer, FakeClient(roles), "0" * 16))
    assert best == (first_role or "operate", "operate")


def test_certificate_is_presented_with_its_key_from_a_file_or_the_ssh_agent(home, tmp_path, monkeypatch):
    fake_ssh_agent(monkeypatch, OPS1)
    certificate = key_line(certificate_of(OPS1.pub_openssh()))
    write_private(tmp_path / "op", OPS1.to_openssh())
    (tmp_path / "op-cert.pub").write_text(certificate)
    for name in ("op", "op-cert.pub"):
        assert asyncio.run(find_signer(home, tmp_path / name)).line == certificate


@pytest.mark.parametrize("mode", [0o640, 0o604])
def test_private_key_that_others_can_read_is_refused(home, mode):
    write_private(home.operator_key_file, OPS1.to_openssh())
    home.operator_key_file.chmod(mode)
    with pytest.raises(Fail, match="chmod 600"):
        signed_by(home, None)


def test_op_is_dated_by_its_target_and_waiting_for_a_touch_does_not_time_out():
    own_ms = wall_ms()
    client = SimpleNamespace(
        challenge=AsyncMock(return_value={"mesh": "lab", "nonce": "0" * 32, "wall_ms": own_ms + 900_000})
    )
    signer = SimpleNamespace(sign=lambda message, namespace: asyncio.sleep(30, "signature"))

    async def scenario():
        async with asyncio.timeout(5) as limit:
            return await sign_op(client, signer, "cordon", "0" * 16, {}, limit=limit)

    signed = asyncio.run(scenario())
    message = decode_op(signed.message).message
    times = (signed_ms(signed.op_id), message.issued_at_ms, message.expires_at_ms)
    assert [round((at_ms - own_ms) / 1000) for at_ms in times] == [0, 900, 1020]
    assert round(signed.skew_ms / 1000) == 900
