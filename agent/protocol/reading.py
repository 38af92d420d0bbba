"""Caches the last value read from a data source, and tracks failed reads so that stale data isn't taken as healthy."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass

from agent.protocol.lists.listing import UnreadSource
from discovery.errors import Refused, Unreachable
from discovery.wording import span_text

logger = logging.getLogger(__name__)


NEVER = float("-inf")
READ_TIMEOUT_S = 30.0
"""Timeout for one read, which continues in the background after the caller stops waiting."""


@dataclass
class Reading[T]:
    """The last value and the read status of a data source, such as systemd.

    `value` is retained after a failed read. All times come from `clock`.
    """

    source: str
    value: T
    clock: Callable[[], float] = time.monotonic
    read_at: float = NEVER
    """Time of the last successful read."""
    tried_at: float = NEVER
    """Time at which the last read finished, successfully or not."""
    reason: str = ""
    """The error message of the last read; empty if it succeeded."""
    failed_at: float = NEVER
    """Time of the first in the current series of failed reads."""
    is_absent: bool = False
    is_denied: bool = False
    late_at: float = NEVER
    """If a caller timed out waiting for the read in progress: the time at which it began to wait."""
    _attempt: asyncio.Task[None] | None = None

    def succeed(self, value: T) -> None:
        if self.reason:
            logger.debug("%s can be read again", self.source)
        self.value = value
        self.reason = ""
        self.is_absent = False
        self.is_denied = False
        self.read_at = self.tried_at = self.clock()

    def fail(self, reason: str, *, is_absent: bool = False, is_denied: bool = False) -> None:
        """Records that reading the data source failed. The last good value is retained.

        `is_absent` means that the source isn't installed, was stopped or denies access, which doesn't count as a
        failure of the host. `is_denied` means that the agent lacks the privileges; see `UnreadSource`.
        """
        self.tried_at = self.clock()
        if not self.reason:
            logger.debug("%s can't be read (absent: %s)", self.source, is_absent)
            self.failed_at = self.tried_at
        self.reason = reason
        self.is_absent = is_absent
        self.is_denied = is_denied

    @contextlib.contextmanager
    def attempt(self) -> Iterator[None]:
        """Wraps a read of the data source: catches a timeout, refusal or I/O error, and records a failed read.

        If the source refuses the request and has never been read successfully, it is recorded as absent rather than
        broken. Examples are a D-Bus without systemd, and a leftover socket file.
        """
        try:
            yield
        except (Refused, Unreachable, OSError) as error:
            is_refused = isinstance(error, Refused) or isinstance(error.__cause__, ConnectionRefusedError)
            reason = str(error) or f"{self.source}: no answer in time"
            is_denied = _is_permission_error(error)
            is_absent = (is_refused or is_denied) and self.read_at == NEVER
            self.fail(reason, is_absent=is_absent, is_denied=is_denied)

    async def refresh(self, read: Callable[[], Awaitable[None]], wait_s: float) -> None:
        """Runs `read` in the background, and waits up to `wait_s` for it.

        `read` must call `succeed` or `fail`. A result that arrives after the wait is still recorded.
        """

        async def run() -> None:
            try:
                with self.attempt():
                    async with asyncio.timeout(READ_TIMEOUT_S):
                        await read()
            finally:
                self.late_at = NEVER

        began_at = self.clock()
        previous = self._attempt
        if previous is not None and not previous.done():
            await asyncio.wait([previous], timeout=wait_s)
        # Only one read runs at a time. Another caller may have started one during the wait.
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
        """The age of the cached value if it is stale, because the latest read failed or is overdue; else None."""
        return max(1, self.age_ms or 0) if self.reason or self.late_at != NEVER else None

    @property
    def age_ms(self) -> int | None:
        """Time since the last successful read; None if there was none."""
        return None if self.read_at == NEVER else round((self.clock() - self.read_at) * 1000)

    def unread(self) -> list[UnreadSource]:
        """Returns a list with one `UnreadSource` if the last read failed or is late, or else an empty list."""
        if self.ago_ms is None:
            return []
        problem_at = self.failed_at if self.reason else self.late_at
        since_ms = round((self.clock() - problem_at) * 1000)
        reason = self.reason or f"{self.source}: no answer in time"
        return [
            UnreadSource(self.source, reason, since_ms, self.age_ms, self.is_absent, is_denied=self.is_denied)
        ]


def _is_permission_error(error: Exception) -> bool:
    if isinstance(error, Refused):
        return error.code == "not_permitted"
    return isinstance(error, PermissionError) or isinstance(error.__cause__, PermissionError)


def unread_if_stuck(source: str, ended_at: float, timeout_s: float) -> list[UnreadSource]:
    """Returns a list with one `UnreadSource` if a periodic poll last finished over `timeout_s` ago, or else an empty list.

    `ended_at` is that poll's end on the monotonic clock.
    """
    late_ms = round((time.monotonic() - ended_at - timeout_s) * 1000) if ended_at != NEVER else 0
    reason = f"{source}: the agent has not completed a poll for {span_text(late_ms + timeout_s * 1000)}"
    return [UnreadSource(source, reason, late_ms)] if late_ms > 0 else []
