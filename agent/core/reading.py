"""The last good answer of a source, and the reason why there is no newer one. No answer is not good news."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Generic, TypeVar

from agent.core.lists.listing import UnreadSource
from discovery.errors import Refused, Unreachable
from discovery.wording import span_text

T = TypeVar("T")
NEVER = float("-inf")
READ_TIMEOUT_S = 30.0
"""Time that a source has on a slow host, although whoever asked has stopped waiting."""


@dataclass
class Reading(Generic[T]):
    """State of one source, such as systemd. `value` outlasts a failure. Times are readings of `clock`."""

    source: str
    value: T
    clock: Callable[[], float] = time.monotonic
    read_at: float = NEVER
    """Time of the last good answer."""
    tried_at: float = NEVER
    """End of the last attempt, good or not."""
    reason: str = ""
    """Sentence about the last attempt; empty if that was good."""
    failed_at: float = NEVER
    """Start of the present failure."""
    is_absent: bool = False
    late_at: float = NEVER
    """Start of the attempt under way, if somebody has waited for it in vain."""
    _attempt: asyncio.Task[None] | None = None

    def succeed(self, value: T) -> None:
        self.value, self.reason, self.is_absent = value, "", False
        self.read_at = self.tried_at = self.clock()

    def fail(self, reason: str, *, is_absent: bool = False) -> None:
        """Notes an attempt without an answer. `is_absent`: as in `UnreadSource`."""
        self.tried_at = self.clock()
        self.failed_at = self.failed_at if self.reason else self.tried_at
        self.reason, self.is_absent = reason, is_absent

    @contextlib.contextmanager
    def attempt(self) -> Iterator[None]:
        """Turns a time-out or an error of the source into a failure. A source that refuses, and has never answered, is
        absent: a D-Bus without systemd, a socket that was left behind."""
        try:
            yield
        except (Refused, Unreachable, OSError) as error:
            refuses = isinstance(error, Refused) or isinstance(error.__cause__, ConnectionRefusedError)
            reason = str(error) or f"{self.source}: no answer in time"
            self.fail(reason, is_absent=refuses and self.read_at == NEVER)

    async def refresh(self, read: Callable[[], Awaitable[None]], wait_s: float) -> None:
        """Runs `read`, which calls `succeed` or `fail`, and waits for it that long. A later answer still counts."""

        async def run() -> None:
            try:
                with self.attempt():
                    async with asyncio.timeout(READ_TIMEOUT_S):
                        await read()
            finally:
                self.late_at = NEVER

        began_at, earlier = self.clock(), self._attempt
        if earlier is not None and not earlier.done():
            await asyncio.wait([earlier], timeout=wait_s)
        if self._attempt is None or self._attempt.done():
            self._attempt = asyncio.create_task(run())
        attempt = self._attempt
        await asyncio.wait([attempt], timeout=max(0.0, began_at + wait_s - self.clock()))
        if attempt.done():
            attempt.result()
        elif self.late_at == NEVER and self.read_at < began_at:
            self.late_at = began_at

    @property
    def ago_ms(self) -> int | None:
        """Age of `value` if the last attempt has failed or is late; else None."""
        return max(1, self.age_ms or 0) if self.reason or self.late_at != NEVER else None

    @property
    def age_ms(self) -> int | None:
        """Age of the last good answer; None before the first."""
        return None if self.read_at == NEVER else round((self.clock() - self.read_at) * 1000)

    def unread(self) -> list[UnreadSource]:
        """Returns the entry for a report, or none if the last attempt was good."""
        if self.ago_ms is None:
            return []
        since_ms = round((self.clock() - (self.failed_at if self.reason else self.late_at)) * 1000)
        reason = self.reason or f"{self.source}: no answer in time"
        return [UnreadSource(self.source, reason, since_ms, self.age_ms, self.is_absent)]


def unread_if_stuck(source: str, ended_at: float, limit_s: float) -> list[UnreadSource]:
    """Returns an entry for regular work whose last round ended more than `limit_s` ago, by the monotonic clock."""
    late_ms = round((time.monotonic() - ended_at - limit_s) * 1000) if ended_at != NEVER else 0
    reason = f"{source}: the agent has not completed a poll for {span_text(late_ms + limit_s * 1000)}"
    return [UnreadSource(source, reason, late_ms)] if late_ms > 0 else []
