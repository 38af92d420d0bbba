"""Failures of a host that happen once: it started again without having shut down, or its kernel killed a process for
want of memory. They are rows of `qd failures`, and are kept among the facts of the node's journal.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
from collections.abc import Callable, Iterable
from typing import Literal

import msgspec

from agent.chain.journal.journal import Journal
from agent.chain.journal.postmortem import VITALS_KIND
from agent.core.lists.list_spec import Row
from agent.host.changes.host_parts import boot
from agent.host.memory_kills import MemoryKill
from agent.process.event_log import wall_ms
from agent.process.shutdown import Shutdown
from agent.process.system.os_info import uptime_ms

EVENTS_FACT, RUNNING_FACT = "host_events", "running_in_boot"
KEPT, KEPT_MS = 16, 7 * 24 * 3_600_000
"""Number of events of each kind that are listed, and their greatest age."""
SAME_KILL_MS = 60_000
"""Time in which further kills of a program aren't listed."""
CLOCK_WAIT_MS = 120_000
"""Time after a boot in which the clock has to be synchronised, for the length of the outage to be known."""
UNCLEAN_BOOT = "restarted without a clean shutdown: power loss, crash or reset"
FIRST_WAIT_MS = 180_000
"""Time after a boot in which a host may still find one that has been up for longer."""
SAME_BOOT_MS = 10_000
"""Hosts that boot within this time may all count as the first: their reports of uptimes aren't more exact."""
CLOCK_STEP_MS = 2_000
"""Difference from which on the time of a boot is corrected. It identifies the row, so it must not jitter."""
LOOK_EVERY_S = 1.0
RECORD_EVERY_MS = 60_000
"""Time between two records of the load of a running node."""
UNSYNCHRONISED_US = 16_000_000
"""Error of the kernel's clock while nothing synchronises it."""
TIMESYNCD_MARK = "/run/systemd/timesync/synchronized"


class HostEvent(msgspec.Struct, omit_defaults=True):
    """One event. The fields are those of `ListedFailure`."""

    at_ms: int
    source: Literal["boot", "oom"]
    target: str | None
    reason: str
    down_ms: int | None = None
    first_up: bool | None = None


class HostEvents:
    """Notes the events of one host. With `names_processes` False only services are named."""

    def __init__(self, journal: Journal, *, names_processes: bool = True) -> None:
        self._journal = journal
        self._names_processes = names_processes
        self._events: list[HostEvent] = journal.get(EVENTS_FACT, [], list[HostEvent])
        self.last_record_ms = next(
            (record.emitted_at_ms for record in journal.newest_of((VITALS_KIND,), 1)), None
        )
        """Time of the last record of its load that the process before wrote."""
        self._boot: HostEvent | None = None
        """The present boot, if this process found that it was unplanned."""

    def begin(self) -> None:
        """Notes that the node runs in this boot, and an unplanned reboot if it had never ended in the one before."""
        this_boot, up_ms = boot()
        if self._journal.get(RUNNING_FACT, this_boot) != this_boot:
            reason = UNCLEAN_BOOT
            self._boot = HostEvent(wall_ms() - up_ms, "boot", None, reason, first_up=True)
            self._add(self._boot)
        self._journal.set(RUNNING_FACT, this_boot)

    async def note_end(self, life: Shutdown) -> None:
        """Notes the end of the node as soon as it is asked for, because a shutdown of the host may not wait for it."""
        await life.wait()
        self._journal.set(RUNNING_FACT, None)

    async def follow_boot(self, uptimes_ms: Callable[[], Iterable[int]]) -> None:
        """Finds out how long the host was down, and if it was the first to be back. `uptimes_ms()`: of the other hosts."""
        while (event := self._boot) is not None and (up_ms := uptime_ms()) < FIRST_WAIT_MS:
            if event.down_ms is None:
                if abs(wall_ms() - up_ms - event.at_ms) > CLOCK_STEP_MS:
                    event.at_ms = wall_ms() - up_ms
                if up_ms <= CLOCK_WAIT_MS and self.last_record_ms is not None and is_clock_synchronised():
                    event.down_ms = outage_ms(self.last_record_ms, event.at_ms)
            event.first_up = event.first_up and all(other <= up_ms + SAME_BOOT_MS for other in uptimes_ms())
            self._journal.set(EVENTS_FACT, self._events)
            await asyncio.sleep(LOOK_EVERY_S)

    def add_kill(self, kill: MemoryKill, service: str | None) -> None:
        """Notes a kill, unless the same program was killed a moment ago."""
        program = kill.program if self._names_processes else ""
        target = service or program or None
        same = (event for event in self._events if (event.source, event.target) == ("oom", target))
        if all(abs(kill.at_ms - event.at_ms) >= SAME_KILL_MS for event in same):
            self._add(HostEvent(kill.at_ms, "oom", target, kill.text(named=self._names_processes)))

    def _add(self, new: HostEvent) -> None:
        same = [event for event in self._events if event.source == new.source]
        others = [event for event in self._events if event.source != new.source]
        self._events = [*others, *same[1 - KEPT :], new]
        self._journal.set(EVENTS_FACT, self._events)

    def rows(self) -> list[Row]:
        """Returns a row of `qd failures` for each recent event."""
        now_ms = wall_ms()
        rows = [
            {
                **dict.fromkeys(("action", "retry_after_ms", "until_ms", "from_replica")),
                **msgspec.structs.asdict(event),
                "age_ms": uptime_ms() if event is self._boot else max(0, now_ms - event.at_ms),
            }
            for event in self._events
        ]
        return [row for row in rows if row["age_ms"] < KEPT_MS]


def outage_ms(last_record_ms: int, boot_ms: int) -> int | None:
    """Returns about how long a host was down; None if its clock was wrong before. It went between its last record and the
    one that was due next."""
    gap_ms = boot_ms - last_record_ms
    return gap_ms - min(gap_ms, RECORD_EVERY_MS) // 2 if gap_ms > 0 else None


def is_clock_synchronised() -> bool:
    """Returns True if an NTP client has set the clock, by the same signs as `timedatectl`. See adjtimex(2)."""
    timex = (ctypes.c_long * 64)()  # modes, offset, freq, maxerror, …
    with contextlib.suppress(OSError, AttributeError):
        if ctypes.CDLL(None).adjtimex(timex) >= 0 and timex[3] < UNSYNCHRONISED_US:
            return True
    return os.access(TIMESYNCD_MARK, os.F_OK)
