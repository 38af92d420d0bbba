"""An HTTP server that receives and keeps alert notifications, on 127.0.0.1 at a free port."""

import json
import re
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from tests.waiting import wait_until

ALERT = re.compile(r"alert (\w+)\)")


class AlertReceiver:
    """Receives notifications while used as a context manager. `received` has each with `at` (monotonic), `id` and
    `word`. A test may set the answer's `status`, its delay (`delay_s`) and its `retry_after`. `pings` counts GET
    requests, which get `ping_answer`."""

    def __init__(self, port: int = 0) -> None:
        self.received: list[dict[str, Any]] = []
        self.status = 200
        self.refused = 0
        self.delay_s = 0.0
        self.retry_after = ""
        self.pings = 0
        self.ping_answer = b""
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                at = time.monotonic()
                printed = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                receiver.refused += receiver.status != 200
                if receiver.status == 200:
                    found = ALERT.search(printed["message"])
                    word = {"failure": "firing", "success": "over"}.get(printed["type"], printed["type"])
                    receiver.received.append({**printed, "at": at, "id": found and found[1], "word": word})
                time.sleep(receiver.delay_s)
                self.send_response(receiver.status)
                if receiver.retry_after:
                    self.send_header("Retry-After", receiver.retry_after)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def do_GET(self) -> None:
                receiver.pings += 1
                self.send_response(200 if receiver.ping_answer else 204)
                self.end_headers()
                self.wfile.write(receiver.ping_answer)

            def log_message(self, *_: Any) -> None:
                """Says nothing."""

        self._server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
        self._server.daemon_threads = True
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)

    @property
    def url(self) -> str:
        return f"json://127.0.0.1:{self._server.server_address[1]}/hook"

    def __enter__(self) -> AlertReceiver:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def of(self, text: str, word: str = "firing") -> list[dict[str, Any]]:
        """Returns the notifications of this kind that have the text in their message."""
        return [
            printed
            for printed in list(self.received)
            if printed["word"] == word and text in printed["message"]
        ]

    def wait(
        self, text: str, word: str = "firing", count: int = 1, timeout_s: float = 60.0
    ) -> dict[str, Any]:
        """Waits for the notification number `count` of this kind and text, and returns it."""
        wait_until(
            lambda: len(self.of(text, word)) >= count,
            lambda: f"{word} of {text} told {count} times: {self.received}",
            timeout_s,
        )
        return self.of(text, word)[count - 1]

    def duplicates(self) -> list[tuple[Any, str]]:
        """Returns (id, word) of every notification that came more than once."""
        words = Counter((printed["id"], printed["word"]) for printed in self.received if printed["id"])
        return [key for key, count in words.items() if count > 1]
