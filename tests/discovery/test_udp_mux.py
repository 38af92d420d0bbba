"""One UDP port and the pools on it, with real sockets on the loopback."""

import asyncio
import contextlib
import hashlib
import socket
import time
from itertools import count

import pytest

from discovery.errors import LocalError
from discovery.member import Addr
from discovery.seal import Keyring, Opener, Sealer
from discovery.udp_mux import UdpMux, bind_pair
from tests.discovery.loopback_pools import Place, join, mesh_pool, send_raw
from tests.waiting import async_wait_until


class Listed:
    """A pool that only notes what the port gives it."""

    def __init__(self, *keys: bytes, pool: str = "p") -> None:
        self.opener = Opener(Keyring(keys), pool)
        self.taken: list[bytes] = []
        self.came_from: list[Addr] = []
        self.met: list[Addr] = []
        self.flushes = 0

    def receive(self, body: bytes, sender: int, addr: Addr, now: float) -> None:
        self.taken.append(body)
        self.came_from.append(addr)

    def on_refused(self, addr: Addr, now: float) -> None:
        self.met.append(addr)

    def flush(self) -> None:
        self.flushes += 1


def sealer(key: bytes, pool: str = "p", sender: int = 7) -> Sealer:
    return Sealer(Keyring([key]), pool, sender, 1, bytes(8))


def keys_of_one_id() -> tuple[bytes, bytes]:
    """Two keys whose key id is the same byte."""
    first = bytes(32)
    wanted = hashlib.sha256(first).digest()[0]
    for n in count(1):
        key = n.to_bytes(32, "big")
        if hashlib.sha256(key).digest()[0] == wanted:
            return first, key
    raise AssertionError


def test_port_two_pools_packets_go_to_their_own() -> None:
    async def scenario() -> None:
        place = Place()
        one, two = Listed(b"1" * 32), Listed(b"2" * 32, pool="q")
        place.port.attach(one)
        place.port.attach(two)
        place.port.attach(two)
        for _ in range(3):
            send_raw(sealer(b"1" * 32).seal(b"to one"), place.addr)
        send_raw(sealer(b"2" * 32, "q").seal(b"to two"), place.addr)
        await async_wait_until(
            lambda: bool(one.taken and two.taken and place.port.counters.total() == 2), step_s=0.001
        )
        assert one.taken == [b"to one"] and two.taken == [b"to two"]
        assert place.port.counters == {"replayed": 2}
        place.close()

    asyncio.run(scenario())


def test_port_keys_of_one_id_each_opens_its_own() -> None:
    first, second = keys_of_one_id()

    async def scenario() -> None:
        place = Place()
        one, two = Listed(first), Listed(second)
        place.port.attach(one)
        place.port.attach(two)
        theirs = sealer(second)
        packet = theirs.seal(b"to two")
        send_raw(packet, place.addr)
        send_raw(sealer(first).seal(b"to one"), place.addr)
        await async_wait_until(lambda: bool(one.taken and two.taken), step_s=0.001)
        assert not place.port.counters
        send_raw(packet, place.addr)
        send_raw(packet[:-1] + bytes([packet[-1] ^ 1]), place.addr)
        forged = sealer(second, sender=8).seal(b"of nobody")
        send_raw(forged[:-4] + bytes(4), place.addr)
        await async_wait_until(lambda: place.port.counters.total() == 3, step_s=0.001)
        assert place.port.counters == {"replayed": 2, "forged": 1}
        assert one.taken == [b"to one"] and two.taken == [b"to two"]
        place.close()

    asyncio.run(scenario())


def test_port_two_mesh_pools_with_keys_of_one_id_live_apart() -> None:
    first, second = keys_of_one_id()

    async def scenario() -> None:
        here, there = Place(), Place()
        pools = [
            mesh_pool(place, name, key)
            for place in (here, there)
            for name, key in (("a", first), ("b", second))
        ]
        join(pools[2], here.addr)
        join(pools[3], here.addr)
        await async_wait_until(
            lambda: all(pool.swim.synced and pool.swim.members for pool in pools), step_s=0.001
        )
        for mine, other in ((0, 2), (1, 3), (2, 0), (3, 1)):
            assert set(pools[mine].swim.members) == {pools[other].swim.local.id}
        for place in (here, there):
            assert not place.port.counters
        assert not any(pool.swim.counters["wrong_mesh"] for pool in pools)
        for pool in pools:
            pool.close()
        here.close()
        there.close()

    asyncio.run(scenario())


