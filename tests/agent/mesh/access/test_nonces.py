"""Whoever floods the ops desk fills neither its record nor its memory, and takes nobody else's nonce."""

import asyncio

from agent.mesh.access.nonces import (
    NONCES_MAX,
    NONCES_PER_HOLDER,
    REFUSALS_PER_MINUTE,
    REFUSALS_PER_MINUTE_ALL,
    Nonces,
)
from discovery.identity import Identity
from tests.agent.mesh.access.op_fixtures import OBSERVER, STRANGER, Carrier, Desk
from tests.agent.mesh.access.op_fixtures import desk as desk


def test_refusals_of_an_unknown_key_are_recorded_ten_a_minute_and_the_rest_counted(desk: Desk) -> None:
    async def scenario() -> None:
        message = desk.op()
        for _ in range(25):
            assert (await desk.submit(message, STRANGER))["code"] == "unknown_key"
        assert len(desk.records("control.refused")) == len(desk.events) == REFUSALS_PER_MINUTE
        assert desk.control.counters["refused.unknown_key"] == 25
        assert desk.control.counters["refused.unrecorded"] == 25 - REFUSALS_PER_MINUTE
        for _ in range(25):
            await desk.submit(message, OBSERVER)
        assert len(desk.records("control.refused")) == REFUSALS_PER_MINUTE + 25
        desk.mono += 59
        await desk.submit(message, STRANGER)
        assert len(desk.records("control.refused")) == REFUSALS_PER_MINUTE + 25
        desk.mono += 1
        await desk.submit(message, STRANGER)
        assert len(desk.records("control.refused")) == REFUSALS_PER_MINUTE + 26

    asyncio.run(scenario())


def test_refusals_of_many_unknown_keys_are_bounded_together(desk: Desk) -> None:
    async def scenario() -> None:
        message = desk.op()
        for n in range(REFUSALS_PER_MINUTE_ALL + 30):
            key = Identity.from_seed(n.to_bytes(32, "big")).pub_openssh()
            await desk.submit(message, key)
        assert len(desk.records("control.refused")) == REFUSALS_PER_MINUTE_ALL
        assert desk.control.counters["refused.unrecorded"] == 30

    asyncio.run(scenario())


def test_nonces_are_bounded_and_a_flood_takes_only_its_own() -> None:
    now = [0.0]
    nonces = Nonces(lambda: now[0], lambda n: len(given_).to_bytes(n, "big"))
    given_: list[str] = []
    mine = nonces.issue("me")
    given_.append(mine)
    for _ in range(NONCES_PER_HOLDER * 3):
        given_.append(nonces.issue("flood"))
    assert len(nonces) == NONCES_PER_HOLDER + 1
    assert nonces.is_valid(mine)
    assert not nonces.is_valid(given_[1])
    assert nonces.is_valid(given_[-1])
    for n in range(NONCES_MAX + 10):
        given_.append(nonces.issue(f"holder {n}"))
        assert len(nonces) <= NONCES_MAX
    now[0] = 121.0
    given_.append(nonces.issue("later"))
    assert len(nonces) == 1


def test_nonce_survives_the_flood_of_another_login_and_is_spent_once(desk: Desk) -> None:
    nonce = desk.control.challenge(Carrier())["nonce"]
    for _ in range(NONCES_PER_HOLDER):
        desk.control.challenge(Carrier(fingerprint="SHA256:other"))
    assert desk.control.spend_nonce(nonce)
    assert not desk.control.spend_nonce(nonce)
