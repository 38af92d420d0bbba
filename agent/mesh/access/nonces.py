"""Issues the nonces that prevent replay of ops, and rate-limits the audit records of refused unknown keys."""

import logging
from collections import OrderedDict, deque
from collections.abc import Callable

logger = logging.getLogger(__name__)


NONCE_LIFETIME_S = 120.0
NONCES_MAX = 4096
NONCES_PER_HOLDER = 256
REFUSALS_PER_MINUTE = 10
"""Maximum number of refusals that are recorded per unknown key and minute. Further refusals are only counted."""
REFUSALS_PER_MINUTE_ALL = 120
"""Maximum number of recorded refusals per minute for all unknown keys, because an attacker can generate new keys."""


class Nonces:
    """The nonces that this node has issued and that are still unused. Each is valid once, for NONCE_LIFETIME_S.

    A client that exceeds NONCES_PER_HOLDER loses its own oldest nonce, so it can't evict the nonces of other clients.
    """

    def __init__(self, monotonic: Callable[[], float], random_bytes: Callable[[int], bytes]) -> None:
        self._monotonic = monotonic
        self._random = random_bytes
        self._issued: OrderedDict[str, tuple[float, str]] = OrderedDict()
        """(expiry time, holder) by nonce, oldest first."""
        self._by_holder: dict[str, OrderedDict[str, None]] = {}

    def __len__(self) -> int:
        return len(self._issued)

    def issue(self, holder: str) -> str:
        """Returns a new nonce. `holder` is the fingerprint of the login that requests it."""
        now = self._monotonic()
        while self._issued:
            oldest, (expires_at, _) = next(iter(self._issued.items()))
            if expires_at > now and len(self._issued) < NONCES_MAX:
                break
            self.spend(oldest)

        held = self._by_holder.setdefault(holder, OrderedDict())
        if len(held) >= NONCES_PER_HOLDER:
            logger.debug("a login has too many unused nonces: dropping its oldest")
            self.spend(next(iter(held)))

        nonce = self._random(16).hex()
        self._issued[nonce] = (now + NONCE_LIFETIME_S, holder)
        self._by_holder.setdefault(holder, OrderedDict())[nonce] = None
        return nonce

    def is_valid(self, nonce: str) -> bool:
        if nonce not in self._issued:
            return False
        expires_at, _ = self._issued[nonce]
        return expires_at > self._monotonic()

    def spend(self, nonce: str) -> None:
        """Invalidates a nonce. Does nothing if the nonce is unknown."""
        if nonce not in self._issued:
            return
        _, holder = self._issued.pop(nonce)
        held = self._by_holder[holder]
        del held[nonce]
        if not held:
            del self._by_holder[holder]


class RefusalLimit:
    """Rate limiter for the audit records of refused unknown keys, with a limit per key and a total limit."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._recorded: deque[tuple[float, str]] = deque()

    def allows(self, key: str) -> bool:
        """Returns True if another refusal of this key may be recorded, and counts it against the limits."""
        now = self._monotonic()
        while self._recorded and self._recorded[0][0] <= now - 60:
            self._recorded.popleft()
        if len(self._recorded) >= REFUSALS_PER_MINUTE_ALL:
            return False
        if sum(1 for _, recorded_key in self._recorded if recorded_key == key) >= REFUSALS_PER_MINUTE:
            return False
        self._recorded.append((now, key))
        return True
