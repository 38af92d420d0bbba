"""Apprise's store for one URL, in the sending process. Services keep their login session there.

The store holds access tokens and encryption keys, so it is never written to disk. The agent keeps it in memory between
messages, as `sessions.py` describes.
"""

import gc
import json
from typing import Any

from apprise import NotifyBase, PersistentStore, PersistentStoreMode
from apprise.persistent_store import CacheJSONEncoder, CacheObject


class AppriseStore(PersistentStore):
    """An in-memory replacement for Apprise's on-disk cache, in which services keep their login sessions.

    `saved` is the initial content: the result of an earlier `dump`, or an empty string.
    """

    def __init__(self, saved: str) -> None:
        super().__init__(mode=PersistentStoreMode.MEMORY)
        entries = {key: CacheObject.instantiate(entry) for key, entry in json.loads(saved or "{}").items()}
        # An expired entry is false.
        self._cache: Any = {key: entry for key, entry in entries.items() if entry}
        self._is_kept = True
        self._services: dict[int, object] = {}
        """The services that use the store. Matrix logs out when it is freed, so each stays until `end_session`."""

    @property
    def mode(self) -> Any:
        """Overrides Apprise's storage mode, so that the store appears persistent until `end_session`.

        Apprise's Matrix plugin discards its login session if the mode is MEMORY.
        """
        return PersistentStoreMode.AUTO if self._is_kept else PersistentStoreMode.MEMORY

    def install(self) -> None:
        """Patches Apprise so that all notification services in this process use this store.

        Call this before creating a service, because the Matrix plugin reads the store in its constructor.
        """

        def store_of(service: object) -> AppriseStore:
            if self._is_kept:
                self._services[id(service)] = service
            return self

        NotifyBase.store = property(store_of)  # type: ignore[method-assign,assignment]

    def dump(self) -> str:
        """Returns the entries as one line of JSON; empty if there are none, or if one can't be encoded."""
        entries = {key: entry for key, entry in self._cache.items() if entry and entry.persistent}
        try:
            return json.dumps(entries, cls=CacheJSONEncoder) if entries else ""
        except TypeError, ValueError:
            return ""

    def end_session(self) -> None:
        """Lets the services log out, so that a session which is dropped doesn't stay valid on the server."""
        self._is_kept = False
        self._services.clear()
        gc.collect()
