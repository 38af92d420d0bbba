"""Sends readiness, status and watchdog messages to the agent's service manager with sd_notify(3).

The watchdog messages come from the event loop, so the manager restarts an agent that hangs. Daemons survive that
restart. They don't inherit this socket, but get their own from `agent.programs.supervisor.notify_socket`.
"""

import asyncio
import logging
import math
import os
import socket
import time
from collections.abc import Callable, Mapping

from agent.system.runtime.ticker import longer_when_idle, next_tick_at
from discovery.text import clean

logger = logging.getLogger(__name__)

STATUS_EVERY_S = 5.0
WATCHDOG_DIVISOR = 3
"""Number of keep-alive messages that are sent per watchdog timeout."""
STATUS_MAX = 200


class ServiceManager:
    """A client for the sd_notify socket. It is falsy, and sends nothing, if no service manager started the agent."""

    def __init__(self, environ: Mapping[str, str] | None = None) -> None:
        environ = os.environ if environ is None else environ
        address = environ.get("NOTIFY_SOCKET", "")
        self._address = abstract_address(address)
        self._status = ""
        for_this_process = environ.get("WATCHDOG_PID") in (None, "", str(os.getpid()))
        timeout_us = environ.get("WATCHDOG_USEC", "")
        has_watchdog = for_this_process and timeout_us.isascii() and timeout_us.isdigit()
        self.watchdog_s = int(timeout_us) / 1e6 if has_watchdog else 0.0
        """Time without a keep-alive message after which the manager kills the agent. 0 if there is no watchdog."""

    def __bool__(self) -> bool:
        return bool(self._address)

    def send(self, *lines: str) -> None:
        """Sends one sd_notify message without blocking. A failed send is not retried."""
        if not self._address:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
                sock.sendto("\n".join(lines).encode(), self._address)
        except OSError as error:
            logger.debug("notifying the service manager failed: %s", type(error).__name__)

    def ready(self) -> None:
        self.send("READY=1")

    def stopping(self, reason: str) -> None:
        self.send("STOPPING=1", f"STATUS={clean(reason)[:STATUS_MAX]}")

    async def report_status(self, status: Callable[[], str]) -> None:
        """Sends watchdog keep-alive messages until cancelled, and includes the status text when it has changed."""
        while self._address:
            keep_alive_s = self.watchdog_s / WATCHDOG_DIVISOR if self.watchdog_s else math.inf
            every_s = min(longer_when_idle(STATUS_EVERY_S), keep_alive_s)
            lines = ["WATCHDOG=1"]
            status_text = clean(status())[:STATUS_MAX]
            if status_text != self._status:
                self._status = status_text
                lines.append(f"STATUS={status_text}")
            self.send(*lines)
            now_s = time.monotonic()
            await asyncio.sleep(next_tick_at(now_s, every_s, soonest=0.1) - now_s)


def abstract_address(name: str) -> str:
    """Converts a leading `@` in a socket name to the NUL byte that marks an abstract Unix socket."""
    return "\0" + name[1:] if name.startswith("@") else name
