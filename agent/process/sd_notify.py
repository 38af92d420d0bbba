"""Notifications to the service manager that started this agent, by systemd's protocol sd_notify(3).

The event loop itself reports that it runs, so a manager restarts an agent that hangs; the daemons survive that. Without a
manager nothing is sent. Daemons have their own sockets (`agent.programs.supervisor.notify_socket`), and don't get this one.
"""

from __future__ import annotations

import asyncio
import math
import os
import socket
import time
from collections.abc import Callable, Mapping

from agent.process.event_log import without_controls
from agent.process.ticker import due, longer_when_idle

STATUS_EVERY_S = 5.0
WATCHDOG_DIVISOR = 3
"""Notifications within the time after which the manager considers the agent hanging."""
STATUS_MAX = 200


class ServiceManager:
    """The manager that supervises this process; False if there is none."""

    def __init__(self, environ: Mapping[str, str] | None = None) -> None:
        environ = os.environ if environ is None else environ
        address = environ.get("NOTIFY_SOCKET", "")
        self._address = abstract_address(address)
        self._status = ""
        for_this_process = environ.get("WATCHDOG_PID") in (None, "", str(os.getpid()))
        limit = environ.get("WATCHDOG_USEC", "")
        self.watchdog_s = (
            int(limit) / 1e6 if for_this_process and limit.isascii() and limit.isdigit() else 0.0
        )
        """Time without a notification after which the manager ends the agent; 0: never."""

    def __bool__(self) -> bool:
        return bool(self._address)

    def send(self, *lines: str) -> None:
        """Sends one message. If it is lost, nothing is done: the next one has the same content."""
        if not self._address:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
                sock.sendto("\n".join(lines).encode(), self._address)
        except OSError:
            pass

    def ready(self) -> None:
        self.send("READY=1")

    def stopping(self, why: str) -> None:
        self.send("STOPPING=1", f"STATUS={without_controls(why)[:STATUS_MAX]}")

    async def report_status(self, status: Callable[[], str]) -> None:
        """Reports regularly that the loop runs, and the status whenever that has changed."""
        while self._address:
            every_s = min(longer_when_idle(STATUS_EVERY_S), self.watchdog_s / WATCHDOG_DIVISOR or math.inf)
            lines = ["WATCHDOG=1"]
            if (now := without_controls(status())[:STATUS_MAX]) != self._status:
                self._status = now
                lines.append(f"STATUS={now}")
            self.send(*lines)
            now_s = time.monotonic()
            await asyncio.sleep(due(now_s, every_s, soonest=0.1) - now_s)


def abstract_address(name: str) -> str:
    """Returns the name for the socket calls, with a NUL byte in the place of `@`."""
    return "\0" + name[1:] if name.startswith("@") else name
