"""TCP keepalives and timeouts of links.

Linux applies TCP_USER_TIMEOUT both to unacknowledged data and to keepalives. For keepalives it counts from the last
received packet, so with a timeout below the idle time one lost probe closes the connection. A connection therefore has
a long timeout while it is idle, and a short one while it sends.
"""

import asyncio
import contextlib
import fcntl
import socket
import termios

KEEPALIVE_IDLE_S = 60
"""Idle time before the first probe. NAT routers and firewalls drop an idle connection after some minutes."""
KEEPALIVE_INTERVAL_S = 2
IDLE_TIMEOUT_S = KEEPALIVE_IDLE_S + 5 * KEEPALIVE_INTERVAL_S
SEND_TIMEOUT_S = 20
"""Time without an acknowledgement after which the kernel closes a connection that sends, or whose host is watched."""
IDLE_CHECK_S = 50.0
"""Time after a write at which the idle timeout is restored. It must be below KEEPALIVE_IDLE_S."""
WATCH_KEEPALIVE_S = 1
WATCH_GRACE_S = 5.0
"""Time for the first probes of a watch. The connection may already have been idle for longer than SEND_TIMEOUT_S."""


def is_tcp(sock: socket.socket) -> bool:
    return sock.family in (socket.AF_INET, socket.AF_INET6)


def set_tcp_options(sock: socket.socket) -> None:
    """Turns off the delay of small packets, and sets keepalives and the idle timeout. Ignores sockets that aren't TCP."""
    if not is_tcp(sock):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    _set_keepalive(sock, KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S)
    _set_timeout(sock, IDLE_TIMEOUT_S)


class TcpTimeout:
    """Keeps a socket's TCP_USER_TIMEOUT short while data is in flight, and long while the socket is idle."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._is_watched = False
        self._is_short = False
        self._timer: asyncio.TimerHandle | None = None

    def before_write(self) -> None:
        if not self._is_short:
            self._set_short(True)
            self._schedule_update(IDLE_CHECK_S)

    def watch_host(self, on: bool) -> None:
        """Turns one-second TCP keepalives on or off. They quickly reveal a failure of the peer's host."""
        self._is_watched = on
        if on:
            _set_keepalive(self._sock, WATCH_KEEPALIVE_S, WATCH_KEEPALIVE_S)
            self._set_short(_has_unacknowledged_data(self._sock))
            self._schedule_update(WATCH_GRACE_S)
        else:
            _set_keepalive(self._sock, KEEPALIVE_IDLE_S, KEEPALIVE_INTERVAL_S)
            self._update()

    def _update(self) -> None:
        if self._is_watched:
            self._set_short(True)
        elif _has_unacknowledged_data(self._sock):
            self._schedule_update(IDLE_CHECK_S)
        else:
            self._set_short(False)

    def _schedule_update(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._update)

    def _set_short(self, is_short: bool) -> None:
        self._is_short = is_short
        _set_timeout(self._sock, SEND_TIMEOUT_S if is_short else IDLE_TIMEOUT_S)


def _has_unacknowledged_data(sock: socket.socket) -> bool:
    try:
        queued_bytes = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4))
    except OSError, ValueError:  # the socket is closed, or the system isn't Linux
        return False
    return any(queued_bytes)


def _set_keepalive(sock: socket.socket, idle_s: int, interval_s: int) -> None:
    _set_option(sock, "TCP_KEEPIDLE", idle_s)
    _set_option(sock, "TCP_KEEPINTVL", interval_s)


def _set_timeout(sock: socket.socket, timeout_s: int) -> None:
    _set_option(sock, "TCP_USER_TIMEOUT", timeout_s * 1000)


def _set_option(sock: socket.socket, name: str, value: int) -> None:
    """Sets a TCP option, unless this system lacks it or the socket is closed."""
    if hasattr(socket, name):
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
