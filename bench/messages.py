"""Time until the message about a frozen host arrives, beyond the `for` of its rule."""

import json
import queue
import signal
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from agent.alerts.track.timers import FLAP_DELAY_S
from agent.spec.alert_rules import for_ms
from agent.spec.builtin_alerts import BUILTIN
from bench.figures import Figure
from bench.fleet import Fleet, Hangar

FOR_S = for_ms(BUILTIN["host down"]) / 1000
BAR_S = 10.0
REST_S = 10.0
TIMEOUT_S = FLAP_DELAY_S + 60
"""A host that is frozen repeatedly counts as flapping, which delays the resolution of its alert."""


def measure(hangar: Hangar) -> Iterator[Figure]:
    for size in (4, 2):
        fleet = hangar.empty()
        fleet.boot(size)
        with Phone() as phone:
            fleet.qd("contacts", "add", "phone", f"json://127.0.0.1:{phone.server_port}/")
            time.sleep(REST_S)
            for who in ("another host", "the sender"):
                took = [
                    _freeze(fleet, phone, of_sender=who == "the sender") for _ in range(hangar.runs(3, 1))
                ]
                name = f"SIGSTOP of {who} → `host down` arrives, beyond its {FOR_S:.0f} s, n = {size}"
                yield Figure(name, "s", took, BAR_S)


def _freeze(fleet: Fleet, phone: Phone, *, of_sender: bool) -> float:
    (test,) = json.loads(fleet.qd("alerts", "--test", "host down", "--json"))
    victim = next(agent for agent in fleet.running() if (agent.name == test["by"]) == of_sender)
    began = time.monotonic()
    victim.process.send_signal(signal.SIGSTOP)
    try:
        took_s = phone.wait(f"host down: {victim.name}") - began - FOR_S
    finally:
        victim.process.send_signal(signal.SIGCONT)
    phone.wait(f"over: host down: {victim.name}")
    fleet.settled()
    time.sleep(REST_S)
    return took_s


class Phone(ThreadingHTTPServer):
    """Takes `json://` messages, and requests of checks, on 127.0.0.1 while used as a context manager."""

    def __init__(self) -> None:
        titles = self._titles = queue.Queue[tuple[str, float]]()

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                titles.put((message["title"], time.monotonic()))
                self.do_GET()

            def do_GET(self) -> None:
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                """Says nothing."""

        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def wait(self, title: str) -> float:
        """Returns the time at which the next message with this title arrives."""
        while True:
            found, at = self._titles.get(timeout=TIMEOUT_S)
            if found == title:
                return at
