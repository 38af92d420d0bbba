"""Persists the result of this node's last delivery attempt to each contact."""

from collections.abc import Container

import msgspec

from agent.chain.journal.journal import Journal
from agent.system.clocks.steady_clock import steady_ms

FACT = "contact results"


class ContactResult(msgspec.Struct, frozen=True):
    tried_at_ms: int | None = None
    error: str | None = None
    sent_at_ms: int | None = None
    """Time of the last attempt that reached at least one recipient."""
    failing_since_ms: int | None = None


class ContactResults:
    """Stores delivery results by the hash of the contact's URL, so that a changed URL starts without history."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def of(self, digest: str) -> ContactResult:
        return self._all().get(digest, ContactResult())

    def record(
        self, digest: str, error: str | None, current_hashes: Container[str], *, in_part: bool = False
    ) -> None:
        """Stores the result of an attempt, and drops the results of URL hashes that aren't in `current_hashes`.

        `in_part` means that some recipients got the message despite the error.
        """
        now_ms = steady_ms()
        last = self.of(digest)
        result = ContactResult(now_ms, error, now_ms)
        if error and not in_part:
            result = ContactResult(now_ms, error, last.sent_at_ms, last.failing_since_ms or now_ms)
        kept = {other: each for other, each in self._all().items() if other in current_hashes}
        self._journal.set(FACT, kept | {digest: result})

    def _all(self) -> dict[str, ContactResult]:
        found: dict[str, ContactResult] = self._journal.get(FACT, {}, dict[str, ContactResult])
        return found
