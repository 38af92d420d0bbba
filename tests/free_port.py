"""Finds a port for a server that a test starts."""

import atexit
import contextlib
import random
import socket

PORTS = range(10_000, 32_768)
"""Ports below those that Linux gives to programs which ask for any. So no other program takes one before the server does."""


def free_port() -> int:
    """Returns a port of this machine that nobody uses, and that no other test gets while this process runs."""
    for port in random.SystemRandom().sample(PORTS, min(len(PORTS), 1000)):
        with contextlib.suppress(OSError):
            _reserve(port)  # first, because the probe occupies the port for a moment
            _require_unused(port)
            return port
    raise OSError("no free port")


def _require_unused(port: int) -> None:
    for protocol in (socket.SOCK_STREAM, socket.SOCK_DGRAM):  # an agent needs both
        with socket.socket(type=protocol) as probe:
            probe.bind(("127.0.0.1", port))


def _reserve(port: int) -> None:
    """Raises OSError if the port is reserved. A port looks unused until its server starts, and while a test restarts
    that server. An abstract Unix socket is a lock that all users share and that ends with its process."""
    lock = socket.socket(socket.AF_UNIX)
    atexit.register(lock.close)
    lock.bind(f"\0quarterdeck-test-port-{port}")
