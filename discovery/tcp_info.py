"""Reads from Linux's TCP_INFO how long ago a connection last received a packet."""

import socket
import struct
from typing import NamedTuple

_LAST_RECEIVED = struct.Struct("52xII")
"""`tcpi_last_data_recv` and `tcpi_last_ack_recv` in `struct tcp_info`."""


class LastReceived(NamedTuple):
    """The milliseconds since the last data, and since the last acknowledgement."""

    data_ms: int
    ack_ms: int


def last_received(sock: socket.socket) -> LastReceived:
    """Returns the socket's idle times. Raises OSError if the socket is closed or the system lacks TCP_INFO."""
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_RECEIVED.size)
        return LastReceived(*_LAST_RECEIVED.unpack(info))
    except (AttributeError, struct.error) as error:
        raise OSError("this system has no tcp_info") from error
