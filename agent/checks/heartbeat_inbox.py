"""Receives the reports of `qd heartbeat` on this host. Used only while the spec has a heartbeat."""

import asyncio
import errno
import grp
import logging
import os
import shutil
import socket
import stat
import time
from collections.abc import Callable, Container, Iterable, Mapping
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from agent.checks.heartbeat_runs import with_report
from agent.checks.reports import Runs
from agent.context.node_context import NodeContext
from agent.protocol.reading import Reading
from agent.protocol.rights import OBSERVE
from agent.spec.check_rules import good_statuses
from agent.spec.spec_file import CheckSpec
from agent.system.clocks.steady_clock import CLOCK, retention, steady_ms
from agent.system.files.disk_threads import writes_done
from agent.system.files.path_calls import call_on_path
from agent.system.home.heartbeat_spool import (
    IN_USE,
    REPORT_MAX_BYTES,
    SOCKET,
    SPOOL,
    SYSTEM_FOLDER,
    Report,
    ReportResponse,
    heartbeat_folder,
    socket_path,
)
from agent.system.home.host_home import GROUP
from agent.system.platform.os_info import timezone_name
from agent.system.runtime.tasks import Tasks
from discovery.error_log import log_and_ignore
from discovery.errors import Refused
from discovery.time_units import DAY_S

logger = logging.getLogger(__name__)

CLIENTS_MAX = 64
CLIENT_TIMEOUT_S = 10.0
FILES_MAX = 10_000
RETRY_S = 10.0
NO_REPORT = (errno.ENOENT, errno.ELOOP, errno.ENXIO, errno.EACCES)
"""Errors from opening a spool file that mean "skip it": the file is gone, a symlink, a socket, or another user's."""
UNKNOWN_KEPT_S = DAY_S
"""Retention of a report for an unknown heartbeat. An agent that was offline may not have the newest spec yet."""


class RunStore(NamedTuple):
    """Callbacks to read and write this host's heartbeat runs. `require` returns a heartbeat's spec, or raises Refused
    if this host may not report it."""

    require: Callable[[str], CheckSpec]
    get: Callable[[str], Runs]
    put: Callable[[str, Runs], None]