def test_port_garbage_is_counted_and_told_once() -> None:
    async def scenario() -> None:
        place = Place()
        pools = [Listed(key * 32, pool=key.decode()) for key in (b"1", b"2", b"3")]
        for pool in pools:
            place.port.attach(pool)
        for packet in (
            b"",
            b"\x01\x02\x03",
            sealer(b"4" * 32).seal(b"of a stranger"),
            b"\x09 of the future, as long as a packet must be at least to count",
        ):
            send_raw(packet, place.addr)
        await async_wait_until(lambda: place.port.counters.total() >= 4, step_s=0.001)
        assert place.port.counters == {"short": 2, "unknown_key": 1, "wire_version": 1}
        assert [(theirs, ours) for _, theirs, ours in place.incompatible] == [(9, 1)]
        assert not any(pool.taken for pool in pools)
        place.close()

    asyncio.run(scenario())


def test_port_detached_pool_hears_nothing_and_others_go_on() -> None:
    async def scenario() -> None:
        place = Place()
        stays, goes = Listed(b"1" * 32), Listed(b"2" * 32)
        place.port.attach(stays)
        place.port.attach(goes)
        place.port.detach(goes)
        place.port.detach(goes)
        theirs = sealer(b"2" * 32)
        send_raw(theirs.seal(b"too late"), place.addr)
        send_raw(sealer(b"1" * 32).seal(b"still"), place.addr)
        await async_wait_until(lambda: bool(stays.taken), step_s=0.001)
        assert not goes.taken and place.port.counters == {"unknown_key": 1}
        place.port.attach(goes)
        send_raw(theirs.seal(b"again"), place.addr)
        await async_wait_until(lambda: goes.taken == [b"again"], step_s=0.001)
        place.port.detach(stays)
        place.port.detach(goes)
        send_raw(theirs.seal(b"waits in the socket"), place.addr)
        place.port.attach(goes)
        await async_wait_until(lambda: len(goes.taken) == 2, step_s=0.001)
        place.close()
        with pytest.raises(LocalError):
            place.port.attach(goes)

    asyncio.run(scenario())


def test_port_detaching_in_mid_batch_drops_the_rest() -> None:
    async def scenario() -> None:
        place = Place()

        class Leaves(Listed):
            def receive(self, body: bytes, sender: int, addr: Addr, now: float) -> None:
                super().receive(body, sender, addr, now)
                place.port.detach(self)

        pool = Leaves(b"1" * 32)
        place.port.attach(pool)
        theirs = sealer(b"1" * 32)
        for _ in range(3):
            send_raw(theirs.seal(b"x"), place.addr)
        await async_wait_until(lambda: pool.flushes == 1, step_s=0.001)
        assert len(pool.taken) == 1
        place.close()

    asyncio.run(scenario())


def test_port_key_rotated_while_running_is_asked_at_dispatch() -> None:
    async def scenario() -> None:
        place = Place()
        one, two = Listed(b"1" * 32), Listed(b"2" * 32)
        place.port.attach(one)
        place.port.attach(two)
        new = sealer(b"3" * 32)
        send_raw(new.seal(b"early"), place.addr)
        await async_wait_until(lambda: place.port.counters["unknown_key"] == 1, step_s=0.001)
        two.opener.rotate(Keyring([b"2" * 32, b"3" * 32]))
        send_raw(new.seal(b"in time"), place.addr)
        await async_wait_until(lambda: two.taken == [b"in time"], step_s=0.001)
        assert not one.taken
        place.close()

    asyncio.run(scenario())


def test_pool_rotated_on_both_sides_goes_on_without_a_break() -> None:
    async def scenario() -> None:
        here, there = Place(), Place()
        a, b = mesh_pool(here, "alpha", b"1" * 32), mesh_pool(there, "alpha", b"1" * 32)
        join(b, here.addr)
        await async_wait_until(lambda: bool(a.swim.members and b.swim.members), step_s=0.001)
        old, new = b"1" * 32, b"2" * 32
        for keys in ([old, new], [new, old]):
            for pool in (a, b):
                pool.rotate(Keyring(keys))
                seen = b.swim.local.record.version
                b.swim.update_self(time.monotonic(), reason=f"{len(keys)} keys")
                b.flush()
                await async_wait_until(
                    lambda: a.swim.members[b.swim.local.id].record.version > seen,  # noqa: B023
                    step_s=0.001,
                )
        assert not here.port.counters and not there.port.counters
        b.rotate(Keyring([old]))
        a.rotate(Keyring([new]))
        b.swim.update_self(time.monotonic(), reason="of yesterday")
        b.flush()
        await async_wait_until(lambda: here.port.counters["unknown_key"] > 0, step_s=0.001)
        for room in (a, b, here, there):
            room.close()

    asyncio.run(scenario())


def test_port_refused_datagram_every_pool_is_told_of_it() -> None:
    async def scenario() -> None:
        place, gone = Place(), Place()
        nobody = gone.addr
        gone.close()
        one, two = Listed(b"1" * 32), Listed(b"2" * 32)
        place.port.attach(one)
        place.port.attach(two)
        place.port.send(b"is anybody there", nobody)
        await async_wait_until(lambda: bool(one.met and two.met), step_s=0.001)
        assert one.met == two.met == [nobody]
        assert one.flushes and two.flushes
        place.close()

    asyncio.run(scenario())


