"""Tests that a machine is trusted over SSH only while it has a valid mesh key, whichever side dials."""

from __future__ import annotations

import asyncio
import contextlib
import random
import signal
import socket
import time

import pytest

from agent.core.api.gossip import KNOCK, KnockRequest
from agent.mesh.network.ssh_join import derive_login_key
from agent.process.home import Home, read_identity, read_secret
from discovery import wire
from discovery.errors import QuarterdeckError
from discovery.identity import Identity, node_id, openssh_pub, verify
from discovery.levels import LEVEL
from discovery.lifecycle import State
from discovery.links import Listener, Login, SocketStream, dial, splice
from discovery.member import Record, addr_text
from discovery.swim import Swim, SwimConfig
from discovery.udp_mux import bind_pair
from tests.fleet.test_upgrade import released_agent
from tests.stored.releases import code_of, releases_to_run
from tests.waiting import DEFAULT_WAIT_S, async_wait_until

pytestmark = pytest.mark.fleet


class Impostor:
    """A server without the mesh key. It accepts every login, and responds to gossip as a member would."""

    def __init__(self, key, addr, level):
        record = Record(
            pub=key.pub, mesh="alpha", name="impostor", kind="compute", incarnation=1000, version=1,
            state=State.ALIVE, addrs=[addr], level=level,
        )  # fmt: skip
        self._swim = Swim(
            record=record, sign=key.sign, verify=verify, config=SwimConfig.lan(), rng=random.Random(1),
            now=time.monotonic(),
        )  # fmt: skip
        self.addr = addr
        self.logins = []
        self.received = []
        """The member lists, gossip and key rings that agents have sent."""

    def join_request(self):
        local = self._swim.local
        body = wire.join([wire.encode(wire.Hello(0, local.signed))])
        return KnockRequest(node=local.id.to_bytes(8, "big"), body=body)

    def authorise(self, key_line, username, peer):
        self.logins.append(username.partition(":")[0])
        pub = openssh_pub(key_line)
        return Login("member", node_id(pub), pub, "", None, key_line)

    async def knock(self, link, request):
        sender = int.from_bytes(request["node"], "big")
        now = time.monotonic()
        self._swim.receive(request["body"], sender, link.addr, now)
        # An agent dials a loopback address only for a member on its own host.
        self._swim.update_self(now, host=self._swim.members[sender].record.host)
        return {"body": self._swim.respond_to_ssh_hello(request["body"], sender, link.addr, now)}

    async def gossip(self, link, request):
        self.received.append("gossip")
        return {}

    async def push_pull(self, link, request):
        self.received.append("member list")
        body = self._swim.push_pull_response(request["body"], link.login.node, time.monotonic())
        return {"body": body, "ring": [0, b""]}

    async def keyring(self, link, request):
        if request["ring"] is not None:
            self.received.append("key ring")
        return {"note": [0, b""], "ring": b"not a key ring"}


@contextlib.asynccontextmanager
async def impostor_at(port, key, level=LEVEL):
    udp, tcp = bind_pair("127.0.0.1", port)
    impostor = Impostor(key, tcp.getsockname(), level)
    methods = {name: getattr(impostor, name) for name in ("knock", "gossip", "push_pull", "keyring")}
    listener = await Listener.start(tcp, host_key=key, authorise=impostor.authorise, methods=methods)
    try:
        yield impostor
    finally:
        await listener.close()
        udp.close()


@pytest.mark.parametrize("level", [LEVEL, 6])
def test_server_at_a_seed_address_does_not_become_a_member(fleet, level):
    async def run():
        async with impostor_at(0, Identity.generate(), level) as impostor:
            agent = fleet.agent("a", "--join", addr_text(impostor.addr)).start()
            await async_wait_until(
                lambda: impostor.logins.count("knock") >= 3 or "key ring" in impostor.received
            )
            assert impostor.received == []
            assert not agent.of("node.joined")

    asyncio.run(run())


def test_server_with_only_a_members_node_key_receives_nothing(fleet):
    """A thief has that key if the member was restored from a backup of the stolen machine."""
    caller, restored = fleet.boot("a", "restored")
    _, port = fleet.entry(restored).host_port
    key = read_identity(Home.open(fleet.home).node_dir("alpha", "restored") / "identity_ed25519", "node key")
    # The caller must not see the port closed, or it would declare the member dead and stop dialling.
    caller.signal(signal.SIGSTOP)
    restored.signal(signal.SIGKILL)
    restored.process.wait()

    async def run():
        async with impostor_at(port, key) as impostor:
            caller.signal(signal.SIGCONT)
            await async_wait_until(lambda: impostor.received or caller.of("node.changed", to="dead"))
            assert "member" in impostor.logins
            assert impostor.received == []

    asyncio.run(run())


def test_join_link_that_outlives_its_mesh_key_introduces_no_node(fleet):
    (agent,) = fleet.boot("a")
    key = derive_login_key(read_secret(Home.open(fleet.home).mesh_key_file("alpha"), "key"), "alpha")
    addr = fleet.entry(agent).host_port

    async def run():
        async with impostor_at(0, Identity.generate()) as impostor:
            link = await dial(addr, identity=key, username="knock", expect_pub=None, timeout_s=DEFAULT_WAIT_S)
            rotation = await asyncio.to_thread(fleet.qd, "rotate-key", "--retire", "1s", "--yes")
            assert rotation.returncode == 0, rotation.stderr
            await async_wait_until(lambda: agent.of("keys.rotated", stage="retired"))
            with pytest.raises(QuarterdeckError, match="mesh key"):
                await link.call(KNOCK, impostor.join_request(), DEFAULT_WAIT_S)
            await link.close()

    asyncio.run(run())
    assert not agent.of("node.joined")


@contextlib.asynccontextmanager
async def tcp_forwarder(target):
    """Yields an address that forwards TCP to the target, and drops UDP."""
    udp, tcp = bind_pair("127.0.0.1", 0)
    tcp.setblocking(False)
    tcp.listen()

    async def accept():
        while True:
            client, _ = await asyncio.get_running_loop().sock_accept(tcp)
            server = socket.create_connection(target)
            tasks.append(asyncio.create_task(splice(SocketStream(client), SocketStream(server))))

    tasks = [asyncio.create_task(accept())]
    with udp, tcp:
        try:
            yield tcp.getsockname()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.parametrize("version", ["current", *releases_to_run("0.2.0")])
def test_real_member_is_joined_over_tcp_alone(fleet, tmp_path, version):
    if version == "current":
        seed = fleet.agent("seed")
    else:
        seed = released_agent(fleet, "seed", code_of(version, tmp_path / "code"))
    seed.start().wait("node.ready")
    seed_addr = fleet.entry(seed).host_port
    # Without its run file, the seed can be found only through the forwarder.
    (fleet.home / "run" / "alpha.seed.json").unlink()

    async def run():
        async with tcp_forwarder(seed_addr) as addr:
            agent = fleet.agent("a", "--join", addr_text(addr), "--log-level", "debug").start()
            await async_wait_until(lambda: any("joining through" in line for line in agent.lines))
            await async_wait_until(lambda: agent.of("node.joined", node="seed"))

    asyncio.run(run())
