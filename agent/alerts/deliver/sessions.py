"""Keeps each contact's Apprise store in the agent's memory, so that a service such as Matrix logs in only once."""

import hashlib

STORE_PREFIX = "store: "
"""Begins the line on stderr in which the sending process returns the store."""
STORE_MAX_CHARS = 48_000
"""Size of the largest store. The agent keeps 64 KiB of stderr, and a store without its prefix would pass for an error."""
STORES_MAX = 64


class Sessions:
    """An in-memory cache of Apprise's login sessions for the most recently used URLs.

    A session is handed to one sending process at a time, and is lost if that process doesn't return it. An outdated
    session would repeat a Matrix transaction id, and the server would silently drop that message as a duplicate.
    """

    def __init__(self) -> None:
        self._stores: dict[bytes, str] = {}

    def take(self, url: str) -> str:
        """Removes and returns the saved Apprise login session for a URL; an empty string if there is none."""
        return self._stores.pop(_key(url), "")

    def put(self, url: str, store: str) -> None:
        self._stores[_key(url)] = store
        if len(self._stores) > STORES_MAX:
            del self._stores[next(iter(self._stores))]


def _key(url: str) -> bytes:
    return hashlib.sha256(url.encode(errors="replace")).digest()
