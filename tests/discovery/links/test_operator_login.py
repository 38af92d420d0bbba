"""Operators at the door: time to touch a key, in slots that can't crowd out others; and why a known key is refused."""

import asyncio
from typing import Any

import asyncssh
import pytest

from discovery.errors import Refused, Unreachable
from discovery.identity import Identity
from discovery.links import Limits, Link, Login, dial
from discovery.links.ssh_channel import to_asyncssh_key
from discovery.member import Addr
from tests.discovery.links.loopback_links import CLIENT, SERVER, dial_as_client, listening
from tests.raw_rpc import raw
from tests.waiting import async_wait_until

OPS1, OPS2 = Identity.from_seed(b"a" * 32), Identity.from_seed(b"b" * 32)
EXPIRED = Refused("key_expired", "the key of ops2 expired")


def admit(key_line: str, username: str, addr: Addr) -> Login | None:
    """Everybody who says to be an operator."""
    return Login("op", None, None, "", "operate", key_line) if username == "op" else None


def admit_ops1(key_line: str, username: str, addr: Addr) -> Login | None:
    """ops1, and ops2 no longer."""
    if key_line == OPS2.pub_openssh():
        raise EXPIRED
    return admit(key_line, username, addr) if key_line == OPS1.pub_openssh() else None


def touched(identity: Identity, touch: asyncio.Event | None = None, signature: bytes | None = None) -> Any:
    """A key that signs once `touch` is set; with `signature` always that."""
    pair: Any = asyncssh.load_keypairs([to_asyncssh_key(identity)])[0]
    by_itself = pair.sign

    async def sign_async(data: bytes) -> bytes:
        if touch is not None:
            await touch.wait()
        return signature or bytes(by_itself(data))

    pair.sign_async = sign_async
    return pair


async def as_operator(addr: Addr, pair: Any, **more: Any) -> Link:
    return await dial(addr, identity=[pair], username="op", expect_pub=SERVER.pub, **more)


def test_key_that_is_touched_late_gets_in_and_its_person_was_asked() -> None:
    asked: list[str] = []

    async def run() -> None:
        touch = asyncio.Event()
        limits = Limits(login_timeout_s=0.2)
        async with listening(authorise=admit, limits=limits) as (listener, addr):
            dialling = asyncio.create_task(
                as_operator(addr, touched(OPS1, touch), timeout_s=0.5, on_touch_needed=asked.append)
            )
            await async_wait_until(lambda: bool(asked))  # later than both time-outs
            touch.set()
            link = await dialling
            assert await link.call(raw("echo"), 1) == 1
            assert listener.waiting == 0 and not listener._touch_slots
            await link.close()

    asyncio.run(run())
    assert asked[0].startswith("SHA256:")


@pytest.mark.parametrize("second", [OPS1, OPS2])
def test_beyond_the_slots_a_key_has_the_time_of_everybody(second: Identity) -> None:
    """One slot a key, and so many in all."""

    async def run() -> None:
        never = asyncio.Event()
        limits = Limits(login_timeout_s=0.3, max_touch_waits=1 if second is OPS2 else 8)
        async with listening(authorise=admit, limits=limits) as (listener, addr):
            first = asyncio.create_task(as_operator(addr, touched(OPS1, never)))
            await async_wait_until(lambda: bool(listener._touch_slots))
            with pytest.raises(Unreachable):
                await as_operator(addr, touched(second, never))
            assert not first.done() and listener.counters["login_timeout"] == 1
            first.cancel()
            await async_wait_until(lambda: not listener._touch_slots)

    asyncio.run(run())


def test_who_waits_for_a_person_takes_no_place_of_others() -> None:
    async def run() -> None:
        never = asyncio.Event()
        limits = Limits(max_unauthenticated=1)
        async with listening(authorise=admit, limits=limits) as (listener, addr):
            waiting = [asyncio.create_task(as_operator(addr, touched(OPS1, never)))]
            await async_wait_until(lambda: len(listener._touch_slots) == 1)
            link = await as_operator(addr, touched(OPS2))
            assert not waiting[0].done()
            await link.close()
            waiting[0].cancel()

    asyncio.run(run())


def test_reason_is_told_to_whoever_has_the_key_and_to_nobody_else() -> None:
    async def code(addr: Addr, pair: Any) -> tuple[str, str]:
        with pytest.raises(Refused) as why:
            await as_operator(addr, pair)
        return why.value.code, why.value.sentence

    async def run() -> None:
        async with listening(authorise=admit_ops1) as (_, addr):
            assert await code(addr, touched(OPS2)) == (
                "key_expired",
                f"127.0.0.1:{addr[1]}: the key of ops2 expired (key_expired)",
            )
            forged = bytes(touched(OPS1).sign(b"something else"))
            for stranger in (touched(SERVER), touched(OPS2, signature=forged)):
                reported = await code(addr, stranger)
                assert reported[0] == "login" and "ops2" not in reported[1]
            link = await dial(addr, identity=[touched(OPS2), touched(OPS1)], username="op", expect_pub=None)
            await link.close()
            with pytest.raises(Refused):
                await dial_as_client(addr, identity=OPS1)

    asyncio.run(run())


def test_accepted_key_with_a_wrong_signature_is_a_refused_login() -> None:
    async def run() -> None:
        async with listening(authorise=admit) as (listener, addr):
            with pytest.raises(Refused):
                await as_operator(addr, touched(OPS1, signature=touched(OPS1).sign(b"something else")))
            await async_wait_until(lambda: listener.counters["login"] == 1)

    asyncio.run(run())


def test_key_that_is_never_touched_is_refused_as_not_signing() -> None:
    async def run() -> None:
        async with listening(authorise=admit, limits=Limits(touch_timeout_s=600)) as (_, addr):
            with pytest.raises(Refused, match="it was not touched") as why:
                await as_operator(addr, touched(OPS1, asyncio.Event()))
            assert why.value.code == "signing"

    asyncio.run(run())


def test_key_that_signs_by_itself_asks_no_person() -> None:
    async def run() -> None:
        asked: list[str] = []
        async with listening(authorise=admit) as (_, addr):
            await as_operator(addr, touched(OPS1), on_touch_needed=asked.append)
            await asyncio.sleep(5)
        assert not asked

    asyncio.run(run())


def test_member_key_gets_no_time_for_a_touch() -> None:
    async def run() -> None:
        async with listening() as (_, addr), asyncio.timeout(30):
            with pytest.raises(Unreachable):
                await dial_as_client(addr, identity=[touched(CLIENT, asyncio.Event())])

    asyncio.run(run())


def test_expired_key_that_is_touched_late_still_gets_the_reason() -> None:
    async def run() -> None:
        touch = asyncio.Event()
        asyncio.get_running_loop().call_later(30, touch.set)
        async with listening(authorise=admit_ops1) as (_, addr):
            with pytest.raises(Refused, match="key_expired"):
                await as_operator(addr, touched(OPS2, touch))

    asyncio.run(run())
