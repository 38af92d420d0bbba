"""Replicates the table of monitored meshes between the members of a mesh.

A change is sent promptly to a few members. Members also compare a checksum of the table in their periodic state
exchange (push/pull), and repair any difference.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Annotated
from zlib import crc32

import msgspec

from agent.mesh.federation.watch_table import WATCHED_MAX, Natural, WatchedMesh, WatchTable
from agent.protocol.api.federation import WATCHED_MESHES
from agent.system.clocks.steady_clock import steady_ms
from agent.system.runtime.tasks import PEER_ERRORS, Tasks
from discovery.directory.node_entry import is_ip
from discovery.errors import QuarterdeckError, RemoteError
from discovery.identity import MESH_NAME
from discovery.links import Handler, Link
from discovery.member import Member
from discovery.rpc import Call
from discovery.swim import Swim

logger = logging.getLogger(__name__)

CALL_TIMEOUT_S = 5.0
ANNOUNCE_DELAY_S = 0.2
"""Changes within this time share one call."""
ANNOUNCE_TO = 8


class WatchUpdate(msgspec.Struct):
    now_ms: Natural
    """The sender's wall clock, from which the receiver computes the age of each entry."""
    entries: Annotated[list[WatchedMesh], msgspec.Meta(max_length=WATCHED_MAX)]
    wants_reply: bool = False


@dataclass
class WatchSync:
    """Keeps this node's table of monitored meshes in sync with the tables of the other members."""

    table: WatchTable
    swim: Swim
    call: Call[Member]
    on_merge: Callable[[], None]
    """Called after received entries have been merged."""

    def __post_init__(self) -> None:
        self._unsent: set[str] = set()
        self._tasks = Tasks("federation", PEER_ERRORS)

    def methods(self) -> dict[str, Handler]:
        return {**WATCHED_MESHES.serve(self.watched_meshes)}

    async def watched_meshes(self, link: Link, request: bytes) -> bytes | None:
        """Merges a member's table of monitored meshes, and returns this node's table if the member requested it."""
        update = self.merge(request)
        return self.encode() if update.wants_reply else None

    def encode(self, names: Collection[str] | None = None, *, wants_reply: bool = False) -> bytes:
        """Serializes the table entries of the named meshes, or all entries if `names` is None."""
        entries = [entry for name, entry in self.table.entries.items() if names is None or name in names]
        if not self.swim.local.record.is_host:
            entries = []  # What an operator's machine can reach says nothing about the hosts.
        return msgspec.msgpack.encode(WatchUpdate(steady_ms(), entries, wants_reply))

    def merge(self, body: object) -> WatchUpdate:
        """Merges a member's serialized entries into the table of monitored meshes.

        Returns the decoded message. Raises RemoteError if `body` is malformed.
        """
        if not isinstance(body, bytes):
            raise RemoteError("invalid list of watched meshes: not bytes")
        try:
            update = msgspec.msgpack.decode(body, type=WatchUpdate)
        except (msgspec.MsgspecError, ValueError) as error:
            raise RemoteError(f"invalid list of watched meshes: {error}") from error
        now_ms = steady_ms()
        for entry in filter(self._is_valid, update.entries):
            age_ms = max(0, update.now_ms - entry.seen_ms)
            local_entry = msgspec.structs.replace(entry, seen_ms=max(0, now_ms - age_ms))
            self.table.merge(local_entry, time.monotonic(), now_ms)
        self.on_merge()
        return update

    def _is_valid(self, entry: WatchedMesh) -> bool:
        if entry.name == self.swim.local.record.mesh or not MESH_NAME.fullmatch(entry.name):
            return False
        return all(is_ip(host) for host, _ in entry.summary.addrs)

    def announce(self, names: Collection[str]) -> None:
        """Schedules sending the monitoring state of the named meshes to a few members."""
        if not names or not self.swim.local.record.is_host:
            return
        if not self._unsent:
            self._tasks.spawn(self._send_unsent())
        self._unsent.update(names)

    async def _send_unsent(self) -> None:
        await asyncio.sleep(ANNOUNCE_DELAY_S)
        body = self.encode(self._unsent)
        self._unsent.clear()
        members = list(self.swim.present.values())
        # `tells` starts with a member's rank as alert sender, and the sender needs the entries first.
        members.sort(key=lambda member: (not member.record.tells, member.record.tells))
        await asyncio.gather(*(self._send(member, body) for member in members[:ANNOUNCE_TO]))

    async def _send(self, member: Member, body: bytes) -> None:
        try:
            reply = await self.call(member, WATCHED_MESHES, body, CALL_TIMEOUT_S)
            if reply is not None:
                self.merge(reply)
        except QuarterdeckError as error:
            logger.debug(
                "watched meshes wait for the next push/pull with %s: %s",
                member.record.name,
                type(error).__name__,
            )

    def sync_note(self) -> int:
        """Returns a checksum of the table of monitored meshes, which members compare to detect differences."""
        versions = {name: entry.version for name, entry in self.table.entries.items()}
        return crc32(msgspec.msgpack.encode(versions, order="sorted"))

    def handle_sync_note(self, node: int, note: object, *, act: bool = False) -> None:
        """Compares `note`, a member's checksum of the table of monitored meshes, with this node's checksum.

        If they differ and this node started the comparison (`act`), the two nodes exchange all entries.
        """
        member = self.swim.present.get(node)
        if act and member is not None and isinstance(note, int) and note != self.sync_note():
            self._tasks.spawn(self._send(member, self.encode(wants_reply=True)))

    async def close(self) -> None:
        await self._tasks.close()
