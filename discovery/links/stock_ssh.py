"""Sessions of users with a stock ssh client. Their command and terminal go to one callback, which decides on the
answer. There is no shell, no free choice of program, and no forwarding except for the user's ssh-agent."""

from __future__ import annotations

import contextlib
import os
import socket
import tempfile
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, Protocol

import asyncssh

from discovery.errors import Refused
from discovery.links.limits import Login
from discovery.links.link import Link
from discovery.member import Addr

VISITOR = "operator"
"""SSH user name for these sessions."""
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
    """Makes asyncssh create the socket of a forwarded ssh-agent in memory, because it does so on the event loop.

    The fallback isn't TMPDIR, which can be too long for a socket's path."""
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


class VisitHandler(Protocol):
    """The interface of a handler for one session."""

    def input_received(self, data: bytes) -> None: ...
    def input_ended(self) -> None: ...
    def resized(self, columns: int, lines: int) -> None: ...
    def pause_writing(self) -> None:
        """Stops output until `resume_writing`, because the user's side doesn't read."""

    def resume_writing(self) -> None: ...
    def connection_lost(self) -> None:
        """Handles the end of the connection, for any reason."""

    async def wait_finished(self) -> None:
        """Waits until the handler has finished, soon after `connection_lost`."""


StartVisit = Callable[["StockSession"], VisitHandler]
"""Called when the user's request is complete; returns the handler. Raises Refused to show the user an error and end the
session."""


class Connection(Protocol):
    """The ssh connection that a session belongs to."""

    addr: Addr

    def get_agent_path(self) -> str | None: ...
    def set_close_timer(self, seconds: float | None) -> None: ...
    def on_visit_ended(self) -> None: ...
    def count_refused_request(self) -> None: ...
    async def link_over(self, sock: socket.socket, login: Login) -> Link: ...


class StockSession(asyncssh.SSHServerSession[bytes]):
    """The session of one user with a stock ssh client."""

    def __init__(
        self,
        door: Connection,
        chan: asyncssh.SSHServerChannel[bytes],
        login: Login,
        receive: StartVisit,
    ) -> None:
        self._door = door
        self._chan = chan
        self._receive = receive
        self._host: VisitHandler | None = None
        self.login = login
        self.addr: Addr = door.addr
        self.command: str | None = None
        """Command after the host name on the user's command line."""
        self.ended = False
        self.terminal: Terminal | None = None

    @property
    def agent(self) -> str | None:
        """Path of the socket of the user's forwarded ssh-agent."""
        return self._door.get_agent_path()

    @property
    def environment(self) -> Mapping[str, str]:
        """Environment variables for language and colours; all others are ignored."""
        given = self._chan.get_environment()
        return {
            name: value
            for name in ENVIRONMENT
            if (value := given.get(name)) and len(value) <= MAX_VALUE_CHARS and value.isprintable()
        }

    def write(self, data: bytes, error: bool = False) -> None:
        """Writes output to the user."""
        try:
            (self._chan.write_stderr if error else self._chan.write)(data)
        except OSError:
            pass

    def pause_input(self, held: bool) -> None:
        """Pauses or resumes input from the user."""
        (self._chan.pause_reading if held else self._chan.resume_reading)()

    def exit(self, status: int) -> None:
        """Ends the session. The user's ssh closes the connection after the last one; if it doesn't, this side does."""
        try:
            self._chan.exit(status)
        except OSError:
            pass
        self._end()

    def _end(self) -> None:
        if not self.ended:
            self.ended = True
            self._door.on_visit_ended()

    async def link_over(self, sock: socket.socket) -> Link:
        """Returns a link for the user over a socket whose other end belongs to the handler. The link has the user's
        permissions, and ends when they end."""
        return await self._door.link_over(sock, self.login)

    # --- events of the channel

    def _refuse_request(self, *args: Any, **kwargs: Any) -> bool:
        self._door.count_refused_request()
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
        self._door.set_close_timer(None)
        try:
            self._host = self._receive(self)
        except Refused as error:
            self.write(f"qd: {error.sentence}\r\n".encode(), error=True)
            self.exit(EXIT_REFUSED)

    def data_received(self, data: bytes, datatype: int | None) -> None:
        if self._host is not None:
            self._host.input_received(data)

    def eof_received(self) -> bool:
        if self._host is not None:
            self._host.input_ended()
        return True

    def terminal_size_changed(self, width: int, height: int, pixwidth: int, pixheight: int) -> None:
        if self._host is not None:
            self._host.resized(width, height)

    def pause_writing(self) -> None:
        if self._host is not None:
            self._host.pause_writing()

    def resume_writing(self) -> None:
        if self._host is not None:
            self._host.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._end()
        if self._host is not None:
            self._host.connection_lost()

    async def wait_finished(self) -> None:
        """Waits until the session's handler has finished."""
        if self._host is not None:
            await self._host.wait_finished()
