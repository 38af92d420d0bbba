"""Reads the results of timer jobs from systemd's journal, including runs between two polls or before a reboot."""

import asyncio
import contextlib
import os
from typing import NamedTuple

from agent.host.services.systemd.journalctl import read_entries
from agent.host.services.systemd.run_history import NOT_STARTED, Run
from agent.host.services.systemd.systemd_dbus import Bus
from agent.system.clocks.host_time import host_time_ms

# Message ids of systemd's catalog.
FAILED = "d9b373ed55a64feb8242e02dbe79a49c"
SUCCEEDED = "7ad2d189f7e94e70a38c781354912448"
STOPPED = "9d1aaa27d60140bd96365438aad20286"
START_FAILED = "be02cf6855d2428ba40df7e9d022f03d"
START_ERRORS = {
    "dependency": "not started, because a unit that it requires failed to start",
    "assert": "not started, because an assertion in its unit file failed",
}
"""Messages for failed starts, by systemd job result. These failures appear only in the journal."""
ENTRIES_MAX = 500
TIMEOUT_S = 2.0
SAME_STOP_MS = 1000
"""Maximum time between the end of a run and a "Stopped" message for the stop to count as the cause."""


class _Entry(NamedTuple):
    message_id: str
    unit: str
    run_id: str
    at_ms: int
    start_error: str = ""


async def failed_units(bus: Bus, since_ms: int) -> set[str]:
    """Returns the names of the units that have failed since a Unix time. Raises OSError or Refused."""
    return {entry.unit for entry in await _read(bus, since_ms, (FAILED, START_FAILED))}


async def stopped_units(bus: Bus, since_ms: int) -> set[str]:
    """Returns the names of the units that were stopped on request since a Unix time. Raises OSError or Refused."""
    return {entry.unit for entry in await _read(bus, since_ms, (STOPPED,), job_type="stop")}


async def finished_runs(bus: Bus, name: str, since_ms: int) -> list[Run]:
    """Returns a unit's runs, oldest first, except those that a stop request or a shutdown ended."""
    entries = await _read(bus, since_ms, (FAILED, START_FAILED, SUCCEEDED, STOPPED), name)
    stopped_ms = {entry.run_id: entry.at_ms for entry in entries if entry.message_id == STOPPED}
    runs = []
    for entry in reversed(entries):
        was_aborted = abs(stopped_ms.get(entry.run_id, 0) - entry.at_ms) <= SAME_STOP_MS
        if entry.message_id == STOPPED or was_aborted:
            continue
        has_succeeded = entry.message_id == SUCCEEDED
        runs.append(Run(entry.run_id, entry.at_ms, ok=has_succeeded, start_error=entry.start_error))
    return runs


async def was_stopped(bus: Bus, name: str, run: Run) -> bool:
    """Returns True if a stop request or a shutdown ended a run. Raises OSError or Refused."""
    entries = await _read(bus, run.at_ms - SAME_STOP_MS, (STOPPED,), name)
    return any(entry.run_id == run.id and entry.at_ms - run.at_ms <= SAME_STOP_MS for entry in entries)


async def _read(
    bus: Bus, since_ms: int, message_ids: tuple[str, ...], unit: str = "", job_type: str = ""
) -> list[_Entry]:
    """Returns the journal entries that systemd logged with one of `message_ids` since a Unix time, newest first."""
    prefix = "USER_" if bus.own else ""
    fields = ("MESSAGE_ID", f"{prefix}UNIT", f"{prefix}INVOCATION_ID", "JOB_RESULT")
    uid = os.geteuid() if bus.uid is None else bus.uid
    sender = f"_UID={uid}" if bus.own else "_PID=1"
    options = ["--reverse", f"--since=@{since_ms / 1000:.3f}", sender]
    options += [f"MESSAGE_ID={message_id}" for message_id in message_ids]
    if unit:
        options.append(f"{prefix}UNIT={unit}")
    if job_type:
        options.append(f"JOB_TYPE={job_type}")

    entries: list[_Entry] = []
    async with asyncio.timeout(TIMEOUT_S), contextlib.aclosing(read_entries(fields, options)) as output:
        async for batch in output:
            for entry in filter(None, (_parse(data or {}, fields) for data in batch)):
                if entry.at_ms < since_ms or len(entries) == ENTRIES_MAX:
                    return entries
                entries.append(entry)
    return entries


def _parse(data: dict[str, str], fields: tuple[str, ...]) -> _Entry | None:
    at_ms = host_time_ms(data.get("__REALTIME_TIMESTAMP"), 10**6)
    message_id, unit, run_id, job_result = (data.get(field) for field in fields)
    if at_ms is None or message_id is None or unit is None:
        return None
    if message_id == START_FAILED:
        error = START_ERRORS.get(str(job_result))
        return _Entry(message_id, unit, f"{NOT_STARTED}{at_ms}", at_ms, error) if error else None
    return None if run_id is None else _Entry(message_id, unit, run_id, at_ms)
