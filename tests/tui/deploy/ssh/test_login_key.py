"""Tests that the key of a login is found from ssh's log, with a fake ssh-add and ssh-keygen."""

import asyncio
from base64 import b64encode
from pathlib import Path

import pytest

from tui.deploy.ssh.login_key import LoginKey, find_login_key


def public_key(fill: bytes) -> str:
    return "ssh-ed25519 " + b64encode(b"\0\0\0\x0bssh-ed25519\0\0\0\x20" + fill * 32).decode()


USED = public_key(b"a")
OTHER = public_key(b"b")
SUCCESS = 'Authenticated to web using "publickey".'


@pytest.fixture(autouse=True)
def empty_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def accepted(key: str = USED, kind: str = "ED25519") -> str:
    return f"debug1: Server accepts key: id {kind} {LoginKey(key, None).fingerprint}"


def find(*log: str) -> LoginKey | None:
    return asyncio.run(find_login_key("\n".join(log), "agent-socket"))


def program(name: str, script: str) -> None:
    Path(name).write_text(f"#!/bin/sh\n{script}\n")
    Path(name).chmod(0o755)


@pytest.mark.parametrize("file", ["id.pub", "id"])
@pytest.mark.parametrize("success", [SUCCESS, "debug1: Authentication succeeded (publickey)."])
def test_last_key_before_the_login_is_found_in_its_file(tmp_path: Path, file: str, success: str) -> None:
    Path(file).write_text(f"ssh-ed25519 junk\n{OTHER}\n{USED} me\n")
    assert find(accepted(OTHER), accepted(), success, accepted(OTHER)) == LoginKey(
        f"{USED} me", tmp_path / file
    )


@pytest.mark.real_time
def test_login_without_a_plain_key_names_none() -> None:
    Path("id.pub").write_text(USED)
    assert find(accepted()) is None
    assert find(SUCCESS) is None
    assert find(accepted(), 'Authenticated to web using "password".') is None
    assert find(accepted(kind="ED25519-CERT"), SUCCESS) is None
    assert find(accepted(OTHER), SUCCESS) is None


@pytest.mark.real_time
def test_key_is_found_in_the_named_agent() -> None:
    program("ssh-add", f'[ "$SSH_AUTH_SOCK $1" = "agent-socket -L" ] && echo "{OTHER}\n{USED}"')
    assert find(accepted(), SUCCESS) == LoginKey(USED, None)


@pytest.mark.real_time
@pytest.mark.parametrize("line", [accepted(), "debug1: Trying private key: id"])
def test_key_is_derived_from_the_private_file_without_a_prompt(line: str) -> None:
    program("ssh-keygen", f'[ "$*" = "-y -P  -f id" ] && echo {USED}')
    assert find(line, SUCCESS) == LoginKey(USED, None)


def test_label_has_comment_and_file_or_else_the_fingerprint(tmp_path: Path) -> None:
    key = LoginKey(f"{USED} me", tmp_path / "id.pub")
    assert key.label == "me (~/id.pub)" and key.commented == key.line
    Path("id").touch()
    assert key.label == "me (~/id)"
    assert LoginKey(key.line, None).label == "me"
    assert LoginKey(USED, tmp_path / "my key").label == f"'{tmp_path}/my key'"
    bare = LoginKey(USED, None)
    assert bare.label == bare.fingerprint and bare.commented.startswith(f"{USED} ")
