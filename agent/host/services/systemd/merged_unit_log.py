"""Reads the log of a systemd unit: its journal, and the files that it writes under /var/log."""

import contextlib
import logging
from collections.abc import AsyncGenerator
from pathlib import Path

from agent.host.log_query import LogQuery, log_text
from agent.host.logs import log_folder
from agent.host.logs.file_set import JOURNAL_RANK, Entry
from agent.host.logs.merged_log import MergedLog
from agent.host.services.systemd.journalctl import read_journal
from agent.host.services.systemd.systemd_dbus import (
    Bus,
    open_systemd,
)
from agent.host.services.systemd.unit_control import find_unit
from agent.host.services.systemd.unit_logs import files_of, instances_of
from agent.protocol.api.logs import SentLine
from agent.spec.unit_names import SUFFIX
from discovery.error_log import log_and_ignore
from discovery.errors import Refused, Unreachable
from discovery.text import os_text

logger = logging.getLogger(__name__)


async def read_unit_log(name: str, query: LogQuery, bus: Bus | None = None) -> AsyncGenerator[SentLine]:
    """Yields the lines of a unit's journal and files that match `query`. `bus` is given for another user's unit."""
    namespace = ""
    output = ""
    pid = 0
    instances: list[str] = []
    # The journal may be readable while systemd doesn't respond.
    with log_and_ignore(logger, "finding the unit of a log", Refused, Unreachable):
        if bus is None:
            bus, name = await find_unit(name) or (None, name)
        if bus is not None and name.endswith(SUFFIX):
            async with open_systemd(bus) as manager:
                output, pid, namespace = await manager.get_all(
                    await manager.load_unit(name),
                    "Service.StandardOutput",
                    "Service.MainPID",
                    "Service.LogNamespace",
                )
                instances = await instances_of(manager, name)

    async def journal(selection: LogQuery) -> AsyncGenerator[Entry]:
        own = bus is not None and bus.own
        uid = bus.uid if bus is not None else None
        batches = read_journal(name, selection, own=own, namespace=namespace, uid=uid, instances=instances)
        async with contextlib.aclosing(batches):
            async for batch in batches:
                for line in batch:
                    yield Entry(line.at_ms or 0, JOURNAL_RANK, str(line.number), line.at_ms, line.line)

    files = await files_of(bus, name)
    note = "" if files or query.selects else _output_note(name, output, pid)
    if note:
        yield {"at_ms": None, "line": log_text(note)}
    log = MergedLog(files, journal, lambda: files_of(bus, name))
    async with contextlib.aclosing(log.read(query)) as lines:
        async for line in lines:
            yield line


def _output_note(name: str, output: str, pid: int) -> str:
    """Returns a notice for a service whose output goes neither to the journal nor to a file under /var/log."""
    if output == "null":
        return f"… {name} discards its output, by StandardOutput=null in its unit"
    if output not in ("file", "append", "truncate"):
        return ""
    file = "the file that StandardOutput= in its unit names"
    with log_and_ignore(logger, "finding a unit's output file", OSError):
        file = os_text(Path(f"/proc/{pid}/fd/1").readlink())
    return f"… {name} writes its output to {file}, not to the journal or under {log_folder.LOG_FOLDER}"
