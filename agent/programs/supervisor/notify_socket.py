"""Receives a daemon's notifications by systemd's sd_notify protocol: datagrams of `NAME=VALUE` lines.

The socket has an abstract name that only the daemon gets. A restarted agent binds the same name, so running daemons can
still reach it. The kernel supplies the sender's uid, and only root, the agent's user and the daemon's user are
accepted. A daemon that sends too much blocks until the agent reads again.
"""

import array
import asyncio
import contextlib
import math
import os
import socket
import struct
from collections.abc import Callable

import msgspec

from agent.protocol.daemon_health import DaemonHealth
from agent.system.runtime.sd_notify import abstract_address
from agent.text.masking import Masked, Source, mask
from discovery.text import clean
from discovery.time_units import HOUR_S

DATAGRAM_MAX_BYTES = 4096
STATUS_MAX = 256
REASON_MAX = 200
EXTENSION_MAX_S = HOUR_S
"""The longest extension by one EXTEND_TIMEOUT_USEC."""
ERRNO_MAX = 4095
"""Highest error number of Linux (MAX_ERRNO)."""
READS_PER_EVENT = 16
"""Maximum number of datagrams to read before yielding to the event loop."""
QUEUE_MAX = 64
"""Maximum number of reads in `drain`. Exceeds the kernel's queue length (net.unix.max_dgram_qlen)."""
RATE_LIMIT = 200
"""Maximum number of datagrams to read per RATE_WINDOW_S."""
RATE_WINDOW_S = 1.0
_CREDENTIALS = struct.Struct("3i")


