"""Sessions of users with a stock ssh client.

Their command and terminal go to one callback, which decides on the response. There is no shell, no free choice of
program, and no forwarding except for the user's ssh-agent.
"""

import contextlib
import logging
import os
import socket
import tempfile
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol

import asyncssh

from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.links.limits import Login
from discovery.links.link import Link
from discovery.member import Addr

logger = logging.getLogger(__name__)

OPERATOR_USERNAME = "operator"
"""SSH user name with which operators log in from a stock ssh client."""
CLOSE_AFTER_S = 5.0
"""Time after the end of the last session before its connection is closed here."""
SESSIONS_MAX = 10
"""Sessions over one connection at a time, as sshd allows them."""
EXIT_REFUSED = 1
MAX_COMMAND_CHARS = 4_096
ENVIRONMENT = ("LANG", "LC_ALL", "LC_CTYPE", "LC_TIME", "LC_MESSAGES", "COLORTERM", "NO_COLOR", "TZ")
MAX_VALUE_CHARS = 128
MEMORY_FOLDER = "/dev/shm"


@contextlib.contextmanager
def sockets_in_memory() -> Iterator[None]:
    """Points `tempfile` at /dev/shm during the block, for the socket of a forwarded ssh-agent.

    asyncssh creates that socket on the event loop, which a slow disk would block. If /dev/shm isn't writable, /tmp is
    used. TMPDIR is ignored, because it can be too long for a socket's path.
    """
    tempfile.tempdir = MEMORY_FOLDER if os.access(MEMORY_FOLDER, os.W_OK) else "/tmp"
    try:
        yield
    finally:
        tempfile.tempdir = None  # not the previous value, which may be that of another login


class Terminal(NamedTuple):
    """The user's terminal: its type, as in TERM, and its size in cells."""

    kind: str
    columns: int
    lines: int


class SessionHandler(Protocol):
    """The interface of the code that serves one session of an ordinary `ssh` client."""

    def input_received(self, data: bytes) -> None: ...
    def input_ended(self) -> None: ...
    def resized(self, columns: int, lines: int) -> None: ...
    def pause_writing(self) -> None:
        """Stops output until `resume_writing` is called, because the ssh client isn't reading."""

    def resume_writing(self) -> None: ...
    def connection_lost(self) -> None:
        """Handles the end of the connection, for any reason."""

    async def wait_finished(self) -> None:
        """Waits until the handler has finished, soon after `connection_lost`."""


type StartSessionHandler = Callable[["StockSession"], SessionHandler]
"""Called when the user's request is complete; returns the handler.

Raises Refused to show the user an error and end the session.
"""


class Connection(Protocol):
    """The ssh connection that a session belongs to."""

    addr: Addr

    def get_agent_path(self) -> str | None: ...
    def set_close_timer(self, seconds: float | None) -> None: ...
    def on_session_ended(self) -> None: ...
    def count_refused_request(self) -> None: ...
    async def link_over(self, sock: socket.socket, login: Login) -> Link: ...


class StockSession(asyncssh.SSHServerSession[bytes]):
    """The session of a user who connects with an ordinary `ssh` client instead of `qd`."""

    def __init__(
        self,
        connection: Connection,
        chan: asyncssh.SSHServerChannel[bytes],
        login: Login,
        start_handler: StartSessionHandler,
    ) -> None:
        self._connection = connection
        self._chan = chan
        self._start_handler = start_handler
        self._handler: SessionHandler | None = None
        self.login = login
        self.addr: Addr = connection.addr
        self.command: str | None = None
        """Command after the host name on the user's command line."""
        self.ended = False
        self.terminal: Terminal | None = None

    @property
    def agent(self) -> str | None:
        """Path of the socket of the user's forwarded ssh-agent."""
        return self._connection.get_agent_path()

    @property
    def environment(self) -> Mapping[str, str]:
        """The language and colour variables that the client sent. Its other environment variables are ignored."""
        requested = self._chan.get_environment()
        accepted = {}
        for name in ENVIRONMENT:
            value = requested.get(name)
            if value and len(value) <= MAX_VALUE_CHARS and value.isprintable():
                accepted[name] = value
        return accepted

    def write(self, data: bytes, error: bool = False) -> None:
        """Writes `data` to the ssh client's stdout, or to its stderr if `error` is True."""
        write = self._chan.write_stderr if error else self._chan.write
        try:
            write(data)
        except OSError:
            logger.debug("dropped output for a closed ssh session")

    def pause_input(self, is_paused: bool) -> None:
        """Pauses or resumes input from the user."""
        if is_paused:
            self._chan.pause_reading()
        else:
            self._chan.resume_reading()

    def exit(self, status: int) -> None:
        """Ends the SSH session, and sends the exit status to the client.

        If this was the last session and the client doesn't disconnect, the server closes the connection after a delay.
        """
        with log_and_ignore(logger, "sending the exit status", OSError):
            self._chan.exit(status)
        self._end()

    def _end(self) -> None:
        if not self.ended:
            self.ended = True
            self._connection.on_session_ended()

    async def link_over(self, sock: socket.socket) -> Link:
        """Opens an RPC connection on `sock`, so that the session's handler can make calls as the user.

        The handler has the other end of the socket. The connection has the logged-in user's permissions, and closes
        when they are withdrawn.
        """
        return await self._connection.link_over(sock, self.login)

    # --- events of the channel

    def _refuse_request(self, *args: Any, **kwargs: Any) -> bool:
        self._connection.count_refused_request()
        return False

    subsystem_requested = _refuse_request

    def pty_requested(self, term_type: str, term_size: tuple[int, int, int, int], term_modes: Any) -> bool:
        if "pty" in self.login.without:
            return self._refuse_request()
        kind = term_type if term_type.isprintable() and len(term_type) <= MAX_VALUE_CHARS else "dumb"
        self.terminal = Terminal(kind, term_size[0], term_size[1])
        return True

    def shell_requested(self) -> bool:
        return True

    def exec_requested(self, command: str) -> bool:
        self.command = command
        return len(command) <= MAX_COMMAND_CHARS or self._refuse_request()

    def session_started(self) -> None:
        self._connection.set_close_timer(None)
        try:
            self._handler = self._start_handler(self)
        except Refused as error:
            logger.debug("refused an ssh session: %s", error.code)
            self.write(f"qd: {error.sentence}\r\n".encode(), error=True)
            self.exit(EXIT_REFUSED)

    def data_received(self, data: bytes, datatype: int | None) -> None:
        if self._handler is not None:
            self._handler.input_received(data)

    def eof_received(self) -> bool:
        if self._handler is not None:
            self._handler.input_ended()
        return True

    def terminal_size_changed(self, width: int, height: int, pixwidth: int, pixheight: int) -> None:
        if self._handler is not None:
            self._handler.resized(width, height)

    def pause_writing(self) -> None:
        if self._handler is not None:
            self._handler.pause_writing()

    def resume_writing(self) -> None:
        if self._handler is not None:
            self._handler.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()
        if self._handler is not None:
            self._handler.connection_lost()

    async def wait_finished(self) -> None:
        """Waits until the session's handler has finished."""
        if self._handler is not None:
            await self._handler.wait_finished()
