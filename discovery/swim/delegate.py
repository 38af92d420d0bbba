"""Notes: opaque user messages, such as lease claims and mesh summaries, that gossip carries.

As in memberlist, a `Delegate` decides which notes are new, and the engine rebroadcasts the new ones. A forwarding node
updates a note's age when sending, and never changes its body.
"""

from collections.abc import Iterable
from typing import Protocol

import msgspec

from discovery import wire

AGE_MAX_MS = 2**32 - 1


class Delegate(Protocol):
    """The interface through which an application receives and supplies its own gossip messages (notes)."""

    def merge_note(self, note: wire.Note, sender: int, now: float) -> bool:
        """Handles a received application message, such as a lease claim, created `note.age_ms` ago.

        Returns True if the message is new and should be gossiped to other members. Must not raise.
        """

    def local_notes(self, now: float) -> Iterable[wire.Note]:
        """Returns the stored application messages to send to a peer in a state sync, with their ages at `now`."""


class AgingNote(msgspec.Struct, frozen=True):
    """An application message that waits to be gossiped. `created_at` is on this node's monotonic clock."""

    topic: int
    subject: str
    body: bytes
    created_at: float

    def __len__(self) -> int:
        """Returns the greatest length that the encoded note can have."""
        return len(self.body) + len(self.subject) + 16

    def encode(self, now: float) -> bytes:
        age_ms = min(AGE_MAX_MS, max(0, round((now - self.created_at) * 1000)))
        return wire.encode(wire.Note(self.topic, self.subject, self.body, age_ms))
