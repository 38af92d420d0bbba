"""Records one-time failures of a host: reboots without a clean shutdown, and out-of-memory (OOM) kills.

The events are stored in the node's journal, and listed by `qd failures`.
"""

import asyncio
import ctypes
import logging
import os
from collections.abc import Callable, Iterable
from typing import Literal

import msgspec

from agent.chain.journal.journal import Journal
from agent.chain.journal.postmortem import VITALS_KIND
from agent.host.changes.host_parts import boot
from agent.host.memory_kills import MemoryKill
from agent.protocol.lists.list_spec import Row
from agent.system.clocks.steady_clock import CLOCK
from agent.system.platform.os_info import uptime_ms
from agent.system.runtime.event_log import wall_ms
from agent.system.runtime.shutdown import Shutdown
from discovery.error_log import log_and_ignore
from discovery.time_units import WEEK_MS

logger = logging.getLogger(__name__)


EVENTS_FACT = "host_events"
RUNNING_FACT = "running_in_boot"
EVENTS_MAX = 16
"""Maximum number of stored events of each kind."""
RETENTION_MS = WEEK_MS
SAME_KILL_MS = 60_000
"""Repeated OOM kills of one program within this time are listed once."""
CLOCK_WAIT_MS = 120_000
"""An outage's duration is reported only if NTP synchronises the clock within this time after the boot."""
UNCLEAN_BOOT = "restarted without a clean shutdown: power loss, crash or reset"
FIRST_WAIT_MS = 180_000
"""Time after a boot during which peers' uptimes are compared, to determine whether this host came up first."""
SAME_BOOT_MS = 10_000
"""Tolerance for comparing uptimes. Hosts that boot within this time of each other may all count as the first."""
CLOCK_STEP_MS = 2_000
"""Minimum clock step that corrects a stored boot time. That time identifies the event, so it must not jitter."""
POLL_INTERVAL_S = 1.0
RECORD_EVERY_MS = 60_000
"""Interval at which a running node writes its load to the journal."""
UNSYNCHRONISED_US = 16_000_000
"""The `maxerror` that adjtimex(2) reports for an unsynchronised clock."""
TIMESYNCD_MARK = "/run/systemd/timesync/synchronized"


class HostEvent(msgspec.Struct, omit_defaults=True):
    """An unclean reboot or an OOM kill. `ListedFailure` documents the fields."""

    at_ms: int
    source: Literal["boot", "oom"]
    target: str | None
    reason: str
    down_ms: int | None = None
    first_up: bool | None = None


class HostEvents:
    """Stores this host's unclean reboots and OOM kills. If `names_processes` is False, process names are omitted."""

    def __init__(self, journal: Journal, *, names_processes: bool = True) -> None:
        self._journal = journal
        self._names_processes = names_processes
        self._events: list[HostEvent] = journal.get(EVENTS_FACT, [], list[HostEvent])
        self.last_record_ms = next(
            (record.emitted_at_ms for record in journal.newest_of((VITALS_KIND,), 1)), None
        )
        """Time of the last load record that the previous agent process wrote."""
        self._boot: HostEvent | None = None
        """The event for the current boot, if this process detected that the reboot was unclean."""

    def begin(self) -> None:
        """At agent startup, detects and records a reboot that happened without a clean shutdown.

        The boot id is stored now, and cleared by a clean shutdown. So a stored id from an earlier boot means that the
        host went down unexpectedly.
        """
        this_boot, up_ms = boot()
        if self._journal.get(RUNNING_FACT, this_boot) != this_boot:
            logger.debug("the previous boot ended without a clean shutdown")
            self._boot = HostEvent(wall_ms() - up_ms, "boot", None, UNCLEAN_BOOT, first_up=True)
            self._add(self._boot)
        self._journal.set(RUNNING_FACT, this_boot)

    async def record_shutdown(self, shutdown: Shutdown) -> None:
        """Waits for a shutdown request, and records it so that the next boot isn't reported as unclean.

        The record is written immediately, because the host may power off before the agent has exited.
        """
        await shutdown.wait()
        self._journal.set(RUNNING_FACT, None)

    async def follow_boot(self, uptimes_ms: Callable[[], Iterable[int]]) -> None:
        """After an unclean reboot, determines how long the host was down and whether it came up before its peers.

        `uptimes_ms()` returns the uptimes of the other hosts.
        """
        while (event := self._boot) is not None and (up_ms := uptime_ms()) < FIRST_WAIT_MS:
            if event.down_ms is None:
                # The clock may be wrong until NTP has set it.
                if abs(wall_ms() - up_ms - event.at_ms) > CLOCK_STEP_MS:
                    event.at_ms = wall_ms() - up_ms
                if up_ms <= CLOCK_WAIT_MS and self.last_record_ms is not None and is_clock_synchronised():
                    event.down_ms = outage_ms(self.last_record_ms, event.at_ms)
            event.first_up = event.first_up and all(other <= up_ms + SAME_BOOT_MS for other in uptimes_ms())
            self._journal.set(EVENTS_FACT, self._events)
            await asyncio.sleep(POLL_INTERVAL_S)

    def add_kill(self, kill: MemoryKill, service: str | None) -> None:
        """Records an OOM kill, unless the same service or program was killed within SAME_KILL_MS."""
        program = kill.program if self._names_processes else ""
        target = service or program or None
        same = (event for event in self._events if (event.source, event.target) == ("oom", target))
        at_ms = CLOCK.from_system(kill.at_ms)
        if all(abs(at_ms - event.at_ms) >= SAME_KILL_MS for event in same):
            self._add(HostEvent(at_ms, "oom", target, kill.text(named=self._names_processes)))

    def _add(self, new: HostEvent) -> None:
        same = [event for event in self._events if event.source == new.source]
        others = [event for event in self._events if event.source != new.source]
        self._events = [*others, *same[1 - EVENTS_MAX :], new]
        self._journal.set(EVENTS_FACT, self._events)

    def rows(self) -> list[Row]:
        """Returns a row of `qd failures` for each recent event."""
        now_ms = CLOCK.now_ms()
        rows = [
            {
                **dict.fromkeys(("action", "retry_after_ms", "until_ms", "from_replica")),
                **msgspec.structs.asdict(event),
                "age_ms": uptime_ms() if event is self._boot else abs(now_ms - event.at_ms),
            }
            for event in self._events
        ]
        return [row for row in rows if row["age_ms"] < RETENTION_MS]


def outage_ms(last_record_ms: int, boot_ms: int) -> int | None:
    """Estimates how long a host was down. Returns None if a wrong clock puts the boot before the last record.

    Assumes that the host went down halfway between its last load record and the next one that was due.
    """
    gap_ms = boot_ms - last_record_ms
    if gap_ms <= 0:
        return None
    return gap_ms - min(gap_ms, RECORD_EVERY_MS) // 2


def is_clock_synchronised() -> bool:
    """Returns True if an NTP client has set the clock. Uses the same test as `timedatectl`; see adjtimex(2)."""
    timex = (ctypes.c_long * 64)()  # modes, offset, freq, maxerror, …
    with log_and_ignore(logger, "calling adjtimex", OSError, AttributeError):
        if ctypes.CDLL(None).adjtimex(timex) >= 0 and timex[3] < UNSYNCHRONISED_US:
            return True
    return os.access(TIMESYNCD_MARK, os.F_OK)
