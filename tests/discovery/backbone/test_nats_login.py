"""Tests of logins to NATS with an NKey and with a `.creds` file, at real servers that require them."""

import asyncio
import base64
import json
import time
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from discovery.backbone.nats_login import SEED, USER, encode_nkey, parse_login
from discovery.errors import LocalError
from tests.discovery.backbone.nats_nodes import Node, nodes
from tests.nats_server import NatsServer
from tests.waiting import async_wait_until

ACCOUNT, OPERATOR = 0, 14 << 3
SEED_TEXT = "SUACSSL3UAHUDXKFSNVUZRF5UHPMWZ6BFDTJ7M6USDXIEDNPPQYYYCU3VY"
"""The example of NATS' documentation, with its public key."""
PUBLIC_TEXT = "UDXU4RCSJNZOIQHZNWXHXORDPRTGNJAHAHFRGZNEEJCPQTT2M7NLCNF4"


class Key:
    """A key with its NKey texts. Signs tokens as `nsc` does."""

    def __init__(self, kind: int) -> None:
        self._key = Ed25519PrivateKey.generate()
        self.public = encode_nkey(bytes([kind]) + self._key.public_key().public_bytes_raw())
        self.seed = encode_nkey(bytes([SEED | kind >> 5, kind << 3 & 0xFF]) + self._key.private_bytes_raw())

    def token(self, subject: Key, **nats: Any) -> str:
        def part(value: object) -> str:
            return base64.urlsafe_b64encode(json.dumps(value).encode()).decode().rstrip("=")

        claims = {
            "jti": "x",
            "iat": int(time.time()),
            "iss": self.public,
            "sub": subject.public,
            "name": "qd",
        }
        text = f"{part({'typ': 'JWT', 'alg': 'ed25519-nkey'})}.{part({**claims, 'nats': {**nats, 'version': 2}})}"
        signature = base64.urlsafe_b64encode(self._key.sign(text.encode())).decode().rstrip("=")
        return f"{text}.{signature}"


def creds(token: str, seed: str) -> str:
    """Returns a `.creds` file as `nsc generate creds` writes it."""
    return (
        f"-----BEGIN NATS USER JWT-----\n{token}\n------END NATS USER JWT------\n\n"
        "************************* IMPORTANT *************************\n"
        "NKEY Seed printed below can be used to sign and prove identity.\n\n"
        f"-----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
    )


def test_nkey_is_read_and_named_as_nats_does() -> None:
    assert parse_login(f"{SEED_TEXT}\n").connect_fields("x")["nkey"] == PUBLIC_TEXT


@pytest.mark.parametrize(
    "text",
    [
        "",
        "secret",
        SEED_TEXT[:-1],
        SEED_TEXT[:-1] + "A",
        Key(ACCOUNT).seed,
        PUBLIC_TEXT,
        creds("", SEED_TEXT),
    ],
    ids=["empty", "a word", "too short", "wrong checksum", "an account's key", "a public key", "no token"],
)
def test_text_that_is_no_login_is_refused(text: str) -> None:
    with pytest.raises(LocalError, match=r"not (a|the) "):
        parse_login(text)


@pytest.mark.real_time
def test_server_that_requires_an_nkey_lets_in_its_owner_alone(tmp_path: Path) -> None:
    user = Key(USER)
    with NatsServer(tmp_path, config=f"authorization {{ users = [ {{ nkey: {user.public} }} ] }}") as server:
        _check_logins(server, user.seed, Key(USER).seed)


@pytest.mark.real_time
def test_server_of_an_operator_lets_in_who_has_a_creds_file(tmp_path: Path) -> None:
    operator, system, account, user = Key(OPERATOR), Key(ACCOUNT), Key(ACCOUNT), Key(USER)
    limits = dict.fromkeys(("subs", "data", "payload", "imports", "exports", "conn", "leaf"), -1)
    storage = dict.fromkeys(("mem_storage", "disk_storage", "streams", "consumer"), -1)
    accounts = [
        f"{each.public}: {operator.token(each, type='account', limits={**limits, **more, 'wildcards': True})}"
        for each, more in ((system, {}), (account, storage))
    ]
    config = (
        f"operator: {operator.token(operator, type='operator')}\nsystem_account: {system.public}\n"
        f"resolver: MEMORY\nresolver_preload: {{ {', '.join(accounts)} }}\n"
    )
    token = account.token(user, type="user", subs=-1, data=-1, payload=-1)
    with NatsServer(tmp_path, config=config) as server:
        _check_logins(server, creds(token, user.seed), creds(token, Key(USER).seed))


def _check_logins(server: NatsServer, good: str, bad: str) -> None:
    async def main() -> None:
        node = Node(server.url, "alpha", read_login=lambda: parse_login(good))
        async with nodes(node):
            assert await node.backbone.hold(1)
        for login in (None, parse_login(bad)):
            stranger = Node(server.url, "alpha", read_login=lambda login=login: login)
            await stranger.backbone.start()
            await async_wait_until(lambda stranger=stranger: stranger.told_up is False)
            assert "login refused" in stranger.statuses[-1][1]
            await stranger.backbone.close()

    asyncio.run(main())