class Notification(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed sd_notify datagram. A field is None or False if the datagram doesn't set it."""

    ready: bool = False
    reloading: bool = False
    stopping: bool = False
    watchdog: bool = False
    watchdog_trigger: bool = False
    """True for WATCHDOG=trigger, with which the daemon requests an immediate watchdog timeout."""
    status: str | None = None
    main_pid: int | None = None
    extend_s: float | None = None
    watchdog_s: float | None = None
    """New watchdog period; 0 is no watchdog."""
    error_number: int | None = None
    """The error number that a failing daemon sends with ERRNO= before it exits."""
    health: tuple[DaemonHealth, str] | None = None
    saturation: float | None = None
    code_changed: bool = False
    """True for X_QD_CODE_CHANGED=1: the source files of the daemon's class have changed since it loaded them."""
    snapshot: str | None = None
    """The value of X_QD_SNAPSHOT: `saved` if the daemon has saved a snapshot or will, and otherwise an error message."""


def parse(data: bytes) -> tuple[Notification, int]:
    """Parses an sd_notify datagram of `NAME=VALUE` lines. Returns (notification, number of invalid lines).

    Names that start with `X_QD_` are Quarterdeck's extensions. Unknown names are ignored, as in systemd.
    """
    fields: dict[str, object] = {}
    invalid = 0
    for line in data.decode(errors="backslashreplace").split("\n"):
        if not line:
            continue
        name, equals, value = line.partition("=")
        if not equals:
            invalid += 1
            continue
        try:
            match name:
                case "READY":
                    fields["ready"] = value == "1"
                case "RELOADING":
                    fields["reloading"] = value == "1"
                case "STOPPING":
                    fields["stopping"] = value == "1"
                case "WATCHDOG" if value == "1":
                    fields["watchdog"] = True
                case "WATCHDOG":
                    fields["watchdog_trigger"] = value == "trigger"
                case "STATUS":
                    fields["status"] = _masked_status(value)[:STATUS_MAX]
                case "MAINPID":
                    fields["main_pid"] = _parse_positive(value, 2**31 - 1)
                case "EXTEND_TIMEOUT_USEC":
                    fields["extend_s"] = min(EXTENSION_MAX_S, _parse_positive(value, 2**64) / 1e6)
                case "WATCHDOG_USEC":
                    fields["watchdog_s"] = 0.0 if value == "0" else _parse_positive(value, 2**64) / 1e6
                case "ERRNO":
                    fields["error_number"] = _parse_positive(value, ERRNO_MAX)
                case "X_QD_HEALTH":
                    health, _, reason = value.partition(":")
                    fields["health"] = (
                        DaemonHealth(health.strip()),
                        _masked_status(reason).strip()[:REASON_MAX],
                    )
                case "X_QD_SATURATION":
                    saturation = float(value)
                    if math.isnan(saturation):
                        raise ValueError("not a number")
                    fields["saturation"] = min(1.0, max(0.0, saturation))
                case "X_QD_CODE_CHANGED":
                    fields["code_changed"] = value == "1"
                case "X_QD_SNAPSHOT" if value == "saved":  # Masking must not alter this keyword.
                    fields["snapshot"] = value
                case "X_QD_SNAPSHOT":
                    fields["snapshot"] = _masked_status(value).strip()[:REASON_MAX]
        except ValueError:
            invalid += 1
    return Notification(**fields), invalid  # type: ignore[arg-type]


def _masked_status(text: str) -> Masked:
    """Masks secrets and removes control characters, because a daemon's status is shown to all roles and in alerts."""
    return mask(Source.DAEMON_STATUS, clean(text))


def _parse_positive(text: str, maximum: int) -> int:
    """Parses a decimal integer from 1 to `maximum`. Raises ValueError for anything else."""
    if not (text.isascii() and text.isdigit() and len(text) <= 20 and 0 < int(text) <= maximum):
        raise ValueError(f"not a number: {text[:32]}")
    return int(text)


def socket_name(node_id: str, daemon: str, token: str, kind: str) -> str:
    """Returns the name of a daemon's abstract Unix socket, at most 108 bytes long. `@` stands for the leading NUL byte."""
    return f"@quarterdeck/{node_id}/{daemon}/{token}{kind}"


class NotifySocket:
    """Receives the notifications of one daemon, and passes each one to `on_notification`."""

    def __init__(self, name: str, uids: set[int], on_notification: Callable[[Notification], None]) -> None:
        """Binds the socket and accepts datagrams of the users in `uids`. Raises OSError if the name is taken."""
        self.name = name
        self.received = self.invalid = self.foreign = self.pauses = 0
        self._uids = uids
        self._on_notification = on_notification
        self._loop = asyncio.get_running_loop()
        self._window_start = 0.0
        self._reads_in_window = 0
        self._resume_timer: asyncio.TimerHandle | None = None
        self._sock = socket.socket(
            socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC
        )
        try:
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
            self._sock.bind(abstract_address(name))
        except BaseException:
            self._sock.close()
            raise
        self._loop.add_reader(self._sock, self._on_readable)

    def close(self) -> None:
        """Closes the socket and discards queued datagrams. Safe to call twice."""
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        if self._sock.fileno() >= 0:
            self._loop.remove_reader(self._sock)
            self._sock.close()

    def drain(self) -> None:
        """Reads all queued datagrams, such as the last ones from a process that has exited."""
        for _ in range(QUEUE_MAX):
            if self._sock.fileno() < 0 or not self._receive():
                return

    def _on_readable(self) -> None:
        now = self._loop.time()
        if now - self._window_start >= RATE_WINDOW_S:
            self._window_start = now
            self._reads_in_window = 0
        for _ in range(READS_PER_EVENT):
            if self._sock.fileno() < 0 or not self._receive():
                return
            self._reads_in_window += 1
            if self._reads_in_window >= RATE_LIMIT:
                self._pause()
                return

    def _pause(self) -> None:
        """Throttles a daemon that sends too many notifications, by not reading until the rate-limit window ends.

        The kernel's queue fills up meanwhile, and the sender blocks.
        """
        if self._sock.fileno() >= 0:
            self.pauses += 1
            self._loop.remove_reader(self._sock)
            self._resume_timer = self._loop.call_at(self._window_start + RATE_WINDOW_S, self._resume)

    def _resume(self) -> None:
        self._resume_timer = None
        self._loop.add_reader(self._sock, self._on_readable)

    def _receive(self) -> bool:
        """Reads and handles one datagram. Returns False if there is none."""
        ancillary_size = socket.CMSG_SPACE(_CREDENTIALS.size)
        flags = socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
        try:
            data, ancillary, received_flags, _ = self._sock.recvmsg(DATAGRAM_MAX_BYTES, ancillary_size, flags)
        except BlockingIOError, InterruptedError:
            return False
        except OSError:
            self.invalid += 1
            return False

        uid = -1
        for level, kind, value in ancillary:
            if level == socket.SOL_SOCKET and kind == socket.SCM_CREDENTIALS:
                _, uid, _ = _CREDENTIALS.unpack_from(value)
            elif level == socket.SOL_SOCKET and kind == socket.SCM_RIGHTS:
                _close_descriptors(value)

        if uid not in self._uids:
            self.foreign += 1
        elif received_flags & socket.MSG_TRUNC or not data:
            self.invalid += 1
        else:
            notification, invalid = parse(data)
            self.invalid += invalid
            self.received += 1
            self._on_notification(notification)
        return True


def _close_descriptors(value: bytes) -> None:
    """Closes descriptors that came with a datagram. The agent has no use for them."""
    fds = array.array("i")
    fds.frombytes(value[: len(value) - len(value) % fds.itemsize])
    for fd in fds:
        with contextlib.suppress(OSError):
            os.close(fd)
