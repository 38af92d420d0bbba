"""Time until the message about a frozen host arrives, beyond the `for` of its rule, and the cost of having a contact."""

from __future__ import annotations

import json
import queue
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

from agent.core.spec.alert_rules import for_ms
from agent.core.spec.builtin_alerts import BUILTIN
from bench.figures import Figure
from bench.fleet import BIN, Agent, Fleet, Hangar, environment
from bench.idle import BAR_RSS, memory_mb, run_time_s

FOR_S = for_ms(BUILTIN["host down"]) / 1000
BAR_S = 10.0
REST_S, WINDOW_S = 10.0, 30.0


def measure(hangar: Hangar) -> Iterator[Figure]:
    for size in (4, 2):
        fleet = hangar.empty()
        agents = fleet.boot(size)
        with Phone() as phone:
            _qd(fleet, "contacts", "add", "phone", f"json://127.0.0.1:{phone.server_port}/")
            time.sleep(REST_S)
            if size == 4:
                yield from _idle(agents, WINDOW_S if not hangar.quick else 5.0)
            for who in ("another host", "the sender"):
                took = [
                    _freeze(fleet, phone, of_sender=who == "the sender") for _ in range(hangar.runs(3, 1))
                ]
                name = f"SIGSTOP of {who} → `host down` arrives, beyond its {FOR_S:.0f} s, n = {size}"
                yield Figure(name, "s", took, BAR_S)


def _idle(agents: list[Agent], window_s: float) -> Iterator[Figure]:
    """The agents that started first are the sender and the one that stands by."""
    before = [run_time_s(agent.pid) for agent in agents]
    time.sleep(window_s)
    cpu = [
        100 * (run_time_s(agent.pid) - ran_s) / window_s for agent, ran_s in zip(agents, before, strict=True)
    ]
    sizes = [memory_mb(agent.pid)["Rss"] for agent in agents]
    for who, part in (("sends or stands by", slice(2)), ("does neither", slice(2, None))):
        yield Figure(f"idle agent with a contact, which {who}: RSS", "MB", sizes[part], BAR_RSS)
        yield Figure(f"idle agent with a contact, which {who}: processor time", "% of a core", cpu[part])


def _freeze(fleet: Fleet, phone: Phone, *, of_sender: bool) -> float:
    (test,) = json.loads(_qd(fleet, "alerts", "--test", "host down", "--json"))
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


def _qd(fleet: Fleet, *words: str) -> bytes:
    argv = [str(BIN / "qd"), *words, "--home", str(fleet.home.root)]
    return subprocess.run(
        argv, env=environment(fleet.home), check=True, capture_output=True, timeout=60
    ).stdout


class Phone(HTTPServer):
    """Takes `json://` messages on 127.0.0.1 while used as a context manager."""

    def __init__(self) -> None:
        titles = self._titles = queue.Queue[tuple[str, float]]()

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                titles.put((message["title"], time.monotonic()))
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
            found, at = self._titles.get(timeout=120)
            if found == title:
                return at
