"""Links over a socket pair of two processes on one host, such as parent and child.

Both got the socket from a trusted process, so the link needs no login and no encryption.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Mapping

from discovery.links.limits import Limits, Login
from discovery.links.link import Handler, Link
from discovery.links.ssh_channel import reason_of
from discovery.member import Addr


class _SocketWire(asyncio.Protocol):
    """The socket that carries a link."""

    link: Link
    _transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        transport.pause_reading()  # until the link exists

    def begin(self, link: Link) -> None:
        self.link = link
        self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        self.link.data_received(data)

    def pause_writing(self) -> None:
        self.link.pause_writing()

    def resume_writing(self) -> None:
        self.link.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        if hasattr(self, "link"):
            self.link.on_lost(reason_of(exc), broke=exc is not None)

    def write(self, data: bytes | bytearray) -> None:
        self._transport.write(data)

    def watch_host(self, on: bool) -> None:
        """Does nothing, because both ends are on this host."""

    def silent_s(self) -> float:
        return 0.0

    def session_id(self) -> None:
        return None

    def unsent(self) -> int:
        return self._transport.get_write_buffer_size()

    def close(self, code: str) -> None:
        self._transport.close()

    def abort(self) -> None:
        self._transport.abort()


async def link_over_socket(
    sock: socket.socket,
    login: Login,
    addr: Addr,
    *,
    methods: Mapping[str, Handler] | None = None,
    limits: Limits | None = None,
    counters: Counter[str] | None = None,
    dialled: bool,
) -> Link:
    """Returns an RPC connection over one end of a socket pair.

    The connection takes ownership of the socket. `login` describes the peer at the other end.
    """
    sock.setblocking(False)
    _, wire = await asyncio.get_running_loop().create_unix_connection(_SocketWire, sock=sock)
    link = Link(
        wire,
        login,
        addr,
        methods or {},
        limits or Limits(),
        Counter() if counters is None else counters,
        dialled=dialled,
    )
    wire.begin(link)
    return link
