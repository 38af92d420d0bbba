"""The text of an invitation token."""

from typing import Any

import msgspec
import pytest

from agent.mesh.admission.genesis_file import KEY_HASH_BYTES
from agent.mesh.admission.invitation_token import FIRST_KEYS_MAX, Token, decode_token, encode_token, pack_host
from agent.protocol.api.admission import ADDRS_MAX
from discovery.errors import LocalError
from discovery.identity import Identity

HOST = Identity.from_seed(bytes(32))
NOW_MS = 1_800_000_000_000
ADDRS = [("192.0.2.1", 7420), ("2001:db8::1", 7420), ("node.example", 9)]


def token(**change: Any) -> Token:
    hosts = [(pack_host(host), port) for host, port in ADDRS]
    return msgspec.structs.replace(
        Token("alpha", HOST.pub, bytes(range(16)), NOW_MS // 1000, hosts), **change
    )


def test_token_is_one_word_that_says_it_all() -> None:
    word = encode_token(token())
    assert word.isascii() and word.replace("_", "").isalnum() and len(word) < 300
    assert decode_token(word) == token()
    assert decode_token(word).addrs == ADDRS


def test_token_with_the_most_addresses_and_first_keys_is_within_the_limit() -> None:
    hosts = [(pack_host(f"{'h' * 55}{number}.example"), 65535) for number in range(ADDRS_MAX)]
    full = token(
        mesh="m" * 32, hosts=hosts, first_keys=(bytes(KEY_HASH_BYTES),) * FIRST_KEYS_MAX, record_id=bytes(16)
    )
    assert decode_token(encode_token(full)) == full


def test_token_survives_capitals_and_line_breaks() -> None:
    word = encode_token(token())
    assert decode_token(f"  {word[:40].upper()}\n  {word[40:]}\n") == token()


def test_token_with_any_letter_mistyped_is_told_so() -> None:
    word = encode_token(token())
    for at in range(len("qd1_"), len(word)):
        other = word[:at] + ("a" if word[at] != "a" else "b") + word[at + 1 :]
        with pytest.raises(LocalError, match=r"mistyped|version"):
            decode_token(other)


@pytest.mark.parametrize("word", ["", "qd1_", "qd1_!", "qd1_aaaa", "hello", "qd1_" + "a" * 5000, "qd2_aaaa"])
def test_text_that_is_no_token_is_told_so(word: str) -> None:
    with pytest.raises(LocalError, match="copy the whole token"):
        decode_token(word)


def test_token_cut_short_is_told_so() -> None:
    word = encode_token(token())
    for size in range(len(word)):
        with pytest.raises(LocalError):
            decode_token(word[:size])


def test_token_of_a_name_that_is_no_mesh_is_refused() -> None:
    with pytest.raises(LocalError, match="version"):
        decode_token(encode_token(token(mesh="../../etc")))


def test_key_of_a_token_hangs_on_secret_mesh_and_host() -> None:
    keys = {
        token().key().pub,
        token(secret=bytes(16)).key().pub,
        token(mesh="beta").key().pub,
        token(host_pub=bytes(32)).key().pub,
    }
    assert len(keys) == 4
    assert token().key().pub == token(expires_s=1).key().pub
