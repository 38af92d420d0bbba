"""Takes the reports of `qd heartbeat` on this host. It exists only while the spec has a heartbeat."""

from __future__ import annotations

import asyncio
import contextlib
import grp
import os
import shutil
import socket
import stat
import time
from collections.abc import Callable, Iterable
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.checks.heartbeat_runs import with_report
from agent.checks.reports import Runs
from agent.context.node_context import NodeContext
from agent.core.rights import OBSERVE
from agent.process.event_log import wall_ms
from agent.process.home.heartbeat_spool import (
    IN_USE,
    REPORT_MAX_BYTES,
    SOCKET,
    SPOOL,
    SYSTEM_FOLDER,
    Answer,
    Report,
    heartbeat_folder,
    socket_path,
)
from agent.process.home.host_home import GROUP
from agent.process.system.os_info import timezone_name
from agent.process.tasks import Tasks
from discovery.errors import Refused

CLIENTS_MAX = 64
CLIENT_S = 10.0
FILES_MAX = 10_000
UNKNOWN_KEPT_S = 86_400
"""Time for which a report waits for its heartbeat: an agent that was away gets the newest spec only after its start."""


class RunStore(NamedTuple):
    """The calls that keep the runs of this host. `require` raises Refused for a heartbeat that it may not report."""

    require: Callable[[str], object]
    get: Callable[[str], Runs]
    put: Callable[[str, Runs], None]


class HeartbeatInbox:
    """Listens on the socket, and empties the spool. The modes of the folder decide who may report."""

    def __init__(self, context: NodeContext, store: RunStore) -> None:
        self._store = store
        self._with_lines = context.settings.max_role != OBSERVE
        self._folder = heartbeat_folder(context.home, context.place.path)
        self._tasks = Tasks("heartbeats")
        self._clients = Tasks("heartbeats", expected=(OSError, msgspec.MsgspecError))
        self._tasks.keep_running(self._serve)

    def spec_changed(self) -> None:
        self._tasks.guard(self._take)(None)

    async def close(self) -> None:
        """Stops listening. Reports wait in the spool from now on."""
        await self._tasks.close()
        await self._clients.close()

    def remove(self) -> None:
        """Removes the folder, so that `qd heartbeat` knows that there is no heartbeat."""
        shutil.rmtree(self._folder, ignore_errors=True)

    async def _serve(self) -> None:
        with socket.socket(socket.AF_UNIX) as listening, contextlib.ExitStack() as stack:
            self._listen(listening)
            bound = (self._folder / SOCKET).stat()
            stack.callback(self._unlink_socket, bound)
            self._take(None)
            while True:
                client, _ = await asyncio.get_running_loop().sock_accept(listening)
                if len(self._clients) < CLIENTS_MAX:
                    self._clients.spawn(self._answer(client))
                else:
                    client.close()  # its report is in the spool

    def _listen(self, listening: socket.socket) -> None:
        """Makes folder and socket. The group may add files to the spool, but not read or delete those of others."""
        folder, group = self._folder, -1
        (folder / SPOOL).mkdir(0o700, parents=True, exist_ok=True)
        (folder / IN_USE).touch(0o600)
        if SYSTEM_FOLDER in folder.parents:
            with contextlib.suppress(KeyError):
                group = grp.getgrnam(GROUP).gr_gid
        (folder / SOCKET).unlink(missing_ok=True)
        with socket_path(folder) as path:
            listening.bind(path)
        modes = {folder / SOCKET: 0o660, folder / SPOOL: 0o1770, folder: 0o750}
        if group >= 0:
            modes |= {folder.parent: 0o750, SYSTEM_FOLDER: 0o750}
        for each, mode in modes.items():
            os.chown(each, -1, group)
            each.chmod(mode if group >= 0 else mode & 0o700)
        listening.setblocking(False)
        listening.listen(CLIENTS_MAX)

    def _unlink_socket(self, bound: os.stat_result) -> None:
        """Removes the socket, unless the inbox of a later spec has made a new one."""
        with contextlib.suppress(OSError):
            if os.path.samestat((self._folder / SOCKET).stat(), bound):
                (self._folder / SOCKET).unlink()

    async def _answer(self, client: socket.socket) -> None:
        loop, data = asyncio.get_running_loop(), b""
        with client:
            async with asyncio.timeout(CLIENT_S):
                while not data.endswith(b"\n") and (
                    more := await loop.sock_recv(client, REPORT_MAX_BYTES - len(data))
                ):
                    data += more
            report = _decoded(data)
            refused = self._take(report)
            answer = Answer(refused.code, refused.sentence) if refused else Answer()
            if report is not None:
                await loop.sock_sendall(client, msgspec.json.encode(answer))

    def _take(self, sent: Report | None) -> Refused | None:
        """Takes a report together with those in the spool, so that a failure which a good run has followed raises no alert.
        Returns the refusal of the report that was sent."""
        files = self._spooled()
        by_name: dict[str, list[Report]] = {}
        for report in filter(None, [*files.values(), sent]):
            by_name.setdefault(report.name, []).append(report)
        refusals = {name: why for name, reports in by_name.items() if (why := self._store_all(name, reports))}
        waiting = refusals.keys() - {sent.name if sent else None}
        for path, found in files.items():
            with contextlib.suppress(OSError):
                if (
                    found is None
                    or found.name not in waiting
                    or path.lstat().st_mtime < time.time() - UNKNOWN_KEPT_S
                ):
                    path.unlink()
        return refusals.get(sent.name) if sent else None

    def _store_all(self, name: str, reports: Iterable[Report]) -> Refused | None:
        try:
            self._store.require(name)
            runs = before = self._store.get(name)
            for report in reports:
                runs = with_report(runs, report, wall_ms(), with_lines=self._with_lines)
            if runs != before:
                self._store.put(name, msgspec.structs.replace(runs, timezone=timezone_name()))
        except Refused as why:
            return why
        return None

    def _spooled(self) -> dict[Path, Report | None]:
        """Returns the report in each file; None for one that has none. Files that are being written begin with a dot."""
        try:
            paths = [
                path for path in islice((self._folder / SPOOL).iterdir(), FILES_MAX) if path.name[0] != "."
            ]
        except OSError:
            return {}
        return {path: _decoded(_content(path)) for path in paths}


def _content(path: Path) -> bytes:
    """Reads a file that a member of the group may have made: never through a link, and never waiting."""
    with contextlib.suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            if stat.S_ISREG(os.fstat(descriptor).st_mode):
                return os.read(descriptor, REPORT_MAX_BYTES)
        finally:
            os.close(descriptor)
    return b""


def _decoded(data: bytes) -> Report | None:
    try:
        return msgspec.json.decode(data, type=Report)
    except (msgspec.MsgspecError, UnicodeError, RecursionError):
        return None
