"""Runs an agent as it is after months: `python -m tests.fleet.month.old_agent ARGUMENT...`.

It writes a record of its load for each minute that the clock has skipped. What would take longer than the test to reach its
final size has that size from the start: the ring of events, and Python's table of interned strings. ALLOCATOR_SIGNAL makes
it print the statistics of both memory allocators.
"""

import ctypes
import functools
import signal
import sys
from typing import Any

import agent.cli
from agent.system.runtime.startup_interrupt import StartupInterrupt

ALLOCATOR_SIGNAL = signal.SIGRTMIN
MINUTE_MS = 60_000
LOAD = {
    "cpu": 0.1,
    "mem": 0.4,
    "disk": 0.5,
    "top": [60, 6, 7, [[service, 200, 2000] for service in range(7)]],
    "running": 2,
    "total": 2,
}
"""Body of such a record, of the usual size."""
FILE_NAMES = 20_000
"""`pathlib` interns each name. Freed ones keep their place until the table is rebuilt, the first time with a larger size."""


def print_allocator_statistics(*_: object) -> None:
    sys._debugmallocstats()
    ctypes.CDLL(None).malloc_stats()


def main() -> None:
    """Starts as `agent.cli` does. With another order of the imports an agent takes more memory."""
    with StartupInterrupt():
        from agent.node import command, node  # noqa: F401

        # isort: split
        from agent.chain.journal import journal_writer
        from agent.chain.journal.journal_log import JournalLog
        from agent.chain.journal.load_records import METRICS_KEY
        from agent.chain.journal.postmortem import VITALS_KIND
        from agent.programs import engine
        from agent.protocol.host_metrics import HOST_METRICS
        from agent.system.runtime.event_log import RING_EVENTS, EventLog

    append, load = JournalLog.append, LOAD | {METRICS_KEY: [1000] * len(HOST_METRICS)}

    def append_skipped(journal: JournalLog, times_ms: range) -> None:
        """Commits as if no event loop ran. The loop would keep all records in memory until this function returns, and
        that memory would later hide a leak."""
        journal.flush()
        running_loop = journal_writer.running_loop
        journal_writer.running_loop = lambda: None
        for at_ms in times_ms:
            append(journal, VITALS_KIND, load, at_ms=at_ms)
        journal.flush()
        journal_writer.running_loop = running_loop

    def append_each_minute(journal: JournalLog, kind: str, *words: Any, **options: Any) -> int:
        for last in journal.newest_of([kind], 1) if kind == VITALS_KIND else ():
            if skipped := range(last.emitted_at_ms, options["at_ms"], MINUTE_MS)[1:-1]:
                append_skipped(journal, skipped)
        return append(journal, kind, *words, **options)

    restore = EventLog.restore

    def restore_full_ring(log: EventLog, events: list[Any]) -> None:
        old = log.emit("daemon.changed", from_="starting", to="running")
        # Like real events, each copy has its own texts.
        copies = [
            old | {"at_ms": old["at_ms"] - age, "daemon": f"old-{age}", "reason": f"ready after {age} ms"}
            for age in reversed(range(RING_EVENTS))
        ]
        restore(log, copies + events)

    for number in range(FILE_NAMES):
        sys.intern(f"file-{number}")
    JournalLog.append, EventLog.restore = append_each_minute, restore_full_ring
    engine.EngineConfig = functools.partial(engine.EngineConfig, late_tick_ms=2**40)  # a night is no trouble
    signal.signal(ALLOCATOR_SIGNAL, print_allocator_statistics)
    agent.cli.main()


if __name__ == "__main__":
    main()
