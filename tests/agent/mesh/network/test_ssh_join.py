"""Tests the join over SSH through a node before 0.7.0, which makes no proof of the mesh key."""

import asyncio
import random
import time
from types import SimpleNamespace

import pytest

from agent.mesh.network.ssh_join import SshJoin
from agent.process.tasks import Tasks
from discovery import wire
from discovery.identity import verify
from discovery.lifecycle import State
from discovery.links import Login
from discovery.member import Record
from discovery.swim import SshHello, Swim, SwimConfig
from discovery.topic import Topic
from tests.discovery.links.loopback_links import CLIENT, SERVER, listening

ADDR = ("127.0.0.1", 1)
MESH_KEY = b"valid"


def make_swim(key, name, level):
    record = Record(
        pub=key.pub, mesh="alpha", name=name, kind="compute", incarnation=1, version=1, state=State.ALIVE,
        addrs=[ADDR], level=level,
    )  # fmt: skip
    config = SwimConfig.lan()
    return Swim(
        record=record, sign=key.sign, verify=verify, config=config, rng=random.Random(1), now=time.monotonic()
    )


def hello_of(swim):
    return wire.join([wire.encode(wire.Hello(0, swim.local.signed))])


@pytest.mark.parametrize(("shown_key", "rejoins"), [(MESH_KEY, True), (b"expired", False)])
def test_older_node_is_trusted_after_a_mutual_eviction_only_with_a_valid_key(shown_key, rejoins):
    new = make_swim(CLIENT, "new", level=7)
    old = make_swim(SERVER, "old", level=6)
    for own, other in ((new, old), (old, new)):
        own.receive(hello_of(other), other.local.id, ADDR, time.monotonic())
        own.expel(other.local.id, time.monotonic())
    # The older node has refuted its own eviction already.
    old.receive(wire.join([wire.encode(wire.DeadNotice(SERVER.id, 1))]), CLIENT.id, ADDR, time.monotonic())

    def authorise(key_line, username, peer):
        if username == "member" and CLIENT.id not in old.members:
            return None
        return Login(username, None, None, "", None, key_line)

    async def knock(link, request):
        return {"body": old.respond_to_ssh_hello(request["body"], CLIENT.id, ADDR, time.monotonic())}

    async def keyring(link, request):
        return {"note": None, "ring": shown_key}

    async def run():
        pool = SimpleNamespace(swim=new, ssh_hellos=Topic(), flush=lambda: None)
        keys = SimpleNamespace(
            secrets=lambda: [MESH_KEY],
            unpack=lambda key: SimpleNamespace(ring=SimpleNamespace(secrets=lambda: [key])),
        )
        SshJoin(SimpleNamespace(id=CLIENT.id, identity=CLIENT, mesh="alpha"), pool, keys, Tasks("links"))
        async with listening({"knock": knock, "keyring": keyring}, authorise=authorise) as (_, addr):
            for _ in range(2):
                pool.ssh_hellos.publish(SshHello(addr, hello_of(new)))
                await asyncio.sleep(10)

    asyncio.run(run())
    assert CLIENT.id in old.members
    assert (SERVER.id in new.members) == rejoins
