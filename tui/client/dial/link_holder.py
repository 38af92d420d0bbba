"""The background process's side of `held_links`: keeps connections, and lends each to one command at a time.

Frames pass between the command and the agent unchanged. A command that leaves a request open, as when it is killed,
closes its connection. The agent therefore sees the same as with a command that has its own.
"""

import asyncio
import socket
import time
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import asyncssh
import msgspec

from agent.protocol.api.nodes import HELLO, Hello
from discovery.errors import QuarterdeckError, Refused
from discovery.identity import id_text
from discovery.links import Limits, Link, dial, key_line, link_over_socket
from discovery.links.frames import Kind
from discovery.rpc import Empty
from discovery.time_units import MINUTE_S
from tui.client.dial.held_links import (
    BORROW,
    LOCAL_ADDR,
    LOCAL_PEER,
    LOG_IN,
    SIGN,
    SIGN_TIMEOUT_S,
    BorrowRequest,
    Loan,
    LoginRequest,
    Purpose,
    SignRequest,
)

IDLE_S = 5 * MINUTE_S
IDS_PER_LOAN = 2**24
LIMITS = Limits(max_unsent_bytes=2**30)
"""A command that waits for a pager reads nothing, so the windows of all its streams fill up here."""


class _Header(msgspec.Struct, array_like=True):
    """The first fields of a `Frame`. Decoding them skips the body."""

    kind: int
    id: int


_decode_header = msgspec.msgpack.Decoder(_Header).decode


def boot_time_s() -> float:
    """Returns the time of a clock that also runs while a laptop sleeps."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@dataclass(eq=False)
class _Connection:
    link: Link
    hello: Hello
    command: Link | None = None
    loans: int = 0
    open_ids: set[int] = field(default_factory=set)
    """The command's unfinished requests. A tunnel always counts as unfinished."""
    returned_at_s: float = 0.0

    def to_agent(self, frame: bytes) -> None:
        header = _decode_header(frame)
        if header.kind in (Kind.CALL, Kind.STREAM):
            self.open_ids.add(header.id)
        elif header.kind == Kind.TUNNEL:
            self.open_ids.add(-header.id)
        elif header.kind == Kind.CANCEL:
            self.open_ids.discard(header.id)
        self.link.forward(frame)

    def to_command(self, frame: bytes) -> None:
        header = _decode_header(frame)
        if header.kind in (Kind.RESULT, Kind.ERROR, Kind.END):
            self.open_ids.discard(header.id)
        # A late response to an earlier command is nobody's.
        if self.command is not None and header.id >= self.loans * IDS_PER_LOAN:
            self.command.forward(frame)

    def close_command(self) -> None:
        if self.command is not None:
            self.command.close_refused(Refused("closed", self.link.close_reason))


@dataclass
class _CommandAsAgent:
    """Takes the place of an ssh-agent in a key pair, and has the command sign."""

    command: Link

    async def sign(self, key_blob: bytes, data: bytes, flags: int) -> bytes:
        try:
            return await self.command.call(SIGN, SignRequest(key_blob, data), SIGN_TIMEOUT_S)
        except QuarterdeckError as error:
            raise ValueError(error.sentence if isinstance(error, Refused) else str(error)) from error


class LinkHolder:
    def __init__(self) -> None:
        self._idle: dict[tuple[Purpose, str], _Connection] = {}
        self._sessions: set[asyncio.Task[None]] = set()

    @property
    def has_links(self) -> bool:
        return bool(self._idle or self._sessions)

    def close_idle(self) -> None:
        """Drops the connections that no command has used for IDLE_S, and those that the agent has closed."""
        for key, connection in list(self._idle.items()):
            if connection.link.closed or boot_time_s() - connection.returned_at_s >= IDLE_S:
                del self._idle[key]
                connection.link.abort()

    def serve(self, sock: socket.socket, route_socket: socket.socket | None = None) -> None:
        """Serves a command's link: a login on `route_socket`, or else a request for a held connection."""
        session = asyncio.create_task(self._serve(sock, route_socket))
        self._sessions.add(session)
        session.add_done_callback(self._sessions.discard)

    async def _serve(self, sock: socket.socket, route_socket: socket.socket | None) -> None:
        methods = (
            LOG_IN.serve(partial(self._log_in, route_socket)) if route_socket else BORROW.serve(self._borrow)
        )
        command = await link_over_socket(
            sock, LOCAL_PEER, LOCAL_ADDR, methods=methods, limits=LIMITS, dialled=False
        )
        await command.wait_closed()
        command.cancel_served()

    async def _borrow(self, command: Link, request: BorrowRequest) -> Loan:
        self.close_idle()
        connection = self._idle.pop((request.purpose, request.node), None)
        if connection is None:
            raise Refused("unknown", "no such connection is held")
        return self._lend(connection, request.purpose, command)

    async def _log_in(self, sock: socket.socket, command: Link, request: LoginRequest) -> Loan:
        agent: Any = _CommandAsAgent(command)
        keys = [
            asyncssh.SSHAgentKeyPair(agent, key_line(blob).split()[0].encode(), blob, comment or b"")
            for blob, comment in zip(request.purpose.keys, request.key_comments, strict=True)
        ]
        link = await dial(
            request.addr,
            identity=keys,
            username=request.purpose.username,
            expect_pub=request.expect_pub,
            timeout_s=request.timeout_s,
            sock=sock,
            timeout_per_step=True,
        )
        try:
            connection = _Connection(link, await link.call(HELLO, Empty(), request.timeout_s))
        except BaseException:
            link.abort()
            raise
        link.on_frame = connection.to_command
        link.on_close(connection.close_command)
        return self._lend(connection, request.purpose, command)

    def _lend(self, connection: _Connection, purpose: Purpose, command: Link) -> Loan:
        connection.command = command
        connection.loans += 1
        command.on_frame = connection.to_agent
        command.on_close(partial(self._take_back, connection, purpose))
        link = connection.link
        return Loan(link.login, link.addr, connection.loans * IDS_PER_LOAN, connection.hello)

    def _take_back(self, connection: _Connection, purpose: Purpose) -> None:
        connection.command = None
        connection.returned_at_s = boot_time_s()
        link = connection.link
        if connection.open_ids or link.closed:
            link.abort()
            return
        key = (purpose, id_text(link.login.node or 0))
        if key in self._idle:
            self._idle[key].link.abort()
        self._idle[key] = connection
