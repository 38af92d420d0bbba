"""System information of this host: hostname, operating system and uptime."""

from __future__ import annotations

import contextlib
import platform
import socket
import time

from agent.process.process_id import TICKS_A_S, stat_of
from discovery.host_facts import HOSTNAME_MAX, OS_MAX, HostFacts


def host_facts() -> HostFacts:
    """Returns the current facts."""
    return HostFacts(_printable(socket.gethostname())[:HOSTNAME_MAX], _system()[:OS_MAX], uptime_ms())


def uptime_ms() -> int:
    """Returns the milliseconds since the boot; in a container, since its first process started."""
    up_s = time.clock_gettime(time.CLOCK_BOOTTIME)
    first = stat_of(1)
    if first is not None:
        up_s = min(up_s, max(0.0, up_s - first.start / TICKS_A_S))
    return round(up_s * 1000)


def _system() -> str:
    """Returns text like `Debian GNU/Linux 12`, without the code name and other additions in brackets."""
    with contextlib.suppress(OSError):
        release = platform.freedesktop_os_release()
        named = " ".join(filter(None, (release.get("NAME"), release.get("VERSION_ID"))))
        return _printable(named or release.get("PRETTY_NAME", ""))
    return _printable(f"{platform.system()} {platform.release()}")


def _printable(text: str) -> str:
    return "".join(char for char in text if char.isprintable()).strip()
