"""Tests that a machine is trusted over SSH only if it is a member, whichever side dials."""

import asyncio
import contextlib
import random
import signal
import socket
import time

import pytest

from agent.mesh.network.ssh_join import dial_with_mesh_keys
from agent.protocol.api.access import ACCESS, AccessRequest, AccessResponse
from agent.protocol.api.gossip import KEYRING, KNOCK, KnockRequest
from agent.system.home import Home, read_identity, read_secret
from discovery import wire
from discovery.errors import QuarterdeckError
from discovery.identity import Identity, id_text, node_id, openssh_pub, verify
from discovery.lifecycle import State
from discovery.links import Listener, Login, SocketStream, splice
from discovery.member import Record, addr_text
from discovery.swim import Swim, SwimConfig
from discovery.udp_mux import bind_pair
from discovery.versions import LEVEL
from tests.fleet.harness import closed_port
from tests.waiting import DEFAULT_WAIT_S, async_wait_until
from tui.client.dial import nearby_agents
from tui.client.dial.any_host import HostsUnreachable, attach_any
from tui.keys.known_agents import KnownAgents
from tui.keys.known_hosts import KnownHost, KnownHosts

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
        # The listener demands no proof of the mesh key for this kind.
        return Login("knock", node_id(pub), pub, "", None, key_line)

    async def knock(self, link, request):
        sender = int.from_bytes(request["node"], "big")
        now = time.monotonic()
        self._swim.receive(request["body"], sender, link.addr, now)
        # An agent dials a loopback address only for a member on its own host.
        self._swim.update_self(now, host=self._swim.members[sender].record.host)
        return {"body": self._swim.respond_to_ssh_hello(request["body"], sender, link.addr, now)}

    async def hello(self, link, request):
        return {"mesh": "alpha", "name": "impostor", "id": id_text(self._swim.local.id), "level": LEVEL}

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
    methods = {name: getattr(impostor, name) for name in ("hello", "knock", "gossip", "push_pull", "keyring")}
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


def test_mesh_key_alone_introduces_no_node_over_ssh_and_reads_no_records(fleet):
    (agent,) = fleet.boot("a")
    mesh_keys = [read_secret(Home.open(fleet.home).mesh_key_file("alpha"), "key")]
    addr = fleet.entry(agent).host_port

    async def run():
        async with impostor_at(0, Identity.generate()) as impostor:
            link = await dial_with_mesh_keys(addr, "alpha", mesh_keys, DEFAULT_WAIT_S)
            assert await link.call(KNOCK, impostor.join_request(), DEFAULT_WAIT_S) == {"body": b""}
            assert await link.call(ACCESS, AccessRequest([]), DEFAULT_WAIT_S) == AccessResponse([], [])
            with pytest.raises(QuarterdeckError, match="may not call"):
                await link.call(KEYRING, {"note": None, "ring": None}, DEFAULT_WAIT_S)
            await link.close()

    asyncio.run(run())
    assert not agent.of("node.joined")


def known_host(mesh, key, addr):
    return KnownHost(mesh=mesh, name=f"{mesh}-1", id=id_text(key.id), pub=key.pub, addr=addr)


def test_known_host_cannot_respond_for_another_mesh(fleet):
    key = Identity.generate()

    async def run():
        async with impostor_at(0, key) as impostor:
            with pytest.raises(HostsUnreachable, match="verified as a host of mesh alpha"):
                await attach_any(Home.open(fleet.home), [known_host("beta", key, impostor.addr)], None)

    asyncio.run(run())


def test_announcement_of_a_mesh_that_this_machine_lacks_is_reported(fleet):
    announcement = nearby_agents.Announcement("other", "0" * 16, ("127.0.0.1", closed_port()))
    lines = []
    assert (
        asyncio.run(nearby_agents._try_announced(Home.open(fleet.home), announcement, None, lines.append))
        is None
    )
    assert f"`qd nodes --via {addr_text(announcement.addr)}`" in lines[0]


@pytest.mark.parametrize("has_known_host", [False, True])
@pytest.mark.parametrize("source", ["announced", "announced as another node", "pinned"])
def test_command_does_not_fall_back_to_a_server_without_the_mesh_key(
    fleet, monkeypatch, source, has_known_host
):
    home = Home.open(fleet.home)
    key = Identity.generate()
    offline = known_host("alpha", Identity.generate(), ("127.0.0.1", closed_port()))
    if has_known_host:
        KnownHosts(home).add(offline)
    announcements = []

    async def browse(wanted):
        for announcement in announcements:
            yield announcement

    monkeypatch.setattr(nearby_agents, "is_mdns_off", lambda home: False)
    monkeypatch.setattr(nearby_agents, "_browse_mdns", browse)

    async def run():
        async with impostor_at(0, key) as impostor:
            if source == "pinned":
                KnownAgents(home).add(impostor.addr, key.pub)
            else:
                node = id_text(key.id) if source == "announced" else offline.id
                announcements.append(nearby_agents.Announcement("alpha", node, impostor.addr))
            pins = KnownAgents(home).addresses()
            with pytest.raises(HostsUnreachable) if has_known_host else contextlib.nullcontext():
                assert await nearby_agents.attach_nearby(home, "alpha", None, print) is None
            assert KnownAgents(home).addresses() == pins

    asyncio.run(run())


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


def test_real_member_is_joined_over_tcp_alone(fleet):
    seed = fleet.agent("seed")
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
