"""Tests the proof of the mesh key in a member's username."""

from types import SimpleNamespace

import pytest

from agent.mesh.admission.keyring import OLD_KEYS_MAX
from agent.mesh.network.member_login import MemberLogin, is_member_username

CLIENT, SERVER, OTHER = (letter * 32 for letter in (b"c", b"s", b"o"))
OLD, NEW = b"old key", b"new key"


def member(pub, level=7):
    return SimpleNamespace(
        record=SimpleNamespace(pub=pub, name="n", level=level, back_within_s=None, fresh=None)
    )


@pytest.mark.parametrize(
    ("client_keys", "server_keys", "is_accepted"),
    [
        ([OLD], [OLD], True),
        ([OLD], [NEW, OLD], True),
        ([NEW, OLD], [OLD], True),
        ([OLD, NEW], [NEW], True),
        ([OLD], [NEW], False),
        ([NEW], [OLD], False),
    ],
)
def test_login_needs_one_shared_mesh_key(client_keys, server_keys, is_accepted):
    username = MemberLogin(CLIENT, lambda: client_keys).username_for(member(SERVER))
    assert is_member_username(username)
    assert MemberLogin(SERVER, lambda: server_keys).accepts(username, member(CLIENT)) == is_accepted


@pytest.mark.parametrize(("client", "server"), [(OTHER, SERVER), (CLIENT, OTHER), (SERVER, CLIENT)])
def test_proof_is_useless_between_other_nodes(client, server):
    username = MemberLogin(CLIENT, lambda: [NEW]).username_for(member(SERVER))
    assert not MemberLogin(server, lambda: [NEW]).accepts(username, member(client))


@pytest.mark.parametrize("username", ["member", "member:", "member:,", "member:\u00e9"])
def test_username_without_a_proof_is_accepted_only_from_an_older_member(username):
    server = MemberLogin(SERVER, lambda: [NEW])
    assert not server.accepts(username, member(CLIENT))
    assert server.accepts(username, member(CLIENT, level=6))


def test_older_member_gets_the_plain_username():
    assert MemberLogin(CLIENT, lambda: [NEW]).username_for(member(SERVER, level=6)) == "member"


def test_username_of_a_full_key_ring_fits_into_an_ssh_login():
    keys = [bytes([number]) for number in range(OLD_KEYS_MAX + 2)]
    assert len(MemberLogin(CLIENT, lambda: keys).username_for(member(SERVER))) < 1024
