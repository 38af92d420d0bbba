"""Links over real sockets: calls and streams both ways, what errors become, how an end is noticed."""

import asyncio
import contextlib
import logging
import signal
import socket
import struct
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from discovery.errors import LocalError, Refused, RemoteError, Unreachable
from discovery.links import Limits, Link, Listener
from discovery.links.frames import Kind, encode
from discovery.udp_mux import bind_pair
from tests.discovery.links.loopback_links import (
    CLIENT,
    SERVER,
    count,
    dial_as_client,
    echo,
    linked,
    listening,
)
from tests.raw_rpc import raw, raw_stream, raw_tunnel
from tests.waiting import async_wait_until

VALUES = [None, True, 7, -1.5, "text ✓", b"\x00bytes", [1, [2]], {"k": {"n": None}}, 2**63]


@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_call_with_a_plain_value_comes_back_the_same(value: Any) -> None:
    async def run() -> None:
        async with linked() as (link, accepted, _):
            assert await link.call(raw("echo"), value) == value
            assert await accepted.call(raw("echo"), value) == value

    asyncio.run(run())


def test_link_knows_who_is_at_each_end() -> None:
    async def run() -> None:
        async with linked() as (link, accepted, _):
            assert (link.login.kind, link.login.node, link.login.pub) == ("member", SERVER.id, SERVER.pub)
            assert link.login.key_line == SERVER.pub_openssh() and link.dialled
            assert (accepted.login.node, accepted.login.pub) == (CLIENT.id, CLIENT.pub)
            assert accepted.login.fingerprint == "as member" and not accepted.dialled
            assert accepted.addr[0] == "127.0.0.1"

    asyncio.run(run())


def test_both_ends_of_an_idle_link_ask_for_each_other_before_a_router_forgets_it() -> None:
    async def run() -> None:
        async with linked() as (link, accepted, _):
            for end in (link, accepted):
                sock = end._wire._conn._transport.get_extra_info("socket")  # type: ignore[attr-defined]
                assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 60

    asyncio.run(run())


def test_small_call_and_its_answer_take_one_tcp_segment_each() -> None:
    def segments(end: Link) -> int:
        info = end._wire._conn.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 160)
        sent, repeated = (struct.unpack_from("I", info, at)[0] for at in (156, 100))
        return sent - repeated  # tcpi_data_segs_out, tcpi_total_retrans

    async def run() -> None:
        async with linked() as (link, accepted, _):
            await link.call(raw("echo"), "the login is over")
            before = segments(link), segments(accepted)
            for number in range(10):
                assert await link.call(raw("echo"), number) == number
            assert (segments(link), segments(accepted)) == (before[0] + 10, before[1] + 10)

    asyncio.run(run())


def test_link_over_ipv4_to_a_socket_of_both_families_comes_from_an_ipv4_address() -> None:
    """By it `from=` in a list of operators is judged, and limits are counted."""

    async def run() -> None:
        udp, tcp = bind_pair("::", 0)
        udp.close()
        port = tcp.getsockname()[1]
        asked: list[str] = []
        listener = await Listener.start(
            tcp, host_key=SERVER, methods={}, authorise=lambda key, user, addr: asked.append(addr[0])
        )
        with pytest.raises(Refused):
            await dial_as_client(("127.0.0.1", port))
        await listener.close()
        assert set(asked) == {"127.0.0.1"}

    asyncio.run(run())


def test_calls_at_once_are_answered_in_the_order_they_end() -> None:
    async def nap(link: Link, params) -> Any:
        await asyncio.sleep(params)
        return params

    async def run() -> None:
        async with linked({"nap": nap}) as (link, _, _):
            done: list[float] = []
            calls = [asyncio.create_task(link.call(raw("nap"), s)) for s in (0.6, 0.3, 0.0)]
            for call in calls:
                call.add_done_callback(lambda c: done.append(c.result()))
            await asyncio.gather(*calls)
            await async_wait_until(lambda: len(done) == 3)
            assert done == [0.0, 0.3, 0.6]

    asyncio.run(run())


