"""Lists the users who are logged in to this host."""

import asyncio
import logging
import time

lazy import psutil

from agent.host.services.systemd.systemd_dbus import find_bus, open_systemd
from agent.protocol.lists.host_details import ListedLogin
from agent.protocol.lists.listing import Query, Report, UnreadSource
from agent.system.processes.reader import Reader, ReaderFailed
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable
from discovery.text import os_text

logger = logging.getLogger(__name__)

READ_TIMEOUT_S = 2.5
UTMP = Reader("agent.host.logins:read_utmp", Query, list[ListedLogin], is_heavy=False)


async def read_logins(query: Query) -> Report[ListedLogin]:
    """Returns logind's sessions, because Debian 13 has no utmp. Reads utmp on a host without logind."""
    with log_and_ignore(logger, "listing logind's sessions", Refused, Unreachable, OSError):
        bus = await find_bus(own=False)
        if bus is not None:
            async with asyncio.timeout(READ_TIMEOUT_S), open_systemd(bus) as manager:
                sessions = await manager.sessions()
            return Report(
                [
                    ListedLogin(
                        user=session["Name"],
                        terminal=session["TTY"] or None,
                        remote=session["RemoteHost"] or None,
                        since_ms=_ms_since(session["Timestamp"] / 1e6),
                    )
                    for session in sessions
                    # The other classes are cron jobs and the like. A closing session has only leftover processes.
                    if session["Class"].startswith("user") and session["State"] != "closing"
                ]
            )
    try:
        return Report(await UTMP.run(query, READ_TIMEOUT_S))
    except ReaderFailed as error:
        return Report([], unread=[UnreadSource("logins", f"logins are not shown: {error}")])


def read_utmp(query: Query) -> list[ListedLogin]:
    return [
        ListedLogin(
            user=os_text(login.name),
            terminal=os_text(login.terminal or "") or None,
            remote=os_text(login.host or "") or None,
            since_ms=_ms_since(login.started),
        )
        for login in psutil.users()
    ]


def _ms_since(unix_s: float) -> int:
    return max(0, round((time.time() - unix_s) * 1000))
