"""A fresh TCP connect as evidence: only a port that is closed for good counts as refused."""

import asyncio
import socket
import struct
import threading
import time
from unittest.mock import AsyncMock, Mock

import pytest

from discovery import gossip_pool
from discovery.gossip_pool import GossipPool, connect_outcome
from discovery.swim import Connect, Effect, PersistIncarnation, Send, SendOverLink, SshHello, Synced


def listening() -> tuple[socket.socket, tuple[str, int]]:
    sock = socket.socket()
    sock.bind(("127.0.0.1", 0))
    sock.listen(8)
    return sock, sock.getsockname()


def test_connect_to_closed_port_is_refused() -> None:
    sock, addr = listening()
    sock.close()
    assert asyncio.run(connect_outcome(addr)) == "refused"


def test_connect_to_listener_that_says_nothing_is_open() -> None:
    sock, addr = listening()
    with sock:
        assert asyncio.run(connect_outcome(addr)) == "open"


def test_connect_accepted_by_a_process_that_is_ending_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip_pool, "FIRST_BYTE_TIMEOUT_S", 5.0)
    sock, addr = listening()
    ending = threading.Thread(target=lambda: (time.sleep(0.05), sock.close()))
    ending.start()
    assert asyncio.run(connect_outcome(addr)) == "refused"
    ending.join()


def test_connect_that_a_live_listener_drops_is_not_refused() -> None:
    """A full listener closes what it can't serve; it lives all the same."""
    sock, addr = listening()
    dropped = []

    def drop() -> None:
        for _ in range(2):
            with sock.accept()[0] as one:
                one.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                dropped.append(one)

    with sock:
        dropping = threading.Thread(target=drop)
        dropping.start()
        assert asyncio.run(connect_outcome(addr)) != "refused"
        dropping.join(60)
    assert len(dropped) == 2


INSIDE, OUTSIDE = ("192.0.2.1", 7000), ("192.0.2.2", 7000)


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The parts around a pool. Its port may reach only INSIDE, and every connect is refused."""
    parts = Mock(connect=AsyncMock(return_value="refused"))
    parts.port.may_reach = lambda addr: addr == INSIDE
    parts.swim.deadline = lambda: time.monotonic() + 100
    monkeypatch.setattr(gossip_pool, "connect_outcome", parts.connect)
    return parts


def started(fake: Mock, *effects: Effect) -> GossipPool:
    """Returns a pool whose engine has yielded these effects, one with each drain."""
    batches = ([effect] for effect in effects)
    fake.swim.drain = lambda: next(batches, [])
    pool = GossipPool(
        fake.swim, fake.sealer, fake.opener, fake.port, on_effect=fake.on_effect, on_persist=fake.on_persist
    )
    pool.link_messages.subscribe(fake.on_link_message)
    pool.ssh_hellos.subscribe(fake.on_ssh_hello)
    pool.start()
    return pool


def test_pool_passes_each_effect_to_its_receiver_and_refusals_to_the_engine(fake: Mock) -> None:
    async def run() -> None:
        pool = started(fake, PersistIncarnation(7), Send(INSIDE, b"x"), SendOverLink(1, b"y", True), Synced())
        pool.on_refused(INSIDE, 5.0)

    asyncio.run(run())
    fake.on_persist.assert_called_once_with(7)
    fake.sealer.seal.assert_called_once_with(b"x", fake.opener.key_for.return_value)
    fake.on_link_message.assert_called_once_with(SendOverLink(1, b"y", True))
    fake.on_effect.assert_called_once_with(Synced())
    fake.swim.datagram_refused.assert_called_once_with(INSIDE, 5.0)


def test_pool_neither_connects_nor_greets_outside_its_addresses(fake: Mock) -> None:
    async def run() -> None:
        started(fake, Connect(1, 2, (INSIDE, OUTSIDE)), SshHello(INSIDE, b""), SshHello(OUTSIDE, b""))
        fake.swim.drain = Mock(side_effect=[[Synced()], []])
        await asyncio.sleep(1)

    asyncio.run(run())
    results = [call.args[:4] for call in fake.swim.connect_result.mock_calls]
    assert results == [(1, 2, INSIDE, "refused"), (1, 2, OUTSIDE, "error")]
    fake.on_ssh_hello.assert_called_once_with(SshHello(INSIDE, b""))
    assert fake.on_effect.called, "the effects of the results don't wait for a timer"


def test_pool_limits_only_the_connects_that_are_open(fake: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossip_pool, "MAX_CONNECT_CHECKS", 1)

    async def run() -> None:
        pool = started(fake, Connect(1, 1, (INSIDE,)), Connect(2, 1, (INSIDE,)))
        await asyncio.sleep(1)
        fake.swim.drain = Mock(side_effect=[[Connect(3, 1, (INSIDE,))], [], []])
        pool.flush()
        await asyncio.sleep(1)

    asyncio.run(run())
    assert [call.args[0] for call in fake.swim.connect_result.mock_calls] == [1, 3]


def test_closed_pool_gives_its_engine_no_more_input(fake: Mock) -> None:
    async def run() -> None:
        pool = started(fake, Connect(1, 1, (INSIDE,)))
        pool.close()
        fake.port.detach.assert_called_once_with(pool)
        pool.receive(b"", 1, INSIDE, 0.0)
        pool.on_refused(INSIDE, 0.0)
        pool.flush()
        await asyncio.sleep(200)

    asyncio.run(run())
    assert not fake.swim.mock_calls
