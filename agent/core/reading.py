"""The last good answer of a source, and the reason why there is no newer one. No answer is not good news."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Generic, TypeVar

from agent.core.lists.listing import Unread
from discovery.errors import Refused, Unreachable

T = TypeVar("T")
NEVER = float("-inf")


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

    def succeed(self, value: T) -> None:
        self.value, self.reason, self.is_absent = value, "", False
        self.read_at = self.tried_at = self.clock()

    def fail(self, reason: str, *, is_absent: bool = False) -> None:
        """Notes an attempt without an answer. `is_absent`: as in `Unread`."""
        self.tried_at = self.clock()
        self.failed_at = self.failed_at if self.reason else self.tried_at
        self.reason, self.is_absent = reason, is_absent

    @contextlib.contextmanager
    def attempt(self) -> Iterator[None]:
        """Turns a time-out or an error of the source into a failure. A source that refuses, and has never answered, is
        absent: a D-Bus without systemd, a socket that was left behind."""
        try:
            yield
        except (Refused, Unreachable, OSError) as why:
            refuses = isinstance(why, Refused) or isinstance(why.__cause__, ConnectionRefusedError)
            reason = str(why) or f"{self.source}: no answer in time"
            self.fail(reason, is_absent=refuses and self.read_at == NEVER)

    @property
    def age_ms(self) -> int | None:
        """Age of the last good answer; None before the first."""
        return None if self.read_at == NEVER else round((self.clock() - self.read_at) * 1000)

    def unread(self) -> list[Unread]:
        """Returns the entry for a report, or none if the last attempt was good."""
        if not self.reason:
            return []
        since_ms = round((self.clock() - self.failed_at) * 1000)
        return [Unread(self.source, self.reason, since_ms, self.age_ms, self.is_absent)]
