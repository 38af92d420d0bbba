"""Tracks the open `watch` streams. The code that serves them, `watch_methods`, is loaded only on demand."""

import asyncio
import time
from collections.abc import Iterable

import msgspec


class Watcher(msgspec.Struct, eq=False):
    """The state of one `watch` stream: the data already sent, and the rows still to send."""

    with_missing: bool = False
    """True if the stream includes offline nodes."""
    began_s: float = msgspec.field(default_factory=time.monotonic)
    sent_missing: dict[int, object] = msgspec.field(default_factory=dict)
    """The version of each offline node's row that was last sent, by node id."""
    missing_version: object = None
    wake: asyncio.Event = msgspec.field(default_factory=asyncio.Event)
    changed: dict[int, None] = msgspec.field(default_factory=dict)
    """Ordered set of the member ids whose rows still have to be sent."""
    sent: dict[int, bytes | None] = msgspec.field(default_factory=dict)
    """The CPU history that was last sent, by id, for each member whose row was sent."""
    counters: dict[str, int] = msgspec.field(default_factory=dict)
    remotes: set[int] = msgspec.field(default_factory=set)
    """Ids of the nodes in other meshes whose rows still have to be sent."""
    sent_remotes: dict[int, object] = msgspec.field(default_factory=dict)
    """The state that was last sent for each node in another mesh, by id."""
    meshes_version: int = -1
    meshes_sent_at: float = 0.0


class Watchers(set[Watcher]):
    """The open `watch` streams of this node.

    The set depends on no other component, so that every component can report changes to it.
    """

    def __init__(self, changed_members: set[int]) -> None:
        self.changed_members = changed_members
        """Ids of the members whose changes haven't been queued for the watchers yet."""

    def is_open_since(self, at_s: float) -> bool:
        """Returns True if any current stream was opened at or before the monotonic time `at_s`."""
        return any(watcher.began_s <= at_s for watcher in self)

    def changed(self, remotes: Iterable[int] = ()) -> None:
        """Wakes all watchers after a row or event has changed. `remotes` has the ids of changed nodes in other meshes."""
        if not self:
            self.changed_members.clear()  # a new watcher begins with all members
        for watcher in self:
            watcher.remotes.update(remotes)
            watcher.wake.set()