class HeartbeatInbox:
    """Receives heartbeat reports from a Unix socket and from a spool folder. File permissions decide who may report.

    The folder is outside the agent's state folder and may hang, so the event loop never accesses it directly."""

    def __init__(self, context: NodeContext, store: RunStore, removal: asyncio.Task[None] | None) -> None:
        """Starts listening once `removal`, the task in which a previous inbox deletes the same folder, has finished."""
        self._store = store
        self._with_lines = context.settings.max_role != OBSERVE
        self._folder = heartbeat_folder(context.home, context.folder.path)
        self._bound: os.stat_result | None = None
        self._taking = asyncio.Lock()
        self._retry: asyncio.Task[None] | None = None
        self.spool = Reading[dict[Path, Report | None]]("heartbeats", {})
        """The latest scan of the spool folder: the report in each file, or None for an invalid file."""
        self._tasks = Tasks("heartbeats")
        self._clients = Tasks("heartbeats", expected=(OSError, msgspec.MsgspecError))
        self._tasks.keep_running(partial(self._serve, removal))

    def spec_changed(self) -> None:
        self._tasks.spawn(self._take(None))

    async def close(self, *, remove: bool = False) -> None:
        """Stops listening, so that later reports wait in the spool folder.

        With `remove`, also deletes the folder, from which `qd heartbeat` concludes that the spec has no heartbeat.
        """
        await self._tasks.close()
        await self._clients.close()
        with log_and_ignore(logger, "cleaning up the heartbeat inbox", OSError):
            await call_on_path(
                self._folder, partial(shutil.rmtree, self._folder) if remove else self._unlink_socket
            )

    async def _serve(self, removal: asyncio.Task[None] | None) -> None:
        if removal is not None:
            await asyncio.wait([removal])
        while (listening := await self._open()) is None:  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)
        with listening:
            await self._take(None)
            while True:
                client, _ = await asyncio.get_running_loop().sock_accept(listening)
                if len(self._clients) < CLIENTS_MAX:
                    self._clients.spawn(self._serve_client(client))
                else:
                    client.close()  # its report is in the spool

    async def _open(self) -> socket.socket | None:
        with self.spool.attempt():
            return await call_on_path(self._folder, self._listen, discard=socket.socket.close)
        return None

    def _listen(self) -> socket.socket:
        """Creates the spool folder and the listening socket. Members of Quarterdeck's Unix group may add files, but not
        read or delete those of other users."""
        folder = self._folder
        group = -1
        (folder / SPOOL).mkdir(0o700, parents=True, exist_ok=True)
        (folder / IN_USE).touch(0o600)
        if SYSTEM_FOLDER in folder.parents:
            with log_and_ignore(logger, "looking up the heartbeat group", KeyError):
                group = grp.getgrnam(GROUP).gr_gid
        (folder / SOCKET).unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as listening:
            with socket_path(folder) as path:
                listening.bind(path)
            modes = {folder / SOCKET: 0o660, folder / SPOOL: 0o1770, folder: 0o750}
            if group >= 0:
                modes |= {folder.parent: 0o750, SYSTEM_FOLDER: 0o750}
            for each, mode in modes.items():
                os.chown(each, -1, group)
                each.chmod(mode if group >= 0 else mode & 0o700)
            self._bound = (folder / SOCKET).stat()
            listening.setblocking(False)
            listening.listen(CLIENTS_MAX)
            return listening.dup()

    def _unlink_socket(self) -> None:
        """Removes the socket file, unless a newer agent process has already replaced it."""
        if self._bound is not None and os.path.samestat((self._folder / SOCKET).stat(), self._bound):
            (self._folder / SOCKET).unlink()

    async def _serve_client(self, client: socket.socket) -> None:
        """Reads one report from a `qd heartbeat` connection, stores it, and responds."""
        loop = asyncio.get_running_loop()
        data = b""
        with client:
            async with asyncio.timeout(CLIENT_TIMEOUT_S):
                while not data.endswith(b"\n"):
                    chunk = await loop.sock_recv(client, REPORT_MAX_BYTES - len(data))
                    if not chunk:
                        break
                    data += chunk
            report = _decode_report(data)
            refused = await self._take(report)
            await writes_done()  # the response says that the report is saved
            response = ReportResponse(refused.code, refused.sentence) if refused else ReportResponse()
            if report is not None:
                await loop.sock_sendall(client, msgspec.json.encode(response))

    async def _take(self, sent: Report | None) -> Refused | None:
        """Stores all spooled reports and the report `sent` over the socket. Returns the error if `sent` was refused."""
        async with self._taking:
            with self.spool.attempt():
                self.spool.succeed(
                    await call_on_path(self._folder, partial(_read_spool, self._folder / SPOOL))
                )
            files = self.spool.value
            self.spool.value = {}
            refusals = self._store_by_heartbeat(filter(None, [*files.values(), sent]))
            # Refused reports wait for a newer spec, unless their sender gets the error now.
            waiting = set(refusals)
            if sent is not None:
                waiting.discard(sent.name)
            if files:
                await writes_done()  # a report leaves the spool only once it is saved
                with log_and_ignore(logger, "deleting processed heartbeat reports", OSError):
                    await call_on_path(self._folder, partial(_delete_processed, files, waiting))
        is_retrying = self._retry is not None and not self._retry.done()
        if self.spool.reason and not is_retrying:
            logger.debug("can't read the heartbeat spool; retrying every %s s", RETRY_S)
            self._retry = self._tasks.spawn(self._read_again())
        return refusals.get(sent.name) if sent else None

    def _store_by_heartbeat(self, reports: Iterable[Report]) -> dict[str, Refused]:
        """Stores reports with one write per heartbeat. Returns the error of each refused heartbeat, by name."""
        by_name: dict[str, list[Report]] = {}
        for report in reports:
            by_name.setdefault(report.name, []).append(report)
        refusals = {}
        for name, batch in by_name.items():
            error = self._store_all(name, batch)
            if error is None:
                logger.debug("heartbeat %s: accepted %s reports", name, len(batch))
            else:
                # An unknown name is arbitrary input, possibly a token, so it isn't logged.
                logger.debug("refused %s heartbeat reports: %s", len(batch), error.code)
                refusals[name] = error
        return refusals

    async def _read_again(self) -> None:
        while self.spool.reason:
            await asyncio.sleep(RETRY_S)
            await self._take(None)

    def _store_all(self, name: str, reports: Iterable[Report]) -> Refused | None:
        try:
            check = self._store.require(name)
            runs = before = self._store.get(name)
            for report in reports:
                good = (0,) if report.took_ms is None else good_statuses(check)
                runs = with_report(
                    runs, _in_steady_time(report), steady_ms(), with_lines=self._with_lines, good=good
                )
            if runs != before:
                self._store.put(name, msgspec.structs.replace(runs, timezone=timezone_name()))
        except Refused as error:
            return error
        return None


def _in_steady_time(report: Report) -> Report:
    """Returns the report with its times converted from the system clock, which may jump, to the agent's steady clock."""
    latest_ms = report.ended_at_ms or report.started_at_ms
    error_ms = latest_ms - CLOCK.from_system(latest_ms)
    return msgspec.structs.replace(
        report,
        started_at_ms=max(0, report.started_at_ms - error_ms),
        ended_at_ms=report.ended_at_ms and report.ended_at_ms - error_ms,
    )


def _read_spool(spool: Path) -> dict[Path, Report | None]:
    """Returns the report in each spool file, or None for an invalid file. Skips dot files, which are still being
    written."""
    paths = [path for path in islice(spool.iterdir(), FILES_MAX) if path.name[0] != "."]
    return {path: _decode_report(_content(path)) for path in paths}


def _content(path: Path) -> bytes:
    """Reads an untrusted spool file without following symlinks or blocking. Raises OSError on a disk error, so that the
    file isn't deleted as invalid."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError as error:
        if error.errno in NO_REPORT:
            return b""
        raise
    try:
        return os.read(descriptor, REPORT_MAX_BYTES) if stat.S_ISREG(os.fstat(descriptor).st_mode) else b""
    finally:
        os.close(descriptor)


def _delete_processed(files: Mapping[Path, Report | None], waiting: Container[str]) -> None:
    """Deletes processed spool files, except recent reports for the heartbeats named in `waiting`."""
    for path, found in files.items():
        with log_and_ignore(logger, "deleting a heartbeat report", OSError):
            if (
                found is None
                or found.name not in waiting
                or path.lstat().st_mtime < time.time() - retention(UNKNOWN_KEPT_S)
            ):
                path.unlink()


def _decode_report(data: bytes) -> Report | None:
    try:
        return msgspec.json.decode(data, type=Report)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        logger.debug("ignoring an invalid heartbeat report: %s", type(error).__name__)
        return None