def test_handler_may_call_back_over_the_same_link() -> None:
    async def ask(link: Link, params) -> Any:
        return [await link.call(raw("echo"), params), [i async for i in link.stream(raw_stream("count"), 3)]]

    async def run() -> None:
        async with linked({"ask": ask}, {"echo": echo, "count": count}) as (link, _, _):
            assert await link.call(raw("ask"), "x") == ["x", [0, 1, 2]]

    asyncio.run(run())


def test_errors_of_a_handler_arrive_as_what_they_are() -> None:
    async def refuse(link: Link, params) -> Any:
        raise Refused("expired", "too late\nby far")

    async def nobody(link: Link, params) -> Any:
        raise Unreachable("nobody there", maybe_arrived=True)

    async def crash(link: Link, params) -> Any:
        raise KeyError("secret")

    async def unplain(link: Link, params) -> Any:
        return object()

    methods = {"refuse": refuse, "nobody": nobody, "crash": crash, "unplain": unplain, "echo": echo}

    async def run() -> None:
        async with linked(methods) as (link, _, listener):
            with pytest.raises(Refused) as refused:
                await link.call(raw("refuse"), None)
            assert (refused.value.code, refused.value.sentence) == ("expired", "too late by far")
            with pytest.raises(Unreachable) as unreachable:
                await link.call(raw("nobody"), None)
            assert unreachable.value.maybe_arrived
            with pytest.raises(RemoteError) as crashed:
                await link.call(raw("crash"), None)
            assert str(crashed.value) == "internal error (KeyError)"
            with pytest.raises(RemoteError):
                await link.call(raw("unplain"), None)
            with pytest.raises(Refused) as unknown:
                await link.call(raw("no_such"), None)
            assert unknown.value.code == "unknown_method"
            assert await link.call(raw("echo"), 1) == 1
            assert listener.counters["handler_error"] == 2
            assert listener.counters["unknown_method"] == 1

    asyncio.run(run())


def test_call_of_what_is_no_plain_value_is_a_local_error() -> None:
    async def run() -> None:
        async with linked() as (link, _, _):
            for params in (object(), 2**70, b"x" * (5 * 2**20)):
                with pytest.raises(LocalError):
                    await link.call(raw("echo"), params)
            assert await link.call(raw("echo"), 1) == 1

    asyncio.run(run())


def test_call_and_stream_mixed_up_are_refused() -> None:
    async def run() -> None:
        async with linked() as (link, _, _):
            with pytest.raises(Refused) as as_call:
                await link.call(raw("count"), 3)
            with pytest.raises(Refused) as as_stream:
                [i async for i in link.stream(raw_stream("echo"), 3)]
            assert as_call.value.code == as_stream.value.code == "wrong_kind"

    asyncio.run(run())


def test_call_unanswered_in_time_is_unreachable_and_may_have_arrived() -> None:
    finished: list[Any] = []

    async def slow(link: Link, params) -> Any:
        await asyncio.sleep(0.15)
        finished.append(params)

    async def run() -> None:
        async with linked({"slow": slow, "echo": echo}) as (link, _, _):
            with pytest.raises(Unreachable) as why:
                await link.call(raw("slow"), "op", 0.03)
            assert why.value.maybe_arrived
            given_up = time.monotonic()
            await async_wait_until(lambda: finished == ["op"])  # an op that arrived does not stop half-way
            await async_wait_until(
                lambda: link.last_response_at > given_up
            )  # a late answer is a proof of life too
            assert await link.call(raw("echo"), 1) == 1

    asyncio.run(run())


def test_answer_is_a_proof_of_life_and_a_push_of_theirs_is_not() -> None:
    async def run() -> None:
        async with linked() as (link, accepted, _):
            opened = link.last_response_at
            await asyncio.sleep(0.01)
            await accepted.call(raw("echo"), 1)
            assert link.last_response_at == opened
            await link.call(raw("echo"), 1)
            assert link.last_response_at > opened

    asyncio.run(run())


@pytest.mark.slow
def test_stream_yields_every_item_in_order_and_ends() -> None:
    async def run() -> None:
        async with linked() as (link, accepted, _):
            assert [i async for i in link.stream(raw_stream("count"), 5000)] == list(range(5000))
            assert [i async for i in accepted.stream(raw_stream("count"), 3)] == [0, 1, 2]

    asyncio.run(run())


