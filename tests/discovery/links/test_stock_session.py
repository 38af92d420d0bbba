"""Sessions as a stock ssh client opens them, with a client in this process."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock, call

import asyncssh
import pytest

from discovery.errors import Refused
from discovery.links import Listener, Login
from discovery.links.socket_pair import link_over_socket
from discovery.links.ssh_channel import SUBSYSTEM
from discovery.links.stock_ssh import (
    CLOSE_AFTER_S,
    MAX_COMMAND_CHARS,
    OPERATOR_USERNAME,
    SESSIONS_MAX,
    SessionHandler,
    StockSession,
    Terminal,
)
from tests.discovery.links.loopback_links import listening
from tests.discovery.links.test_limits import raw_login
from tests.raw_rpc import raw
from tests.waiting import async_wait_until

Visits = list[tuple[StockSession, Mock]]


@contextlib.asynccontextmanager
async def visiting(
    *without: str, username: str = OPERATOR_USERNAME, **options: Any
) -> AsyncIterator[tuple[asyncssh.SSHClientConnection, Visits, Listener]]:
    """Yields a connection, its sessions with their handlers, and the listener."""
    login = Login("op", None, None, "", "observe", "", without=frozenset(without))
    visits: Visits = []

    def receive(session: StockSession) -> SessionHandler:
        if session.command == "forbidden":
            raise Refused("role", "not with this role")
        visits.append((session, Mock(SessionHandler)))
        return visits[-1][1]

    async with (
        listening(authorise=lambda *_: login, receive=receive) as (listener, addr),
        await raw_login(addr, username, **options) as conn,
    ):
        yield conn, visits, listener


def test_session_carries_command_input_output_and_status() -> None:
    async def run() -> None:
        async with visiting() as (conn, visits, listener):
            process = await conn.create_process("status", term_type="xterm", term_size=(80, 24))
            ((session, handler),) = visits
            assert (session.command, session.terminal) == ("status", Terminal("xterm", 80, 24))
            process.stdin.write("q")
            process.change_terminal_size(100, 30)
            process.stdin.write_eof()
            await asyncio.sleep(200)  # longer than any limit of the login
            assert handler.mock_calls == [
                call.input_received(b"q"),
                call.resized(100, 30),
                call.input_ended(),
            ]
            session.write(b"out")
            session.write(b"err", error=True)
            session.exit(3)
            result = await process.wait(timeout=60)
            assert (result.stdout, result.stderr, result.exit_status) == ("out", "err", 3)
            assert listener.counters == {"accepted": 1, "visits": 1} and listener.waiting == 0

    asyncio.run(run())


def test_session_with_unsafe_variables_and_terminal_type_gets_only_safe_ones() -> None:
    async def run() -> None:
        async with visiting() as (conn, visits, _):
            env = {"LANG": "C", "PATH": "/tmp", "TZ": "\x1b[2J", "LC_ALL": "x" * 129}
            for kind in ("\x1b[2J", "x" * 129):
                await conn.create_process(env=env, term_type=kind, term_size=(80, 24))
                session, _ = visits[-1]
                assert (session.environment, session.terminal) == ({"LANG": "C"}, Terminal("dumb", 80, 24))

    asyncio.run(run())


@pytest.mark.parametrize(
    ("username", "requests"),
    [
        (
            OPERATOR_USERNAME,
            [{"subsystem": SUBSYSTEM}, {"command": "x" * (MAX_COMMAND_CHARS + 1)}, {"term_type": "xterm"}],
        ),
        (
            "op",
            [
                {},
                {"command": "status"},
                {"subsystem": "sftp"},
                {"subsystem": SUBSYSTEM, "term_type": "xterm"},
            ],
        ),
    ],
)
def test_request_beyond_the_login_is_refused_and_the_connection_closed_later(
    username: str, requests: list[dict[str, Any]]
) -> None:
    async def run() -> None:
        async with visiting("pty", username=username) as (conn, visits, listener):
            for request in requests:
                with pytest.raises(asyncssh.ChannelOpenError):
                    await conn.create_process(**request)
            with pytest.raises(asyncssh.ChannelOpenError):
                await conn.open_connection(*conn.get_extra_info("peername"))
            with pytest.raises(asyncssh.ChannelListenError):
                await conn.start_server(Mock(), "127.0.0.1", 0)
            assert not visits and not listener.links
            assert listener.counters["refused_request"] == len(requests) + 2
            await asyncio.wait_for(conn.wait_closed(), 200)

    asyncio.run(run())


@pytest.mark.parametrize(
    ("username", "without", "refused"),
    [(OPERATOR_USERNAME, "pty", False), (OPERATOR_USERNAME, "agent-forwarding", True), ("op", "pty", True)],
)
def test_agent_forwarding_is_only_for_a_session_whose_key_allows_it(
    username: str, without: str, refused: bool, tmp_path: Path
) -> None:
    async def run() -> None:
        async with visiting(without, username=username, agent_forwarding=str(tmp_path / "agent")) as (
            conn,
            visits,
            listener,
        ):
            await conn.create_process(subsystem=None if username == OPERATOR_USERNAME else SUBSYSTEM)
            assert listener.counters["refused_request"] == refused
            assert any(session.agent for session, _ in visits) != refused

    asyncio.run(run())


def test_session_that_its_handler_refuses_shows_the_reason() -> None:
    async def run() -> None:
        async with visiting() as (conn, _, _):
            result = await conn.run("forbidden", timeout=60)
            assert (result.stderr, result.exit_status) == ("qd: not with this role\r\n", 1)

    asyncio.run(run())


def test_connection_has_a_limited_number_of_sessions_and_is_closed_after_the_last() -> None:
    async def run() -> None:
        async with visiting() as (conn, visits, listener):
            for _ in range(SESSIONS_MAX):
                await conn.create_process()
            with pytest.raises(asyncssh.ChannelOpenError):
                await conn.create_process()
            visits[0][0].exit(0)
            await asyncio.sleep(2 * CLOSE_AFTER_S)
            await conn.create_process()
            for session, _ in visits[1:]:
                session.exit(0)
            await asyncio.wait_for(conn.wait_closed(), 2 * CLOSE_AFTER_S)
            await async_wait_until(lambda: not listener.stock_sessions)

    asyncio.run(run())


def test_session_has_a_link_with_its_login_and_both_end_with_the_listener() -> None:
    async def run() -> None:
        async with visiting() as (conn, visits, listener):
            await conn.create_process()
            ((session, handler),) = visits
            near, far = socket.socketpair()
            served = await session.link_over(near)
            assert (served.login, served.addr, listener.links) == (session.login, session.addr, {served})
            link = await link_over_socket(far, session.login, session.addr, dialled=True)
            assert await link.call(raw("echo"), 1) == 1
            await listener.close()
            assert handler.mock_calls == [call.connection_lost(), call.wait_finished()]
            await asyncio.wait_for(link.wait_closed(), 60)

    asyncio.run(run())
