"""The backbone on a real NATS server: summaries and leases, and values of strangers."""

import asyncio
import os
import time
from collections.abc import Iterator

import pytest

from discovery.backbone.buckets import StoredValue
from discovery.backbone.nats_backbone import CLOCK, LEASE_TTL_S, LeaseValue, _age_s, _ValueSealer
from discovery.summary import SignedSummary
from tests.discovery.backbone.nats_nodes import FOREIGN_KEY, KEY, Node, key_of, nodes, raw, summary
from tests.nats_server import NatsServer
from tests.waiting import async_wait_until

pytestmark = pytest.mark.real_time


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives the server a minute for each answer, because a busy machine takes long."""
    for limit in ("CONNECT_S", "RESPONSE_TIMEOUT_S"):
        monkeypatch.setattr(f"discovery.backbone.jetstream.{limit}", 60.0)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NatsServer]:
    """One server for the tests that do it no harm; each uses meshes of its own."""
    with NatsServer(tmp_path_factory.mktemp("nats")) as server:
        yield server


# Summaries


@pytest.mark.parametrize("urgent", [False, True])
def test_summary_published_is_seen_by_the_other_mesh(shared: NatsServer, urgent: bool) -> None:
    async def run() -> None:
        alpha, beta = Node(shared.url, "alpha"), Node(shared.url, "beta", 2)
        async with nodes(alpha, beta):
            for sender, receiver in ((alpha, beta), (beta, alpha)):
                text = f"{sender.backbone.mesh} {urgent}"
                assert await sender.backbone.publish(summary(text), urgent)
                await async_wait_until(lambda: receiver.has_heard(text))  # noqa: B023
                assert [age_s for heard, age_s, _ in receiver.heard if heard == text] == [0.0]
                assert not sender.has_heard(text)

    asyncio.run(run())


def test_summary_found_on_connecting_has_its_age_by_the_servers_clock(
    shared: NatsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        early, late = Node(shared.url, "gamma"), Node(shared.url, "delta", 2)
        async with nodes(early):
            before = time.monotonic()
            assert await early.backbone.publish(summary("aged"))
            after = time.monotonic()
            await asyncio.sleep(0.5)
            wall = time.time
            monkeypatch.setattr(time, "time", lambda: wall() + 3600)
            connecting = time.monotonic()
            async with nodes(late):
                await async_wait_until(lambda: late.has_heard("aged"))
                _, age_s, at = next(item for item in late.heard if item[0] == "aged")
                assert connecting - after - 0.1 < age_s < at - before + 0.1

    asyncio.run(run())


@pytest.mark.parametrize(
    ("stored", "clock", "age_s"),
    [
        (StoredValue("m", b"v", 3, 90.0), StoredValue(CLOCK, b"", 5, 100.0), 10.0),
        (StoredValue("m", b"v", 3, 100.0), StoredValue(CLOCK, b"", 5, 100.0), 0.0),
        (StoredValue("m", b"v", 6, 90.0), StoredValue(CLOCK, b"", 5, 100.0), 0.0),
        (StoredValue("m", b"v", 3, 3700.0), StoredValue(CLOCK, b"", 5, 100.0), None),
        (StoredValue("m", b"v", 3, 90.0), None, None),
    ],
    ids=["older", "same moment", "stored after the clock", "from the future", "no clock"],
)
def test_stored_value_age_uses_clock_of_bucket(
    stored: StoredValue, clock: StoredValue | None, age_s: float | None
) -> None:
    assert _age_s(stored, clock) == age_s


def test_values_that_do_not_open_are_dropped_and_counted(shared: NatsServer) -> None:
    async def run() -> None:
        epsilon = key_of("epsilon")
        node, foreign = Node(shared.url, "epsilon"), Node(shared.url, "zeta", 2, key=FOREIGN_KEY)
        async with nodes(node, foreign), raw(shared) as stranger:
            before = node.backbone.counters["forged"]
            assert await foreign.backbone.publish(summary("foreign"), urgent=True)
            await stranger.publish(f"$KV.qd-summaries.{epsilon}", b"garbage")
            await stranger.publish(f"qd.summary.{epsilon}", b"\x01" + os.urandom(200))
            await stranger.publish("qd.summary.NOT-a-mesh", b"\x01" + os.urandom(200))
            elsewhere = _ValueSealer(KEY).seal(b"summary", key_of("eta"), b"for another mesh")
            await stranger.publish(f"qd.summary.{epsilon}", elsewhere)
            nonsense = _ValueSealer(KEY).seal(b"summary", epsilon, b"sealed nonsense")
            await stranger.publish(f"qd.summary.{epsilon}", nonsense)
            await async_wait_until(lambda: node.backbone.counters["malformed"] == 1)
            await async_wait_until(
                lambda: node.backbone.counters["forged"] == before + 6
            )  # a foreign one by both ways
            assert not node.heard or not node.has_heard("foreign")
            assert node.backbone.up

    asyncio.run(run())


def test_callback_that_raises_is_reported_and_ends_nothing(shared: NatsServer) -> None:
    def broken(signed: SignedSummary, age_s: float) -> None:
        raise ZeroDivisionError(signed.blob.decode())

    async def run() -> None:
        reported: list[str] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda loop, context: reported.append(str(context["exception"]))
        )
        sender, receiver = Node(shared.url, "theta"), Node(shared.url, "iota", 2, on_summary=broken)
        async with nodes(sender, receiver):
            for text in ("first", "second"):
                assert await sender.backbone.publish(summary(text))
                await async_wait_until(lambda: text in reported)  # noqa: B023

    asyncio.run(run())


# Leases


def test_lease_held_excludes_another_and_is_renewed_by_its_holder(shared: NatsServer) -> None:
    async def run() -> None:
        first, second = Node(shared.url, "lease-a", 2**64 - 1), Node(shared.url, "lease-a", 2)
        async with nodes(first, second):
            assert await first.backbone.hold(7)
            assert not await second.backbone.hold(7)
            assert not await second.backbone.hold(8)
            assert await first.backbone.hold(7)
            assert second.backbone.lease == LeaseValue(2**64 - 1, 7)

    asyncio.run(run())


def test_lease_not_renewed_is_free_after_its_ttl_and_not_before(shared: NatsServer) -> None:
    async def run() -> None:
        first, second = Node(shared.url, "lease-b", 1), Node(shared.url, "lease-b", 2)
        async with nodes(second):
            async with nodes(first):
                assert await first.backbone.hold(1)
                held_at = time.monotonic()
            await async_wait_until(lambda: second.backbone.hold(2), step_s=0.02)
            assert time.monotonic() - held_at > LEASE_TTL_S - 0.1

    asyncio.run(run())


def test_lease_of_a_holder_known_to_be_gone_is_taken_at_once_by_a_higher_epoch(shared: NatsServer) -> None:
    async def run() -> None:
        asked: list[tuple[int, int]] = []

        def gone(holder: int, epoch: int) -> bool:
            asked.append((holder, epoch))
            return True

        first, second = Node(shared.url, "lease-c", 1), Node(shared.url, "lease-c", 2, may_take=gone)
        async with nodes(first, second):
            assert await first.backbone.hold(5)
            assert not await second.backbone.hold(5) and asked == []
            assert await second.backbone.hold(6) and asked == [(1, 5)]
            assert not await first.backbone.hold(5)
            assert first.backbone.lease == LeaseValue(2, 6)

    asyncio.run(run())


@pytest.mark.parametrize("vacant", [True, False])
def test_lease_raced_for_is_won_by_exactly_one(shared: NatsServer, vacant: bool) -> None:
    async def run() -> None:
        racers = [Node(shared.url, "lease-d", me, may_take=lambda *_: True) for me in (1, 2, 3)]
        async with nodes(*racers):
            for epoch in range(100 + 100 * vacant, 120 + 100 * vacant):
                won = await asyncio.gather(*(node.backbone.hold(epoch) for node in racers))
                assert sum(won) == 1
                if vacant:
                    assert await racers[won.index(True)].backbone.release()

    asyncio.run(run())


def test_lease_released_is_free_at_once_and_only_by_its_holder(shared: NatsServer) -> None:
    async def run() -> None:
        first, second = Node(shared.url, "lease-e", 1), Node(shared.url, "lease-e", 2)
        async with nodes(first, second):
            assert await first.backbone.hold(1)
            assert not await second.backbone.release()
            assert await first.backbone.release()
            assert await second.backbone.hold(2)
            assert not await first.backbone.release()
            assert await second.backbone.hold(2)

    asyncio.run(run())


def test_lease_that_does_not_open_keeps_nobody_out(shared: NatsServer) -> None:
    async def run() -> None:
        node = Node(shared.url, "lease-f")
        async with nodes(node), raw(shared) as stranger:
            await stranger.jetstream().publish(f"$KV.qd-leases.{key_of('lease-f')}", b"garbage")
            assert await node.backbone.hold(1)
            assert node.backbone.counters["forged"] >= 1

    asyncio.run(run())


def test_meshes_of_one_name_and_two_keys_do_not_keep_each_other_from_publishing(shared: NatsServer) -> None:
    async def run() -> None:
        ours, theirs = Node(shared.url, "lease-h", 1), Node(shared.url, "lease-h", 2, mesh_pub=b"q" * 32)
        follower = Node(shared.url, "lease-i", 3)
        async with nodes(ours, theirs):
            assert await theirs.backbone.hold(4_000_000)
            assert await ours.backbone.hold(1)
            assert await ours.backbone.publish(summary("true"))
            assert await theirs.backbone.publish(summary("false"))
            async with nodes(follower):  # finds both, whoever was the last to publish
                await async_wait_until(lambda: follower.has_heard("true") and follower.has_heard("false"))

    asyncio.run(run())


def test_node_that_starts_again_holds_the_lease_it_had(shared: NatsServer) -> None:
    async def run() -> None:
        for epoch in (1, 2):
            node = Node(shared.url, "lease-g", 9)
            async with nodes(node):
                assert await node.backbone.hold(epoch)

    asyncio.run(run())