def test_stream_that_fails_yields_what_came_before_the_failure() -> None:
    async def broken(link: Link, params) -> AsyncIterator[Any]:
        yield 1
        raise Refused("gone", "no more")

    async def run() -> None:
        got: list[Any] = []
        async with linked({"broken": broken}) as (link, _, _):
            with pytest.raises(Refused) as why:
                async for item in link.stream(raw_stream("broken"), None):
                    got.append(item)
        assert got == [1] and why.value.code == "gone"

    asyncio.run(run())


def endless(made: list[int], closed: asyncio.Event, size: int = 1000) -> Any:
    async def stream(link: Link, params) -> AsyncIterator[Any]:
        try:
            while True:
                made.append(len(made))
                yield b"x" * size
        finally:
            closed.set()

    return stream


def test_stream_closed_by_its_consumer_closes_the_generator() -> None:
    async def run() -> None:
        closed = asyncio.Event()
        async with linked({"endless": endless([], closed), "echo": echo}) as (link, _, _):
            async with contextlib.aclosing(link.stream(raw_stream("endless"), None)) as items:
                async for _ in items:
                    break
            await asyncio.wait_for(closed.wait(), 60)
            assert await link.call(raw("echo"), 1) == 1

    asyncio.run(run())


def test_stream_let_go_of_closes_the_generator() -> None:
    async def run() -> None:
        closed = asyncio.Event()
        async with linked({"endless": endless([], closed)}) as (link, _, _):
            async for _ in link.stream(raw_stream("endless"), None):
                break
            await asyncio.wait_for(closed.wait(), 60)

    asyncio.run(run())


def test_stream_with_a_slow_consumer_pauses_its_generator_and_nothing_else() -> None:
    async def run() -> None:
        made: list[int] = []
        methods = {"endless": endless(made, asyncio.Event()), "echo": echo, "count": count}
        async with (
            linked(methods) as (link, _, _),
            contextlib.aclosing(link.stream(raw_stream("endless"), None)) as items,
        ):
            await anext(items)
            ahead = 0
            while ahead != len(made):
                ahead = len(made)
                await asyncio.sleep(0.1)
            assert ahead * 1000 < 2 * Limits().stream_window_bytes
            assert await link.call(raw("echo"), 1) == 1
            assert [i async for i in link.stream(raw_stream("count"), 500)] == list(range(500))
            for _ in range(2 * ahead):
                await anext(items)
            assert len(made) > 2 * ahead

    asyncio.run(run())


@pytest.mark.slow
def test_stream_in_a_hurry_lets_calls_through() -> None:
    async def run() -> None:
        async with linked({"endless": endless([], asyncio.Event(), 10), "echo": echo}) as (link, _, _):

            async def consume() -> None:
                async for _ in link.stream(raw_stream("endless"), None):
                    pass

            consumer = asyncio.create_task(consume())
            await asyncio.sleep(0.05)
            for _ in range(5):
                await link.call(raw("echo"), 1)
            consumer.cancel()
            await asyncio.gather(consumer, return_exceptions=True)

    asyncio.run(run())


def test_link_closed_here_tells_everybody_once() -> None:
    reported: list[str] = []

    async def hang(link: Link, params) -> Any:
        await asyncio.sleep(60)

    async def run() -> None:
        closed = asyncio.Event()
        async with linked({"hang": hang, "endless": endless([], closed)}) as (link, accepted, listener):
            link.on_close(lambda: reported.append("here"))
            accepted.on_close(lambda: reported.append("there"))
            call = asyncio.create_task(link.call(raw("hang"), None))
            items = link.stream(raw_stream("endless"), None)
            await anext(items)
            await link.close()
            await async_wait_until(lambda: sorted(reported) == ["here", "there"])
            with pytest.raises(Unreachable) as why:
                await call
            assert why.value.maybe_arrived
            with pytest.raises(Unreachable):
                while True:
                    await anext(items)
            await asyncio.wait_for(closed.wait(), 60)
            with pytest.raises(Unreachable) as after:
                await link.call(raw("hang"), None)
            assert not after.value.maybe_arrived
            assert link.closed and accepted.closed and not listener.links
            link.on_close(lambda: reported.append("late"))
            await async_wait_until(lambda: "late" in reported)
            await link.close()
            assert len(reported) == 3

    asyncio.run(run())


