"""System information of this host: hostname, operating system and uptime."""

import logging
import os
import re
import socket
import time
from collections.abc import Iterable
from pathlib import Path

from agent.system.files.path_calls import call_on_path
from agent.system.processes.process_id import TICKS_PER_S, stat_of
from discovery.error_log import log_and_ignore
from discovery.host_facts import HOSTNAME_MAX, OS_MAX, USER_MAX, HostFacts
from discovery.text import clean, os_text

logger = logging.getLogger(__name__)

OS_RELEASE = (Path("/etc/os-release"), Path("/usr/lib/os-release"))
LOCAL_TIME = "/etc/localtime"
_ASSIGNMENT = re.compile(rb"""(\w+)=(["']?)(.*)\2""")
_ESCAPED = re.compile(rb"""\\([\\$"'`])""")


def host_facts(system: str, user: str) -> HostFacts:
    """Returns this host's name and uptime, together with the operating system name `system` and the agent's `user`."""
    name = clean(host_name()).strip()[:HOSTNAME_MAX]
    return HostFacts(name, system[:OS_MAX], uptime_ms(), user[:USER_MAX])


def host_name() -> str:
    """Returns the name of this host as text."""
    return os_text(socket.gethostname())


def timezone_name() -> str:
    """Returns the name of this host's time zone, such as `Europe/Berlin`, or "" if it can't be determined."""
    name = os.environ.get("TZ", "").removeprefix(":") or LOCAL_TIME
    try:
        if name == LOCAL_TIME and not Path(name).exists():
            return "UTC"
        if name == LOCAL_TIME:
            is_link = Path(name).is_symlink()
            name = str(Path(name).readlink()) if is_link else Path("/etc/timezone").read_text("ascii").strip()
    except OSError, ValueError:
        return ""
    return os_text(re.sub(r".*zoneinfo/(posix/|right/)?", "", name))[:64]


def user_home() -> Path:
    """Returns this user's home directory. Unlike `Path.home`, this doesn't raise if /etc/passwd is unreadable."""
    return Path(os.path.expanduser("~"))  # noqa: PTH111


def uptime_ms() -> int:
    """Returns the milliseconds since the boot; in a container, since its first process started."""
    up_s = time.clock_gettime(time.CLOCK_BOOTTIME)
    init_stat = stat_of(1)
    if init_stat is not None:
        up_s = min(up_s, max(0.0, up_s - init_stat.start / TICKS_PER_S))
    return round(up_s * 1000)


async def read_system_name() -> str:
    """Returns the operating system's name and version, or the kernel's if reading os-release hangs."""
    with log_and_ignore(logger, "reading os-release", OSError):
        return await call_on_path(OS_RELEASE[0], system_name)
    return system_name(())


def system_name(files: Iterable[Path] = OS_RELEASE) -> str:
    """Returns the operating system's name and version without its code name, such as `Debian GNU/Linux 12`."""
    for file in files:
        with log_and_ignore(logger, "reading os-release", OSError):
            release = _parse_release(file.read_bytes())
            return clean(f"{release.get('NAME', 'Linux')} {release.get('VERSION_ID', '')}").strip()
    system = os.uname()
    return clean(f"{system.sysname} {system.release}")


def _parse_release(content: bytes) -> dict[str, str]:
    """Parses os-release(5). `platform.freedesktop_os_release` fails at a byte that is not UTF-8."""
    matches = (_ASSIGNMENT.fullmatch(line.strip()) for line in content.splitlines())
    return {
        match[1].decode(): _ESCAPED.sub(rb"\1", match[3]).decode(errors="backslashreplace")
        for match in matches
        if match
    }