def test_port_sending_after_a_refusal_still_sends() -> None:
    async def scenario() -> None:
        place, gone, there = Place(), Place(), Place()
        nobody = gone.addr
        gone.close()
        pool, other = Listed(b"1" * 32), Listed(b"1" * 32)
        place.port.attach(pool)
        there.port.attach(other)
        packets = sealer(b"1" * 32)
        for _ in range(5):
            place.port.send(b"?", nobody)
            place.port.send(packets.seal(b"hello"), there.addr)
        await async_wait_until(lambda: len(other.taken) == 5 and bool(pool.met), step_s=0.001)
        place.close()
        place.port.send(b"?", there.addr)
        there.close()

    asyncio.run(scenario())


def closed_port(host: str) -> Addr:
    """An address of this host at which nobody hears datagrams."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind((host, 0))
        return host, sock.getsockname()[1]


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_port_of_both_families_shows_each_address_as_it_is_written(host: str) -> None:
    """What comes from there, what goes there, and what is refused there."""
    try:
        closed_port(host)
    except OSError:
        pytest.skip(f"this machine has no {host}")

    async def scenario() -> None:
        udp, tcp = bind_pair("::", 0)
        here, listed = UdpMux(udp, on_incompatible=lambda *_: None), Listed(b"1" * 32)
        here.attach(listed)
        mine = tcp.getsockname()[1]
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as other:
            other.bind((host, 0))
            other.settimeout(5)
            where = (host, other.getsockname()[1])
            here.send(b"there", where)
            assert other.recv(16) == b"there"
            other.sendto(sealer(b"1" * 32).seal(b"here"), (host, mine))
            await async_wait_until(lambda: listed.taken == [b"here"], step_s=0.001)
            assert listed.came_from == [where]
        nobody = closed_port(host)
        here.send(b"anybody?", nobody)
        await async_wait_until(lambda: listed.met == [nobody], step_s=0.001)
        here.close()
        tcp.close()

    asyncio.run(scenario())


def test_host_without_ipv6_is_bound_to_ipv4_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    real = socket.socket

    def only_ipv4(family: int = -1, *more: int, **named: object) -> socket.socket:
        if family == socket.AF_INET6:
            raise OSError(97, "Address family not supported by protocol")
        return real(family, *more)

    monkeypatch.setattr(socket, "socket", only_ipv4)
    for sock in bind_pair("::", 0):
        assert sock.family == socket.AF_INET
        sock.close()


def test_port_kept_on_some_addresses_uses_the_socket_for_each_host_or_none() -> None:
    async def run() -> None:
        (first, first_tcp), (second, second_tcp) = bind_pair("127.0.0.1", 0), bind_pair("127.0.0.2", 0)
        sources: dict[str, str] = {}
        port = UdpMux(first, on_incompatible=lambda *_: None, source_for=sources.get)
        pool, sealer = Listed(b"k" * 32), Sealer(Keyring([b"k" * 32]), "p", 1, 1, bytes(8))
        with first_tcp, second_tcp, contextlib.closing(port):
            port.attach(pool)
            port.add_socket(second)
            target = second.getsockname()
            assert not port.may_reach(target)
            port.send(sealer.seal(b"forbidden"), target)
            sources["127.0.0.2"] = "127.0.0.2"
            assert port.may_reach(target)
            port.send(sealer.seal(b"allowed"), target)
            await async_wait_until(lambda: bool(pool.taken))
            assert (pool.taken, pool.came_from) == ([b"allowed"], [target])
            port.remove_socket("127.0.0.2")
            assert second.fileno() < 0

    asyncio.run(run())


def test_port_does_not_count_packets_of_a_known_pool_that_it_has_not_joined() -> None:
    async def run() -> None:
        with contextlib.closing(Place()) as place:
            pool = Listed(b"k" * 32)
            place.port.attach(pool)
            place.port.is_expected = lambda packet: True
            for key, name in ((b"o" * 32, "p"), (b"k" * 32, "other"), (b"k" * 32, "p")):
                packet = Sealer(Keyring([key]), name, 1, 1, bytes(8)).seal(b"x")
                send_raw(packet, place.addr)
            await async_wait_until(lambda: bool(pool.taken))
            assert not place.port.counters
            send_raw(packet, place.addr)  # a replay still counts
            await async_wait_until(lambda: bool(place.port.counters))

    asyncio.run(run())


def test_bind_of_a_port_in_use_says_so() -> None:
    udp, tcp = bind_pair("127.0.0.1", 0)
    with udp, tcp, pytest.raises(LocalError, match="already in use"):
        bind_pair(*udp.getsockname())
