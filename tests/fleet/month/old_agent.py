"""Runs an agent that has been there for months: `python -m tests.fleet.month.old_agent ARGUMENT...`.

It writes its record of the load for each minute that the clock has skipped. At its first start it writes as many as its
journal keeps.
"""

from __future__ import annotations

import functools
from typing import Any

from agent.process.code_archive import open_archive

MINUTE_MS = 60_000


def main() -> None:
    open_archive()
    from agent.core.chain.journal.journal_log import KEEP_RECORDS, PRUNE_SLACK_RECORDS, JournalLog
    from agent.core.chain.journal.postmortem import VITALS_KIND
    from agent.engine import engine
    from agent.node import command

    append = JournalLog.append

    def append_each_minute(journal: JournalLog, kind: str, *words: Any, **options: Any) -> int:
        if kind == VITALS_KIND:
            now_ms, last = options["at_ms"], journal.newest_of([kind], 1)
            first_ms = now_ms - (KEEP_RECORDS + 2 * PRUNE_SLACK_RECORDS) * MINUTE_MS
            for at_ms in range(last[0].emitted_at_ms if last else first_ms, now_ms, MINUTE_MS)[1:-1]:
                append(journal, kind, *words, at_ms=at_ms)
        return append(journal, kind, *words, **options)

    JournalLog.append = append_each_minute
    engine.EngineConfig = functools.partial(engine.EngineConfig, late_tick_ms=2**40)  # a night is no trouble
    command.main()


if __name__ == "__main__":
    main()
