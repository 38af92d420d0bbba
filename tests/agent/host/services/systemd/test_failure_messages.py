"""Tests the lookup of a failed unit's log line on a host whose journal is slow."""

import asyncio

import pytest

from agent.host.services.systemd import journalctl
from agent.host.services.systemd.journalctl import (
    CONCURRENT_LOOKUPS_MAX,
    LOOKUP_TIMEOUT_S,
    MESSAGE_TIMEOUT_S,
    WAIT_CREDIT_S,
    FailureMessages,
    JournalLine,
)

CAUSE = "error: no database"


class SlowJournal:
    def __init__(self, monkeypatch: pytest.MonkeyPatch, delay_s: float) -> None:
        self.delay_s = delay_s
        self.reads = self.running = self.most_running = 0
        monkeypatch.setattr(journalctl, "read_journal", self.read)

    async def read(self, name, query, **options):
        self.reads += 1
        self.running += 1
        self.most_running = max(self.most_running, self.running)
        try:
            await asyncio.sleep(self.delay_s)
        finally:
            self.running -= 1
        yield [JournalLine(at_ms=1, line=CAUSE, by="shop", number=None)]


async def timed_message(messages: FailureMessages, name: str = "shop.service") -> tuple[str, float]:
    loop = asyncio.get_running_loop()
    began_at = loop.time()
    message = await messages.message_of(name, 1, own=False)
    return message, round(loop.time() - began_at, 1)


def test_slow_journal_delays_one_poll_and_a_later_poll_gets_the_cause(monkeypatch) -> None:
    journal = SlowJournal(monkeypatch, delay_s=3 * MESSAGE_TIMEOUT_S)
    messages = FailureMessages()

    async def poll() -> None:
        assert await timed_message(messages) == ("", MESSAGE_TIMEOUT_S)

        await asyncio.sleep(journal.delay_s)
        assert await timed_message(messages) == (CAUSE, 0)
        assert journal.reads == 1

    asyncio.run(poll())


def test_simultaneous_callers_share_one_lookup(monkeypatch) -> None:
    journal = SlowJournal(monkeypatch, delay_s=0.5)
    messages = FailureMessages()

    async def poll() -> None:
        assert await asyncio.gather(timed_message(messages), timed_message(messages)) == [(CAUSE, 0.5)] * 2
        assert journal.reads == 1

    asyncio.run(poll())


def test_hung_journal_is_read_once_per_failure_and_by_few_processes(monkeypatch) -> None:
    journal = SlowJournal(monkeypatch, delay_s=3600)
    messages = FailureMessages()

    async def poll() -> None:
        names = [f"job-{number}.service" for number in range(30)]
        waits_s = [(await timed_message(messages, name))[1] for name in names]
        assert sum(waits_s) < 1.5 * WAIT_CREDIT_S
        assert journal.most_running == CONCURRENT_LOOKUPS_MAX

        await asyncio.sleep(len(names) * LOOKUP_TIMEOUT_S)
        for name in names:
            assert await timed_message(messages, name) == ("", 0)
        assert (journal.reads, journal.running) == (len(names), 0)

    asyncio.run(poll())
