"""A TCP relay that makes a local port look like a distant one. It limits no bandwidth and loses no packets."""

import contextlib
import queue
import socket
import socketserver
import threading
import time
from collections.abc import Iterator

ROUND_TRIP_S = 0.1


@contextlib.contextmanager
def delay_relay(port: int, listen: tuple[str, int] = ("127.0.0.1", 0)) -> Iterator[int]:
    """Yields the port of `listen`, which leads to `port`, with a round trip of `ROUND_TRIP_S`."""

    class Relay(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            time.sleep(ROUND_TRIP_S)  # TCP's handshake
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as far:
                back = threading.Thread(target=_forward, args=(far, self.request), daemon=True)
                back.start()
                _forward(self.request, far)
                back.join()

    with socketserver.ThreadingTCPServer(listen, Relay) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def _forward(source: socket.socket, target: socket.socket) -> None:
    """Passes on everything that `source` receives, including its end, half a round trip later."""
    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    in_flight: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def receive() -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(2**18):
                in_flight.put((time.monotonic(), data))
        in_flight.put((time.monotonic(), b""))

    threading.Thread(target=receive, daemon=True).start()
    with contextlib.suppress(OSError):
        while True:
            received_at, data = in_flight.get()
            time.sleep(max(0, received_at + ROUND_TRIP_S / 2 - time.monotonic()))
            if not data:
                break
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)
