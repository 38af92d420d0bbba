"""Links over a way, or between hosts, on which everything takes long."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest

from discovery.errors import Unreachable
from discovery.links import Limits
from discovery.member import Addr
from tests.discovery.links.loopback_links import dial_as_client, listening
from tests.raw_rpc import raw

LATE_S = 0.1


@contextlib.asynccontextmanager
async def slow_way(to: Addr) -> AsyncIterator[Addr]:
    """An address that leads there, each piece of what is said LATE_S late."""

    async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(OSError):
            while data := await reader.read(65536):
                await asyncio.sleep(LATE_S)
                writer.write(data)
        writer.close()

    async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there = await asyncio.open_connection(*to)
        await asyncio.gather(carry(reader, there[1]), carry(there[0], writer))

    server = await asyncio.start_server(accepted, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()
    finally:
        server.close()


def test_who_is_slow_and_gets_on_is_waited_for_at_both_ends() -> None:
    async def run() -> None:
        async with listening() as (_, addr), slow_way(addr) as slow:
            began = asyncio.get_running_loop().time()
            link = await dial_as_client(slow)
            took_s = asyncio.get_running_loop().time() - began
            await link.close()
            with pytest.raises(Unreachable):
                await dial_as_client(slow, timeout_s=0.8 * took_s)
        async with (
            listening(limits=Limits(login_timeout_s=0.8 * took_s)) as (_, addr),
            slow_way(addr) as slow,
        ):
            link = await dial_as_client(slow, timeout_s=0.8 * took_s, timeout_per_step=True)
            assert await link.call(raw("echo"), 7) == 7
            link._wire._conn._rekey_time = 0.0  # due at once: the host shows its key anew
            assert await link.call(raw("echo"), 8) == 8 and not link.closed
            await link.close()

    asyncio.run(run())
