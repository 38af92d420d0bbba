"""Tests the proofs of the mesh key, over real SSH connections."""

import asyncio

import pytest
from msgspec.structs import replace

from agent.mesh.admission.keyring import OLD_KEYS_MAX
from discovery.errors import Refused
from discovery.links import key_proof
from tests.discovery.links.loopback_links import admit_client, dial_as_client, listening
from tests.waiting import async_wait_until

OLD, NEW = b"old key", b"new key"
FULL_RING = [bytes([number]) for number in range(OLD_KEYS_MAX + 2)]


@pytest.mark.parametrize(
    ("client_keys", "server_keys"),
    [([OLD], [OLD]), ([OLD], [NEW, OLD]), ([NEW, OLD], [OLD]), ([OLD, NEW], [NEW]), (FULL_RING, FULL_RING)],
)
def test_one_shared_mesh_key_opens_the_link(client_keys, server_keys):
    async def run():
        async with listening(mesh_keys=server_keys) as (_, addr):
            link = await dial_as_client(addr, mesh_keys=client_keys)
            assert link.login.has_proven_mesh_key
            await link.close()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ({"mesh_keys": [OLD]}, "wrong_mesh_key"),
        ({"mesh_keys": []}, "no_mesh_key"),
        ({"username": "member:"}, "no_mesh_key"),
        ({"username": "member:,"}, "wrong_mesh_key"),
        ({"username": "member:\u00e9"}, "wrong_mesh_key"),
    ],
)
def test_client_without_a_valid_mesh_key_is_refused(options, code):
    async def run():
        async with listening(mesh_keys=[NEW]) as (listener, addr):
            with pytest.raises(Refused) as refused:
                await dial_as_client(addr, **options)
            assert refused.value.code == "login"
            await async_wait_until(lambda: listener.counters[code] == 1)

    asyncio.run(run())


@pytest.mark.parametrize("server_keys", [[], [OLD]])
def test_server_without_a_valid_mesh_key_gets_no_link(server_keys):
    def admit_without_proof(*login):
        return replace(admit_client(*login), kind="knock")

    async def run():
        async with listening(authorise=admit_without_proof, mesh_keys=server_keys) as (listener, addr):
            with pytest.raises(Refused, match="mesh key") as refused:
                await dial_as_client(addr, mesh_keys=[NEW])
            assert refused.value.code == "host_key"
            assert listener.counters["links"] == 0

    asyncio.run(run())


def test_proof_from_an_earlier_connection_is_refused(monkeypatch):
    proofs = []

    def first_proof(*arguments):
        proofs.append(key_proof.make_proof(*arguments))
        return proofs[0]

    monkeypatch.setattr("discovery.links.dialer.make_proof", first_proof)

    async def run():
        async with listening(mesh_keys=[NEW]) as (_, addr):
            await (await dial_as_client(addr, mesh_keys=[NEW])).close()
            with pytest.raises(Refused, match="login"):
                await dial_as_client(addr, mesh_keys=[NEW])

    asyncio.run(run())


def test_server_cannot_reflect_the_clients_proof():
    proof = key_proof.make_proof([NEW], "client", b"session")
    assert key_proof.is_valid_proof(proof, [NEW], "client", b"session")
    assert not key_proof.is_valid_proof(proof, [NEW], "server", b"session")


def test_only_a_members_username_has_a_proof():
    assert key_proof.split_username("member:abc") == ("member", "abc")
    assert key_proof.split_username("op:abc") == ("op:abc", "")
