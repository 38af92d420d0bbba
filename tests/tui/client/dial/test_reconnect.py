"""Tests that a followed stream continues over another agent, and ends with the reason if there is none."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

import pytest

from discovery.errors import Refused, Unreachable
from tui.client.dial import reconnect
from tui.client.dial.reconnect import reconnecting, retry_while_updating


@pytest.fixture(autouse=True)
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconnect, "RECONNECT_TIMEOUT_S", 0.3)
    monkeypatch.setattr(reconnect, "RETRY_INTERVAL_S", 0.01)


def test_stream_goes_on_with_the_next_agent_and_ends_when_none_comes() -> None:
    agents = iter([["a", "b"], Unreachable("it restarts"), [], ["c"]])

    @contextlib.asynccontextmanager
    async def connect() -> AsyncIterator[list[str]]:
        match next(agents, Unreachable("no agent answers")):
            case Unreachable() as error:
                raise error
            case items:
                yield items

    async def items(client: list[str]) -> AsyncIterator[str]:
        for item in client:
            yield item

    async def main() -> None:
        got = []
        with pytest.raises(Unreachable, match="no agent answers"):
            async for item in reconnecting(connect, items):
                got.append(item)
        assert got == ["a", "b", "c"]

    asyncio.run(main())


def test_refusal_at_first_connection_is_raised_at_once() -> None:
    @contextlib.asynccontextmanager
    async def connect() -> AsyncIterator[None]:
        raise Refused("unknown", "x: no such node")
        yield

    async def items(client: None) -> AsyncIterator[str]:
        yield ""

    async def main() -> None:
        with pytest.raises(Refused, match="no such node"):
            async for _ in reconnecting(connect, items):
                pass

    asyncio.run(main())


def test_agent_that_does_not_listen_yet_is_waited_for_and_a_silent_one_is_not() -> None:
    tries = 0

    async def attach() -> str:
        nonlocal tries
        tries += 1
        if tries < 4:
            raise Unreachable("refused")
        return "client"

    async def main() -> None:
        nonlocal tries
        with socket.socket() as bound:
            bound.bind(("127.0.0.1", 0))
            addr = ("127.0.0.1", bound.getsockname()[1])
            assert await retry_while_updating(attach, lambda: [addr]) == "client"
            tries = 0
            bound.listen()
            with pytest.raises(Unreachable):
                await retry_while_updating(attach, lambda: [addr])
            assert tries == 1
            tries = 0
            assert await retry_while_updating(attach, list, lambda: True) == "client"

    asyncio.run(main())


@pytest.mark.parametrize(("code", "connections"), [("revoked", 1), ("key_expired", 1), ("role", 2)])
def test_operator_whose_access_was_revoked_is_not_reconnected(code: str, connections: int) -> None:
    """A changed role is different: after a new login the stream continues with it."""
    met = 0

    @contextlib.asynccontextmanager
    async def connect() -> AsyncIterator[None]:
        nonlocal met
        met += 1
        yield

    async def items(client: None) -> AsyncIterator[str]:
        yield "an event"
        raise Refused(code if met == 1 else "revoked", "taken")

    async def main() -> None:
        with pytest.raises(Refused, match="taken"):
            async for _ in reconnecting(connect, items):
                pass
        assert met == connections

    asyncio.run(main())


@pytest.mark.parametrize(("then", "got"), [("role", ["a"]), ("b", ["a", "b"])])
def test_stream_ends_at_once_if_a_new_role_is_too_low(then: str, got: list[str]) -> None:
    streams = iter([["a", "role"], [then, "revoked"], ["never"]])

    async def items(client: None) -> AsyncIterator[str]:
        for item in next(streams):
            if item in ("role", "revoked"):
                raise Refused(item, item)
            yield item

    async def main() -> None:
        seen = []
        with pytest.raises(Refused, match="role" if then == "role" else "revoked"):
            async for item in reconnecting(contextlib.nullcontext, items):
                seen.append(item)
        assert seen == got

    asyncio.run(main())
