"""Nonces for ops, and a limit for the recorded refusals of unknown keys."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable

NONCE_LIFETIME_S = 120.0
NONCES_MAX = 4096
NONCES_PER_HOLDER = 256
REFUSALS_PER_MINUTE = 10
"""Recorded refusals per unknown key and minute; further ones are only counted."""
REFUSALS_PER_MINUTE_ALL = 120
"""Recorded refusals of all unknown keys per minute, so that many new keys don't help an attacker."""


class Nonces:
    """The issued and unused nonces. Each is valid once, for NONCE_LIFETIME_S. A holder that asks for too many
    loses its own oldest one, not those of others."""

    def __init__(self, monotonic: Callable[[], float], random_bytes: Callable[[int], bytes]) -> None:
        self._monotonic = monotonic
        self._random = random_bytes
        self._given: OrderedDict[str, tuple[float, str]] = OrderedDict()
        self._held: dict[str, OrderedDict[str, None]] = {}

    def __len__(self) -> int:
        return len(self._given)

    def issue(self, holder: str) -> str:
        now = self._monotonic()
        while self._given:
            oldest, (until, _) = next(iter(self._given.items()))
            if until > now and len(self._given) < NONCES_MAX:
                break
            self.spend(oldest)
        held = self._held.setdefault(holder, OrderedDict())
        if len(held) >= NONCES_PER_HOLDER:
            self.spend(next(iter(held)))
        nonce = self._random(16).hex()
        self._given[nonce] = (now + NONCE_LIFETIME_S, holder)
        self._held.setdefault(holder, OrderedDict())[nonce] = None
        return nonce

    def is_valid(self, nonce: str) -> bool:
        given = self._given.get(nonce)
        return given is not None and given[0] > self._monotonic()

    def spend(self, nonce: str) -> None:
        given = self._given.pop(nonce, None)
        if given is not None:
            held = self._held[given[1]]
            del held[nonce]
            if not held:
                del self._held[given[1]]


class RefusalLimit:
    """Limits the recorded refusals of unknown keys per minute: a few per key, more for all together."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._recorded: deque[tuple[float, str]] = deque()

    def allows(self, key: str) -> bool:
        now = self._monotonic()
        while self._recorded and self._recorded[0][0] <= now - 60:
            self._recorded.popleft()
        if len(self._recorded) >= REFUSALS_PER_MINUTE_ALL:
            return False
        if sum(1 for _, passed in self._recorded if passed == key) >= REFUSALS_PER_MINUTE:
            return False
        self._recorded.append((now, key))
        return True