def test_listener_closed_closes_its_links_and_frees_its_port() -> None:
    async def run() -> None:
        async with listening() as (listener, addr):
            link = await dial_as_client(addr)
            await listener.close()
            await asyncio.wait_for(link.wait_closed(), 60)
            with pytest.raises(Unreachable):
                await dial_as_client(addr)

    asyncio.run(run())


PEER = """
import asyncio, base64, sys
sys.path.insert(0, {root!r})
from tests.discovery.links.loopback_links import *

async def main():
    sock = bound()
    print(sock.getsockname()[1], flush=True)
    listener = await Listener.start(sock, host_key=SERVER, authorise=admit_client, methods=METHODS)
    listener.mesh_keys = lambda: MESH_KEYS
    await asyncio.sleep(60)

asyncio.run(main())
"""


@pytest.mark.real_time
def test_process_killed_closes_its_links_at_once() -> None:
    async def run() -> None:
        child = await asyncio.create_subprocess_exec(
            sys.executable,
            "-c",
            PEER.format(root=str(Path(__file__).parents[3])),
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            assert child.stdout is not None
            port = int(await child.stdout.readline())
            while True:
                try:
                    link = await dial_as_client(("127.0.0.1", port))
                    break
                except Unreachable:
                    await asyncio.sleep(0.02)
            call = asyncio.create_task(link.call(raw("echo"), 1))
            assert await call == 1
            seen: list[bool] = []
            link.on_close(lambda: seen.append(True))
            child.send_signal(signal.SIGKILL)
            await async_wait_until(lambda: bool(seen), timeout_s=30.0)  # before a keepalive could find it
            assert link.close_reason == "connection lost"
        finally:
            with contextlib.suppress(ProcessLookupError):
                child.kill()
            await child.wait()

    asyncio.run(run())


def test_call_on_an_open_link_is_not_delayed_by_tcp() -> None:
    async def run() -> None:
        async with linked() as (link, _, _):
            times = []
            for _ in range(300):
                began = time.perf_counter()
                await link.call(raw("echo"), 1)
                times.append(time.perf_counter() - began)
            assert min(times) < 0.02  # each would take 40 ms if small packets waited for an acknowledgement

    asyncio.run(run())


def unconnected(limits: Limits | None = None, **methods: Any) -> tuple[Link, Mock]:
    """Returns a link and the fake channel that it writes to."""
    wire = Mock(unsent=lambda: 0)
    return Link(wire, Mock(), ("127.0.0.1", 1), methods, limits or Limits(), Counter(), dialled=True), wire


@pytest.mark.parametrize("work", ["call", "stream", "tunnel", "served call"])
def test_link_is_in_use_only_while_work_is_open(work: str) -> None:
    async def run() -> None:
        link, _ = unconnected(nap=lambda link, params: asyncio.sleep(2))

        async def use() -> None:
            if work == "call":
                await link.call(raw("x"), None)
            elif work == "stream":
                await anext(link.stream(raw_stream("x"), None))
            elif work == "tunnel":
                asyncio.get_running_loop().call_soon(link.data_received, bytes(encode(Kind.RESULT, 1)))
                with contextlib.closing(await link.tunnel(raw_tunnel("x"), None)):
                    await asyncio.sleep(2)
            else:
                link.data_received(bytes(encode(Kind.CALL, 1, "nap")))

        task = asyncio.create_task(use())
        await asyncio.sleep(1)
        assert link.in_use
        task.cancel()
        await asyncio.sleep(2)
        assert not link.in_use

    asyncio.run(run())


def test_call_on_a_congested_link_is_not_sent_and_cannot_have_arrived() -> None:
    async def run() -> None:
        link, wire = unconnected()
        link.pause_writing()
        with pytest.raises(Unreachable, match="did not respond") as late:
            await link.call(raw("x"), None)
        asyncio.get_running_loop().call_later(1, link.abort)
        with pytest.raises(Unreachable, match="is closed") as closed:
            await link.call(raw("x"), None)
        assert not late.value.maybe_arrived and not closed.value.maybe_arrived
        wire.write.assert_not_called()

    asyncio.run(run())


def test_link_closed_while_congested_first_sends_the_waiting_answer() -> None:
    async def run() -> None:
        link, wire = unconnected(echo=echo)
        link.pause_writing()
        link.data_received(bytes(encode(Kind.CALL, 1, "echo")))
        await asyncio.sleep(1)
        wire.write.assert_not_called()
        asyncio.get_running_loop().call_later(0.5, link.resume_writing)
        await link.close()
        assert [name for name, _, _ in wire.mock_calls] == ["write", "close", "abort"]

    asyncio.run(run())


def test_error_answer_is_a_proof_of_life() -> None:
    link, _ = unconnected()
    link.last_response_at = before = time.monotonic() - 1
    link.data_received(bytes(encode(Kind.ERROR, 1)))
    assert link.last_response_at > before


def test_tunnels_beyond_the_limit_are_refused_without_a_request() -> None:
    link, wire = unconnected(Limits(max_calls=0))
    with pytest.raises(Refused, match="tunnels are already open"):
        asyncio.run(link.tunnel(raw_tunnel("x"), None))
    wire.write.assert_not_called()


def test_close_callback_that_fails_does_not_stop_the_others() -> None:
    link, _ = unconnected()
    second = Mock()
    link.on_close(Mock(side_effect=RuntimeError))
    link.on_close(second)
    link.on_lost("connection lost", broke=True)
    link.abort()
    second.assert_called_once()
    assert (link.broken, link.close_reason) == (True, "connection lost")


@pytest.mark.parametrize("ending", ["caller", "listener"])
def test_served_call_is_completed_without_its_caller_but_ends_with_the_listener(ending: str) -> None:
    finished = []

    async def slow(link: Link, params) -> None:
        await asyncio.sleep(20)
        finished.append(params)

    async def run() -> None:
        async with linked({"slow": slow}) as (link, accepted, listener):
            with pytest.raises(Unreachable):
                await link.call(raw("slow"), 1)
            if ending == "caller":
                link.abort()
            else:
                await listener.close()
            await asyncio.sleep(20)
            assert bool(finished) == accepted.broken == (ending == "caller")
            assert not link.broken

    asyncio.run(run())


def test_link_closed_with_a_refusal_tells_its_streams_the_reason() -> None:
    async def run() -> None:
        async with linked() as (link, accepted, _):
            items = link.stream(raw_stream("seconds"), None)
            await anext(items)
            accepted.close_refused(Refused("revoked", "the key is revoked"))
            assert accepted.closed
            await asyncio.wait_for(link.wait_closed(), 60)
            with pytest.raises(Refused, match="the key is revoked"):
                await anext(items)

    asyncio.run(run())


def test_debug_log_has_outcomes_but_no_parameters_or_messages(caplog: pytest.LogCaptureFixture) -> None:
    async def run() -> None:
        link, _ = unconnected(
            work=AsyncMock(side_effect=["hunter2", Refused("role", "hunter2"), Unreachable("hunter2")])
        )
        for call in range(3):
            link.data_received(bytes(encode(Kind.CALL, call, "work", "hunter2")))
        await asyncio.sleep(1)

    with caplog.at_level(logging.DEBUG, "discovery.links.call_log"):
        asyncio.run(run())
    assert "hunter2" not in caplog.text
    assert all(f": {outcome} in " in caplog.text for outcome in ("ok", "refused (role)", "Unreachable"))


def test_watched_link_has_fast_keepalives_and_is_silent_since_the_last_packet(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run() -> None:
        async with linked() as (link, _, _):
            sock = link._wire._conn.get_extra_info("socket")
            for on, idle_s in ((True, 1), (False, 60)):
                link.watch_host(on)
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == idle_s
            assert link.silent_s() < inf
            monkeypatch.setattr(
                "discovery.links.ssh_channel.last_received", Mock(side_effect=[(9000, 500), OSError])
            )
            assert [link.silent_s(), link.silent_s()] == [0.5, inf]

    asyncio.run(run())
