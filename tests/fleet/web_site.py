"""A web site for checks, on loopback at a free port."""

import ssl
import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


class WebSite:
    """Serves while used as a context manager. A path answers with its entry in `statuses`, or else 200."""

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self.statuses: dict[str, int] = {}
        self.requests: Counter[str] = Counter()
        self.authorizations: dict[str, str | None] = {}
        """The last header `Authorization` of each path."""
        site = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                site.requests[self.path] += 1
                site.authorizations[self.path] = self.headers["Authorization"]
                self.send_response(site.statuses.get(self.path, 200))
                self.send_header("Content-Length", "11")
                self.end_headers()
                self.wfile.write(b"all is well")

            def log_message(self, *_: Any) -> None:
                """Says nothing."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.socket.listen(256)
        if tls is not None:
            self._server.socket = tls.wrap_socket(
                self._server.socket, server_side=True, do_handshake_on_connect=False
            )
        self._server.handle_error = lambda *_: None  # type: ignore[method-assign]  # a probe hangs up when it knows enough
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self._server.server_address[1]}"

    def __enter__(self) -> WebSite:
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()
